"""Raft and RPC listener of a range process. It takes over connections from the server port, and applies the same checks."""

import logging
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from discovery.acl.identity import PermissionDenied, TokenUnknown
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.features.ranges.schema.backups import OPEN_VIEW
from discovery.features.ranges.schema.leader import HAND_OVER, MOVE_STEP
from discovery.model.rpc.methods import Method
from discovery.model.settings.sections import Limits
from discovery.server.access.guard import refuse_caller
from discovery.server.access.port import PortGate
from discovery.server.request_limits import PortLimits, RequestLimits
from discovery.telemetry import Counter
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport import connection_types
from discovery.transport.listener import Listener
from discovery.transport.raft.peers import InboundConnection, RaftPeers
from discovery.transport.rpc.batches import BATCH, BatchServer, SendAlone
from discovery.transport.rpc.server import RpcServer, is_called_by_server
from discovery.transport.tls import Tls

from .calls import PROBE, bind_method, split_method, wrap_error
from .group import RunningReplica

_log = logging.getLogger(__name__)

_CONNECTIONS_PER_SERVER: Final = 1024
"""Extra connections allowed for a server beyond `limits.rpc_max_conns_per_client`, as it has Raft connections to each replica."""
_DRAIN_SECONDS: Final = 3.0
_OUTDATED: Final = "its server does not know the current tokens and sessions"

Methods = Mapping[str, Method[Any, Any]]


class _BoundMethods(Methods):
    """Method lookup by wire name. `plain` methods match as they are, and `unbound` methods match with any range id appended."""

    def __init__(self, unbound: Methods, plain: Iterable[Method[Any, Any]]) -> None:
        self._unbound = unbound
        self._plain: Methods = {method: method for method in plain}

    def __getitem__(self, name: str) -> Method[Any, Any]:
        if name in self._plain:
            return self._plain[name]
        method, range_id = split_method(name)
        if range_id is None:
            raise KeyError(name)
        return bind_method(self._unbound[method], range_id)

    def __iter__(self) -> Iterator[str]:
        return iter(self._unbound)

    def __len__(self) -> int:
        return len(self._unbound)


class Port:
    """Listener for `replicas`, which are keyed by range id. `known_methods` lists the methods that they may serve, by name.

    `is_server` returns whether an IP address belongs to a server. `process_endpoints` holds the handlers for methods that need no
    replica, which only servers may call. `gate` decides which callers must present the cluster id.
    """

    def __init__(
        self,
        replicas: Mapping[int, RunningReplica],
        known_methods: Methods,
        *,
        process_endpoints: Mapping[Method[Any, Any], Callable[[Any], object]],
        tls: Tls,
        limits: Limits,
        is_server: Callable[[str], bool],
        gate: PortGate,
    ) -> None:
        self._gate = gate
        self._replicas = replicas
        self._methods = {**known_methods, PROBE: PROBE, HAND_OVER: HAND_OVER, OPEN_VIEW: OPEN_VIEW}
        self._process_endpoints = process_endpoints
        self._tls = tls
        self._is_server = is_server
        self._request_limits = RequestLimits(limits.request_limits, Counter(), _log)
        self.limits = PortLimits(self._request_limits, limits.client_request_rate, is_server)
        bound = _BoundMethods(self._methods, (BATCH, *process_endpoints))
        refusals = RateLimitedLog(_log)
        self._rpc = RpcServer(
            BatchServer(bound, self._execute, self._execute_batch).dispatch, bound, is_server=is_server, admit=self._admit
        )
        self._listener = Listener(
            {
                connection_types.RPC_MULTIPLEXED: self._rpc.accept_multiplexed,
                connection_types.RAFT: lambda: InboundConnection(self._find_peers, refusals, limits.rpc_handshake_timeout),
            },
            tls,
            handshake_timeout=limits.rpc_handshake_timeout,
            max_per_client=limits.rpc_max_conns_per_client,
            is_server=is_server,
            extra_per_server=_CONNECTIONS_PER_SERVER,
            check_type=gate.check_connection,
        )

    async def take_over(self, connection: socket.socket, _client_address: str) -> None:
        self._listener.take_over(connection)

    def reconfigure(self, limits: Limits) -> None:
        """Apply new limits, and abort the calls that the gate no longer allows."""
        self._gate.end_refused_calls(self._rpc)
        self._listener.max_per_client = limits.rpc_max_conns_per_client
        self._request_limits.reconfigure(limits.request_limits)

    def is_called_by_server(self) -> bool:
        return is_called_by_server(self._tls, self._is_server)

    async def finish_calls(self) -> None:
        await self._rpc.drain(_DRAIN_SECONDS)

    async def _admit(self, name: str, cluster_id: str) -> None:
        try:
            self._gate.check_call(name, cluster_id)
        except DiscoveryError as error:
            raise wrap_error(error) from None

    def _find_peers(self, receiver: str) -> RaftPeers | None:
        nodes = (each.raft_node for each in self._replicas.values())
        return next((node.transport.peers for node in nodes if node.replica.server_id == receiver), None)

    def _select(self, bound: Method[Any, Any], *, is_stale: bool) -> tuple[RunningReplica, Method[Any, Any]]:
        """Return the replica and the method of a call. Raises `NoLeader`."""
        name, range_id = split_method(bound)
        method = self._methods[name]
        replica = self._replicas.get(range_id or 0)
        if replica is None:
            raise NoLeader("the replica is not running")
        if method is not PROBE and is_stale and not replica.is_voter:
            raise NoLeader("the replica is not a voter")
        if replica.group.is_recovering and method not in (PROBE, MOVE_STEP):
            raise NoLeader("its recovery waits for the other group of a move")
        if replica.group.is_outdated and method is not PROBE:
            raise NoLeader(_OUTDATED)
        return replica, method

    async def _execute(self, bound: Method[Any, Any], request: Any) -> object:
        replica = None
        try:
            if handler := self._process_endpoints.get(bound):
                if not self.is_called_by_server():
                    refuse_caller(bound)
                return handler(request)
            replica, method = self._select(bound, is_stale=getattr(request, "allow_stale", False))
            if method is PROBE:
                # Probes are exempt from rate limits, because a rejection would make the caller look for another leader.
                replica.group.metrics.rpc_request.inc()
                return await replica.group.dispatcher.call(method, request)
            reply = await replica.execute(method, request)
            if not method.write and replica.group.is_outdated:
                # The replica became outdated while the read was waiting for a change or a token lookup.
                raise NoLeader(_OUTDATED)
            return reply
        except DiscoveryError as error:
            raise _encode_failure(error, replica) from None

    async def _execute_batch(self, bound: Method[Any, Any], requests: Sequence[Any]) -> Sequence[object]:
        try:
            replica, method = self._select(bound, is_stale=not bound.write and any(each.allow_stale for each in requests))
        except DiscoveryError as error:
            return [wrap_error(error)] * len(requests)
        outcomes = await replica.execute_batch(method, requests)
        if replica.group.is_outdated and not method.write:
            return [_encode_failure(NoLeader(_OUTDATED), replica)] * len(requests)
        return [
            _encode_failure(each, replica) if isinstance(each, DiscoveryError) and not isinstance(each, SendAlone) else each
            for each in outcomes
        ]


def _encode_failure(error: DiscoveryError, replica: RunningReplica | None) -> RequestFailed:
    """Encode an error for the caller. An outdated replica's ACL rejection becomes `NoLeader`, so the caller tries another one."""
    if replica is not None and replica.group.is_outdated and isinstance(error, PermissionDenied | TokenUnknown):
        error = NoLeader(_OUTDATED)
    return wrap_error(error)
