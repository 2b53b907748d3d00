"""The methods of etcd's v3 API, with their messages and their paths in gRPC and in the JSON gateway."""

from dataclasses import dataclass
from typing import Final

from . import messages


@dataclass(frozen=True, slots=True)
class Method:
    service: str
    """Name with the package, such as `etcdserverpb.KV`."""
    name: str
    request: type[messages.Message]
    response: type[messages.Message]
    gateway_paths: tuple[str, ...]
    """Paths after `/v3/`."""
    streams_requests: bool
    streams_responses: bool

    @property
    def path(self) -> str:
        """The path in gRPC."""
        return f"/{self.service}/{self.name}"


_GATEWAY_PATHS: Final[dict[str, dict[str, list[str]]]] = {
    "etcdserverpb.KV": {
        "Range": ["kv/range"],
        "Put": ["kv/put"],
        "DeleteRange": ["kv/deleterange"],
        "Txn": ["kv/txn"],
        "Compact": ["kv/compaction"],
    },
    "etcdserverpb.Watch": {"Watch": ["watch"]},
    "etcdserverpb.Lease": {
        "LeaseGrant": ["lease/grant"],
        "LeaseRevoke": ["lease/revoke", "kv/lease/revoke"],
        "LeaseKeepAlive": ["lease/keepalive"],
        "LeaseTimeToLive": ["lease/timetolive", "kv/lease/timetolive"],
        "LeaseLeases": ["lease/leases", "kv/lease/leases"],
    },
    "etcdserverpb.Cluster": {
        "MemberAdd": ["cluster/member/add"],
        "MemberRemove": ["cluster/member/remove"],
        "MemberUpdate": ["cluster/member/update"],
        "MemberList": ["cluster/member/list"],
        "MemberPromote": ["cluster/member/promote"],
    },
    "etcdserverpb.Maintenance": {
        "Alarm": ["maintenance/alarm"],
        "Status": ["maintenance/status"],
        "Defragment": ["maintenance/defragment"],
        "Hash": ["maintenance/hash"],
        "HashKV": ["maintenance/hashkv"],
        "Snapshot": ["maintenance/snapshot"],
        "Downgrade": ["maintenance/downgrade"],
        "MoveLeader": ["maintenance/transfer-leadership"],
    },
    "etcdserverpb.Auth": {
        "AuthEnable": ["auth/enable"],
        "AuthDisable": ["auth/disable"],
        "AuthStatus": ["auth/status"],
        "Authenticate": ["auth/authenticate"],
        "UserAdd": ["auth/user/add"],
        "UserGet": ["auth/user/get"],
        "UserList": ["auth/user/list"],
        "UserDelete": ["auth/user/delete"],
        "UserChangePassword": ["auth/user/changepw"],
        "UserGrantRole": ["auth/user/grant"],
        "UserRevokeRole": ["auth/user/revoke"],
        "RoleAdd": ["auth/role/add"],
        "RoleGet": ["auth/role/get"],
        "RoleList": ["auth/role/list"],
        "RoleDelete": ["auth/role/delete"],
        "RoleGrantPermission": ["auth/role/grant"],
        "RoleRevokePermission": ["auth/role/revoke"],
    },
    "v3lockpb.Lock": {"Lock": ["lock/lock"], "Unlock": ["lock/unlock"]},
    "v3electionpb.Election": {
        "Campaign": ["election/campaign"],
        "Proclaim": ["election/proclaim"],
        "Leader": ["election/leader"],
        "Observe": ["election/observe"],
        "Resign": ["election/resign"],
    },
    "grpc.health.v1.Health": {"Check": [], "Watch": []},
}


def _message_prefix(service: str, name: str) -> str:
    """Return what precedes `Request` and `Response` in the names of the method's messages."""
    if service == "grpc.health.v1.Health":
        return "HealthCheck"
    if name.startswith(("User", "Role")):
        return "Auth" + name
    return {"Compact": "Compaction", "Observe": "Leader"}.get(name, name)


def _create_method(service: str, name: str) -> Method:
    prefix = _message_prefix(service, name)
    return Method(
        service,
        name,
        request=getattr(messages, prefix + "Request"),
        response=getattr(messages, prefix + "Response"),
        gateway_paths=tuple(_GATEWAY_PATHS[service][name]),
        streams_requests=prefix in ("Watch", "LeaseKeepAlive"),
        streams_responses=name in ("Watch", "LeaseKeepAlive", "Snapshot", "Observe"),
    )


METHODS: Final = {
    method.path: method
    for method in (_create_method(service, name) for service, names in _GATEWAY_PATHS.items() for name in names)
}
"""All methods by their path in gRPC."""
