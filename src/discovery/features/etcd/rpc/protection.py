"""Rules that keep the server port and snapshots from avoiding the authentication and the client certificates of etcd's API.

Every process on the machine of a server has its address. So servers also present the cluster id, which only they know.
"""

import hmac
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import NoLeader, RequestFailed
from discovery.base.identifiers import ServerId
from discovery.features.etcd.schema import (
    ETCD_GOSSIP_KEY,
    ETCD_MEMBER,
    EtcdLeasesRequest,
    EtcdMemberRequest,
    EtcdWriteRequest,
)
from discovery.features.etcd.state.errors import EtcdError, describe_lockout
from discovery.features.etcd.state.roster import derive_id
from discovery.features.etcd.state.snapshot import enables_auth
from discovery.model.rpc import methods
from discovery.model.server_members import ServerMember
from discovery.replication.address_proofs import is_signed
from discovery.server.access.port import Restriction
from discovery.server.context import ServerContext
from discovery.state.snapshot import read_rows
from discovery.tasks import RAFT_THREADS

from .backend import ServerBackend, list_locked_out
from .membership import describe_dismissal

_OPEN_METHODS: Final = (
    # They change nothing, and show only the addresses of the servers and which of them leads.
    methods.STATUS_PING,
    methods.STATUS_LEADER,
    methods.STATUS_PEERS,
    # A new server needs these before the leader gives it the id.
    methods.STATUS_BOOTSTRAP,
    ETCD_GOSSIP_KEY,
    # `require_server` checks it, because a removed server gets only a signature.
    ETCD_MEMBER,
)
"""The only methods of the server port that need no cluster id."""
_CLOSED: Final = Restriction(
    frozenset(map(str, _OPEN_METHODS)),
    "etcd's API is protected and ACLs are disabled, so this port is only for servers with the cluster id. Use etcdctl or the "
    "Unix socket of a server. Enable ACLs for client agents and other datacenters, and block other hosts with a firewall",
)
_UNDECIDED: Final = Restriction(
    _CLOSED.open_methods, "the server does not know yet whether etcd's authentication is enabled", is_provisional=True
)


class EtcdProtection:
    """Implementation of `server.context.Protection`."""

    def __init__(self, server: ServerContext, backend: ServerBackend) -> None:
        self._server = server
        self._membership = backend.membership
        self._backend = backend
        self._options = server.options
        self._etcd = server.agent_options.etcd
        self._replica = server.replica

    def find_restriction(self) -> Restriction | None:
        """Return the rule for callers of the server port, or None if they need no cluster id."""
        if not self._is_guarding():
            return None
        replica = self._replica
        if self._is_protected() and replica.configuration.cluster_id:
            return _CLOSED
        is_current = self._backend.has_caught_up and not replica.freshness.condition.is_frozen
        return None if is_current else _UNDECIDED

    def require_server(self, request: EtcdWriteRequest | EtcdLeasesRequest | EtcdMemberRequest) -> None:
        """Reject a forwarded call of a caller without the cluster id. Raises `NoLeader`, so that a new server tries again."""
        cluster_id = self._replica.configuration.cluster_id
        is_required = (self._is_protected() and cluster_id) or self.find_restriction() is not None
        if not is_required or self._is_cluster_id(request.token):
            return
        is_dismissal = cluster_id and isinstance(request, EtcdMemberRequest) and request.action == "leave"
        if not (is_dismissal and is_signed(cluster_id, describe_dismissal(derive_id(self._replica.server_id)), request.token)):
            raise NoLeader("the caller does not know the cluster id")

    def check_snapshot(self, token: str) -> None:
        """Reject a snapshot request of another agent, unless ACLs decide about it. Raises `PermissionDenied`."""
        if not self._is_guarding() or self._is_cluster_id(token):
            return
        if self._is_protected():
            raise PermissionDenied(
                "Permission denied: etcd's API is protected, and a snapshot has its data. "
                "Enable ACLs, configure scheduled backups (backup.directory), or save and restore through a Unix socket "
                'of a server of this datacenter (addresses.http = "unix:///PATH")'
            )
        if self._etcd.enabled and self._replica.configuration.cluster_id and not self._backend.has_caught_up:
            raise NoLeader(
                "the server does not know yet whether etcd's authentication is enabled; its Unix socket serves snapshots"
            )

    def check_read(self) -> None:
        """Reject a read of keys or leases if a snapshot would be rejected. Raises `PermissionDenied` and `NoLeader`."""
        try:
            self.check_snapshot("")
        except PermissionDenied:
            raise PermissionDenied(
                "Permission denied: etcd's API requires a login or a client certificate. "
                "Use etcdctl, or enable ACLs and use a token with acl:write"
            ) from None

    async def admit_snapshot(self, token: str, datacenter: str, *, via_socket_file: bool) -> str:
        """Return the token for a snapshot request from the HTTP API of this server. Raises the errors of `check_snapshot`."""
        if not self._is_guarding() or datacenter not in ("", self._options.datacenter):
            return token
        if via_socket_file:
            return self._replica.configuration.cluster_id
        if not self._backend.has_caught_up and self._replica.known_leader:
            # After a failure, the check below rejects the request.
            with suppress(EtcdError):
                await self._backend.barrier()
        # Without the cluster id, the leader checks again, with its newer state.
        self.check_snapshot("")
        return ""

    async def check_restore(self, state: Iterator[bytes]) -> None:
        """Reject a backup that would turn authentication on, if `auth enable` would be rejected. Raises `RequestFailed`."""
        if self._is_protected() or not (names := list_locked_out(self._server)):
            return
        batches = read_rows(self._replica.reader.schema, state)
        if await RAFT_THREADS.run(enables_auth, (row for section, rows in batches if section == "etcd" for row in rows)):
            reason = describe_lockout(names).text.removeprefix("etcdserver: ")
            raise RequestFailed(f"nothing was restored, because the snapshot enables etcd's authentication: {reason}")

    def may_join(self, server: ServerMember) -> bool:
        """Return whether the leader may add a server, which then gets all data."""
        return self._membership.admit(server, needs_member_add=self._etcd.require_member_add and self._is_protected())

    def is_removed(self, server_id: ServerId) -> bool:
        return self._membership.is_removed(server_id)

    def _is_guarding(self) -> bool:
        return not self._options.access.enabled and self._backend.is_in_use

    def _is_protected(self) -> bool:
        return bool(self._etcd.trusted_ca_file) or self._backend.store.auth.is_enabled

    def _is_cluster_id(self, token: str) -> bool:
        return bool(token) and hmac.compare_digest(
            token.encode(errors="replace"), self._replica.configuration.cluster_id.encode()
        )
