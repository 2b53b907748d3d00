"""Status endpoints, which every server executes itself."""

import hashlib
from functools import partial

from discovery.base.errors import NoLeader
from discovery.base.identifiers import ServerId
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    DCSpecificRequest,
    DelaysReply,
    Empty,
    PingReply,
    PingRequest,
    RaftRemovePeerRequest,
    RaftStatsReply,
    ReadIndexRequest,
)
from discovery.server.access.call import OPEN, SERVERS_ONLY
from discovery.server.context import ServerContext, answer
from discovery.server.leader.liveness import LivenessReports
from discovery.server.leader.primary import list_token_marks
from discovery.state.store import StateStore
from discovery.tasks import runtime


def install(server: ServerContext, liveness: LivenessReports) -> None:
    replica = server.replica
    server.add_endpoint(methods.STATUS_PING, partial(_ping, server, liveness), rule=OPEN, any_server=True)
    server.add_endpoint(methods.STATUS_LEADER, answer(lambda: replica.leader_address), rule=OPEN, any_server=True)
    server.add_endpoint(methods.STATUS_PEERS, partial(_list_peers, server), rule=OPEN, any_server=True)
    server.add_endpoint(methods.STATUS_RAFT_STATS, answer(_RaftStats(server).build_reply), rule=OPEN, any_server=True)
    server.add_endpoint(methods.STATUS_DELAYS, partial(_get_delays, server), rule=OPEN, any_server=True)
    server.add_endpoint(methods.STATUS_READ_INDEX, partial(_confirm_read_index, server), rule=SERVERS_ONLY, any_server=True)
    server.add_endpoint(methods.STATUS_LEAVE, partial(remove_leaving, server), rule=SERVERS_ONLY, any_server=True)


async def _ping(server: ServerContext, liveness: LivenessReports, request: PingRequest) -> PingReply:
    # A restricted port lets any caller ping, but not write to the catalog.
    if request.report is None or server.protections.find_restriction():
        return PingReply(padding=request.padding)
    return await liveness.record(server.identities, request.report)


async def _get_delays(server: ServerContext, request: Empty) -> DelaysReply:
    """Return the periods in which the leader was delayed by its event loop, its disk or its followers.

    Do not wait for an election or a quorum, because their absence may be the cause of the delays.
    """
    if server.replica.freshness.leader_id == server.replica.server_id:
        return server.replica.delays.report()
    if not server.replica.leader_address:
        raise NoLeader
    return await server.leader_link.call(server.replica.leader_address, methods.STATUS_DELAYS, request)


async def _list_peers(server: ServerContext, _request: DCSpecificRequest) -> list[str]:
    return sorted(peer.address for peer in server.replica.configuration.servers)


class _RaftStats:
    """Handler that never waits for a log entry or a snapshot, because the DNS lookups of client agents wait for its reply."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._marks: list[str] = []
        self._is_restored = False
        access = server.options.access
        self._has_own_tokens = access.enabled and (server.primary is None or access.replicate_tokens)
        self._in_use_since: float | None = None
        server.reader.follow(self._update)

    def _update(self, store: StateStore) -> None:
        self._marks = list_token_marks(store)
        self._is_restored = store.is_restored
        # The configured tokens end with the bootstrap. A secondary datacenter gets global tokens without an operator.
        if self._has_own_tokens and self._in_use_since is None:
            is_in_use = store.acl.has_had_local_token if self._server.primary else store.acl.has_changed_since_bootstrap()
            self._in_use_since = runtime.monotonic() if is_in_use else None

    def build_reply(self) -> RaftStatsReply:
        server = self._server
        stats = server.replica.stats()
        return RaftStatsReply(
            last_contact=stats["last_contact"],
            last_term=int(stats["last_log_term"]),
            last_index=int(stats["last_log_index"]),
            cluster_hash=_hash(server.replica.configuration.cluster_id),
            # A secondary datacenter gets the same tokens back by replication, without its catalog.
            acl_hash="" if server.primary is not None else _hash("".join(self._marks)),
            is_restored=self._is_restored,
            has_own_tokens=self._has_own_tokens,
            seconds_in_use=None if self._in_use_since is None else runtime.monotonic() - self._in_use_since,
        )


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16] if text else ""


async def _confirm_read_index(server: ServerContext, request: ReadIndexRequest) -> int:
    return await server.replica.barriers.confirm_follower_read(ServerId(request.follower), request.term)


async def remove_leaving(server: ServerContext, request: RaftRemovePeerRequest) -> Empty:
    """Remove a server from the Raft configuration at its own request. Raises `NoLeader`."""
    if not server.replica.leader_ready:
        raise NoLeader
    await server.replica.changes.remove_server(ServerId(request.id))
    return Empty()
