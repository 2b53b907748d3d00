"""Server side of the etcd API. A server installs it if the API is enabled, if its state has etcd data, or if another one calls.

`backend.py` finds the leader for the API, and `leader.py` executes what arrives there and ends leases. `compaction.py` decides
when history ends. `membership.py` changes the members.
`takeover.py` restores the database in a directory of `etcdutl snapshot restore`. `reader.py` serves the web UI.
"""

from discovery.acl.identity import PermissionDenied
from discovery.acl.permissions import ACL
from discovery.base.identifiers import ServerId
from discovery.features.etcd import schema
from discovery.features.etcd.state.backend import Backend
from discovery.server.access.call import SELF_CHECKED, SERVERS_ONLY, WRITE, CommonRule, Rule, requires
from discovery.server.context import ServerContext
from discovery.server.leader.autopilot import AutopilotHooks

from .backend import ServerBackend
from .protection import EtcdProtection
from .reader import EtcdReader


def install(server: ServerContext) -> ServerBackend:
    """Return the backend of the API."""
    backend = ServerBackend(server)
    protection = EtcdProtection(server, backend)

    async def handle(request: schema.EtcdWriteRequest | schema.EtcdLeasesRequest | schema.EtcdMemberRequest) -> schema.EtcdReply:
        # Even without ACLs, because the caller would bypass the client certificates of the etcd port.
        if not server.is_called_by_server():
            raise PermissionDenied("Permission denied: only servers may forward etcd requests, from their advertised address")
        protection.require_server(request)
        return await backend.execute(request)

    server.add_endpoint(schema.ETCD_WRITE, handle, rule=SERVERS_ONLY, any_server=True)
    server.add_endpoint(schema.ETCD_LEASES, handle, rule=SERVERS_ONLY, any_server=True)
    server.add_endpoint(schema.ETCD_MEMBER, handle, rule=SERVERS_ONLY, any_server=True)
    server.add_endpoint(schema.ETCD_GOSSIP_KEY, backend.gossip_keys.handle, rule=SELF_CHECKED, any_server=True)
    reader = EtcdReader(backend, protection)
    like_snapshots: CommonRule = Rule(check=requires(ACL, WRITE))
    server.add_endpoint(schema.ETCD_LIST_KEYS, reader.list_keys, rule=like_snapshots, allow_stale=True)
    server.add_endpoint(schema.ETCD_READ_KEY, reader.read_key, rule=like_snapshots, allow_stale=True)
    server.add_endpoint(schema.ETCD_LIST_LEASES, reader.list_leases, rule=like_snapshots)
    server.protections.add(protection)
    server.hooks.before_restore.append(protection.check_restore)
    server.add_leader_task(backend.leader.expire_leases)
    if (etcd := server.agent_options.etcd).enable_lease_checkpoint:
        server.add_leader_task(lambda: backend.leader.checkpoint_leases(etcd.lease_checkpoint_interval))
    server.add_leader_task(backend.membership.match_servers)
    server.autopilot.hooks = create_hooks(server, backend)
    backend.start(server.tasks)
    return backend


def create_hooks(server: ServerContext, backend: Backend) -> AutopilotHooks:
    """Return the rules that keep autopilot from changing what the clients of etcd's API have decided about the members.

    They follow from the replicated state, so they also hold at a leader on which the API is off.
    """

    def is_api_offered() -> bool:
        return server.agent_options.etcd.enabled or any(map(backend.find_published, backend.roster.members))

    def may_promote(server_id: ServerId) -> bool:
        member = backend.roster.find_by_server(server_id)
        return member is None or not (member.awaits_promotion or backend.roster.is_removed(server_id))

    def was_added(server_id: ServerId) -> bool:
        member = backend.roster.find_by_server(server_id)
        return member is not None and member.announcement is not None and not server.identities.enabled

    return AutopilotHooks(
        keeps_dead_servers=is_api_offered,
        # Gossip needs no cluster id, so it must not do what the port rejects.
        keeps_votes=lambda: server.protections.find_restriction() is not None,
        may_promote=may_promote,
        skips_stabilization=was_added,
    )
