"""Access to the server port while a feature protects its data without ACLs.

The *server port* is the port on which agents call RPC methods. A feature can have its own users and passwords, as etcd's API
does. Without ACLs, a client could avoid that login by calling the same data through the server port.

The *cluster id* is a random secret that only the servers know. A *restriction* is a feature's demand to close the port, with a
list of methods that stay open.

The rule: while there is a restriction, a caller must present the cluster id for every other method. Kinds of connections that
cannot carry the id are rejected. For example:

1. An operator enables etcd's authentication, so the feature returns a restriction.
2. Callers without the id that are still waiting for a reply are disconnected, so that they see no later changes.
3. A client calls `KVS.Get` on the server port without the id, and gets "Permission denied".
4. A follower forwards a request to the leader. It presents the id, so the leader executes the request.

Certificates and addresses would not tell servers from other callers: clients may have certificates from the same CA, and any
host can gossip that it is a server.

Raft connections need the cluster id even without a restriction (`replication/peer_access.py`).
"""

import hmac
import logging
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import NoLeader
from discovery.base.identifiers import ServerId
from discovery.model.server_members import ServerMember
from discovery.tasks import client_address
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport import connection_types
from discovery.transport.rpc.server import RpcServer
from discovery.transport.tls_handshake import HandshakeRefused

PENDING_ID: Final = "pending"
"""Value that a server sends in place of the cluster id until it has learned the id. The receiver makes it try again later."""

_CHECKED_TYPES: Final = (connection_types.RPC, connection_types.RPC_MULTIPLEXED, connection_types.SNAPSHOT, connection_types.RAFT)
"""Types of connections on which a caller can present the cluster id."""


class Restriction(msgspec.Struct, frozen=True):
    """Rule that callers of the server port need the cluster id for all methods except `open_methods`.

    `reason` explains the rule to callers and operators. `is_provisional` means that the server cannot tell yet whether the rule
    applies. The server rejects calls in that case too, because it would add its own cluster id to the calls that it forwards.
    """

    open_methods: frozenset[str]
    reason: str
    is_provisional: bool = False


class Protection(Protocol):
    """Callbacks with which a feature keeps clients from reaching its data in ways that bypass the feature's own access checks.

    These ways are the server port, snapshots, and joining the cluster as a server.
    """

    def find_restriction(self) -> Restriction | None:
        """Return the rule for callers of the server port, or None if they need no cluster id."""

    def check_snapshot(self, token: str) -> None:
        """Check a snapshot request that arrived at the server port. Raises `DiscoveryError`."""

    async def admit_snapshot(self, token: str, datacenter: str, *, via_socket_file: bool) -> str:
        """Check a snapshot request from this agent's HTTP API, and return the token to execute it with.

        Raises `DiscoveryError`.
        """

    def may_join(self, server: ServerMember) -> bool:
        """Return whether the leader may add this server to the cluster, and log the reason if it may not.

        The feature must set `starts_on_server`, so that it is installed before servers join.
        """

    def is_removed(self, server_id: ServerId) -> bool:
        """Return whether the Raft connections of a former server are rejected."""


class Protections:
    """Combination of the features' protections. A request must pass all of them."""

    def __init__(self, get_cluster_id: Callable[[], str]) -> None:
        self._get_cluster_id = get_cluster_id
        self._all: list[Protection] = []

    def add(self, protection: Protection) -> None:
        self._all.append(protection)

    def find_restriction(self) -> Restriction | None:
        """Return the rule that callers of the server port must present the cluster id, or None if the port is open to all.

        At most one feature sets such a rule.
        """
        for protection in self._all:
            if restriction := protection.find_restriction():
                return restriction
        return None

    def get_presented_id(self) -> str:
        """Return the cluster id that this server sends with its calls to other servers, or `PENDING_ID` until it knows the id.

        Return an empty string if no feature can restrict the server port, so that no server requires the id.
        """
        return (self._get_cluster_id() or PENDING_ID) if self._all else ""

    def check_snapshot(self, token: str) -> None:
        for protection in self._all:
            protection.check_snapshot(token)

    async def admit_snapshot(self, token: str, datacenter: str, *, via_socket_file: bool) -> str:
        for protection in self._all:
            token = await protection.admit_snapshot(token, datacenter, via_socket_file=via_socket_file)
        return token

    def may_join(self, server: ServerMember) -> bool:
        return all(each.may_join(server) for each in self._all)

    def is_removed(self, server_id: ServerId) -> bool:
        return any(each.is_removed(server_id) for each in self._all)


class PortGate:
    """Checks whether callers may use the server port of one process. `get_restriction` returns None while it is open to all."""

    def __init__(
        self, get_restriction: Callable[[], Restriction | None], get_cluster_id: Callable[[], str], log: logging.Logger
    ) -> None:
        self._get_restriction = get_restriction
        self._get_cluster_id = get_cluster_id
        self._log = RateLimitedLog(log)
        self._enforced: Restriction | None = None

    def is_cluster_id(self, presented: str) -> bool:
        if presented in ("", PENDING_ID):
            return False
        return hmac.compare_digest(presented.encode(errors="replace"), self._get_cluster_id().encode())

    def check_call(self, name: str, presented: str) -> None:
        """Reject a call of the method `name` if it needs the cluster id and `presented` is not that id.

        Raises `PermissionDenied`, or `NoLeader` if the caller should try again.
        """
        if self.is_cluster_id(presented) or (rule := self._get_restriction()) is None or name in rule.open_methods:
            return
        if rule.is_provisional:
            raise NoLeader(rule.reason)
        if presented == PENDING_ID:
            raise NoLeader("the caller does not know the cluster id yet")
        self._log.warning("rejected call without the cluster id", client=client_address.get(), method=name, reason=rule.reason)
        raise PermissionDenied(f"Permission denied: {rule.reason}")

    def end_refused_calls(self, rpc: RpcServer) -> bool:
        """Return whether a new restriction of the port has begun.

        If so, disconnect the waiting callers that do not have the cluster id.

        Call this method whenever the restriction may have changed.
        """
        previous = self._enforced
        self._enforced = self._get_restriction()
        if is_new := self._enforced not in (None, previous):
            rpc.disconnect_waiting(self.is_cluster_id)
        return is_new

    def check_connection(self, type_byte: int) -> None:
        """Raise `HandshakeRefused` if the port is restricted and this type of connection cannot carry the cluster id."""
        if type_byte not in _CHECKED_TYPES and (rule := self._get_restriction()) is not None:
            raise HandshakeRefused(rule.reason)
