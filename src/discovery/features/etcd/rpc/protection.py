"""Rules that keep the server port and snapshots from avoiding the authentication and the client certificates of etcd's API.

Every process on the machine of a server has its address. So servers also present the cluster id, which only they know.
"""

import hmac
from collections.abc import Callable
from contextlib import suppress

from discovery.acl.identity import PermissionDenied
from discovery.features.etcd.state import State as EtcdState
from discovery.features.etcd.state.backend import Backend
from discovery.features.etcd.state.errors import EtcdError
from discovery.model.errors import NoLeader
from discovery.model.identifiers import Address
from discovery.server.options import ServerOptions
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore


class EtcdProtection:
    """Rules of one server. `get_backend` returns None until etcd's API is loaded."""

    def __init__(
        self, options: ServerOptions, replica: Replica, store: StateStore, get_backend: Callable[[], Backend | None]
    ) -> None:
        self._get_backend = get_backend
        self._options = options
        self._replica = replica
        self._store = store

    def require_server(self, token: str) -> None:
        """Refuse a forwarded call whose token is not the cluster id. Raises `NoLeader`, so that a new server tries again."""
        if self._is_protected() and self._replica.configuration.cluster_id and not self._is_cluster_id(token):
            raise NoLeader("the caller does not know the cluster id")

    def check_snapshot(self, token: str) -> None:
        """Refuse a snapshot request of another agent, unless ACLs decide about it. Raises `PermissionDenied`."""
        if self._options.access.enabled or self._is_cluster_id(token):
            return
        if self._is_protected():
            raise PermissionDenied(
                "Permission denied: etcd's API is protected, and a snapshot has its data. "
                "Enable ACLs, configure scheduled backups (backup.directory), or save and restore through a Unix socket "
                'of a server of this datacenter (addresses.http = "unix:///PATH")'
            )
        backend = self._get_backend()
        if self._options.etcd is not None and self._replica.configuration.cluster_id and not (backend and backend.has_caught_up):
            raise NoLeader("the server does not know yet whether etcd's authentication is on; its Unix socket serves snapshots")

    async def admit_snapshot(self, token: str, datacenter: str, *, via_socket_file: bool) -> str:
        """Return the token for a snapshot request from the HTTP API of this server. Raises the errors of `check_snapshot`."""
        if self._options.access.enabled or datacenter not in ("", self._options.datacenter):
            return token
        if via_socket_file:
            return self._replica.configuration.cluster_id
        backend = self._get_backend()
        if backend and not backend.has_caught_up and self._replica.known_leader:
            # After a failure, the check below refuses the request.
            with suppress(EtcdError):
                await backend.barrier()
        # Without the cluster id, the leader checks again, with its newer state.
        self.check_snapshot("")
        return ""

    def is_expected(self, address: Address) -> bool:
        """Return whether the leader may add the server at `address`, which then gets all data."""
        if not self._is_protected():
            return True
        announcements = (
            self._store.feature(EtcdState).store.announcements.values() if self._store.feature(EtcdState).store else ()
        )
        return any(address in each.addresses for each in announcements)

    def _is_protected(self) -> bool:
        etcd = self._store.feature(EtcdState).store
        return self._options.etcd_requires_certificates or (etcd is not None and etcd.auth.is_enabled)

    def _is_cluster_id(self, token: str) -> bool:
        return bool(token) and hmac.compare_digest(
            token.encode(errors="replace"), self._replica.configuration.cluster_id.encode()
        )
