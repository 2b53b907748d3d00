"""Access to the server port while a feature protects its data without ACLs (`context.Protection`).

Certificates and addresses do not tell servers from other callers then: clients may have certificates of the same authority, and
any host can gossip that it is a server. So a caller must present the cluster id, which only the servers know. Raft connections
always need it (`replication/peer_access.py`).
"""

import hmac
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.acl.identity import PermissionDenied
from discovery.model.errors import NoLeader
from discovery.tasks import client_address
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport import connection_types
from discovery.transport.rpc.server import RpcServer
from discovery.transport.tls_handshake import HandshakeRefused

PENDING_ID: Final = "pending"
"""What a server presents until it has the id. It gets an error after which it tries again."""

_CHECKED_TYPES: Final = (connection_types.RPC, connection_types.RPC_MULTIPLEXED, connection_types.SNAPSHOT, connection_types.RAFT)
"""Connections on which a caller can present the id."""


class Restriction(msgspec.Struct, frozen=True):
    """Rule that only `open_methods` need no cluster id. `reason` explains it to callers and operators.

    `is_provisional`: the server cannot tell yet whether the rule applies. It refuses too, because it would add its own cluster
    id to the calls that it forwards.
    """

    open_methods: frozenset[str]
    reason: str
    is_provisional: bool = False


class PortGate:
    """Checks of one process. `get_restriction` returns None while the port is open to all."""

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
        """Check a call whose caller has presented this cluster id, or none. Raises `PermissionDenied` and `NoLeader`."""
        if self.is_cluster_id(presented) or (rule := self._get_restriction()) is None or name in rule.open_methods:
            return
        if rule.is_provisional:
            raise NoLeader(rule.reason)
        if presented == PENDING_ID:
            raise NoLeader("the caller does not know the cluster id yet")
        self._log.warning("refusing call without the cluster id", client=client_address.get(), method=name, reason=rule.reason)
        raise PermissionDenied(f"Permission denied: {rule.reason}")

    def end_refused_calls(self, rpc: RpcServer) -> bool:
        """Disconnect the waiting callers without the cluster id if there is a new rule, and return whether there is one.

        Call it whenever the rule may have changed.
        """
        previous, self._enforced = self._enforced, self._get_restriction()
        if is_new := self._enforced not in (None, previous):
            rpc.disconnect_waiting(self.is_cluster_id)
        return is_new

    def check_connection(self, type_byte: int) -> None:
        """Refuse a connection that has no place for the cluster id, unless the port is open. Raises `HandshakeRefused`."""
        if type_byte not in _CHECKED_TYPES and (rule := self._get_restriction()) is not None:
            raise HandshakeRefused(rule.reason)
