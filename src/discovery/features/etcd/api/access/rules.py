"""Which callers may start each method while authentication is on. A method without a rule stops the start of the agent."""

from enum import Enum, auto
from typing import Final


class Rule(Enum):
    PUBLIC = auto()
    """Any client."""
    PER_REQUEST = auto()
    """Any client. The handler authenticates each request of the stream."""
    USER = auto()
    """Any user. The store checks the permissions for writes, and the handler those for reads."""
    ROOT = auto()
    """Users with the role root."""


_METHODS: Final = {
    Rule.PUBLIC: {"grpc.health.v1.Health": "Check Watch", "etcdserverpb.Auth": "Authenticate"},
    Rule.PER_REQUEST: {"etcdserverpb.Watch": "Watch"},
    Rule.USER: {
        "etcdserverpb.KV": "Range Put DeleteRange Txn",
        "etcdserverpb.Lease": "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases",
        "etcdserverpb.Cluster": "MemberList",
        "etcdserverpb.Maintenance": "Alarm",
        "etcdserverpb.Auth": "UserGet RoleGet",
        "v3lockpb.Lock": "Lock Unlock",
        "v3electionpb.Election": "Campaign Proclaim Leader Observe Resign",
    },
    Rule.ROOT: {
        "etcdserverpb.KV": "Compact",
        "etcdserverpb.Cluster": "MemberAdd MemberRemove MemberUpdate MemberPromote",
        "etcdserverpb.Maintenance": "Status Defragment Hash HashKV Snapshot Downgrade MoveLeader",
        "etcdserverpb.Auth": (
            "AuthEnable AuthDisable AuthStatus UserAdd UserList UserDelete UserChangePassword UserGrantRole UserRevokeRole "
            "RoleAdd RoleList RoleDelete RoleGrantPermission RoleRevokePermission"
        ),
    },
}

RULES: Final = {
    f"/{service}/{name}": rule
    for rule, services in _METHODS.items()
    for service, names in services.items()
    for name in names.split()
}
"""Rules by the path in gRPC."""
