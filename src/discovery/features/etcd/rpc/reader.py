"""Reads of keys and leases for the web UI. They avoid etcd's users and roles, so the rules for snapshots apply."""

from discovery.base.errors import RequestFailed
from discovery.features.etcd import schema
from discovery.features.etcd.state import browsing
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import run_in_steps

from .backend import ServerBackend
from .protection import EtcdProtection


class EtcdReader:
    """Handlers of the reads. All raise the errors of `EtcdProtection.check_read`."""

    def __init__(self, backend: ServerBackend, protection: EtcdProtection) -> None:
        self._backend = backend
        self._protection = protection

    async def list_keys(self, request: schema.KeyListRequest) -> schema.KeyList:
        """Return a page of keys. Raises `RequestFailed` if a compaction or a restore interrupts the read."""
        self._protection.check_read()
        if not self._backend.is_in_use:
            return schema.KeyList()
        try:
            return await run_in_steps(browsing.list_keys(self._backend.store, request))
        except EtcdError as error:
            raise RequestFailed(f"The keys could not be listed, try again: {error.text}") from None

    async def read_key(self, request: schema.KeyRequest) -> schema.KeyVersions:
        self._protection.check_read()
        return browsing.read_versions(self._backend.store, request) if self._backend.is_in_use else schema.KeyVersions()

    async def list_leases(self, request: schema.LeaseListRequest) -> schema.LeaseList:
        """Return a page of leases. Only the leader knows their remaining time."""
        self._protection.check_read()
        if not self._backend.is_in_use:
            return schema.LeaseList()
        store = self._backend.store
        leases = await run_in_steps(browsing.find_leases(store, request.first_id))
        remaining = await self._backend.leader.query_leases([lease.id for lease in leases], renew=False)
        rows = [
            schema.LeaseRow(id=browsing.format_lease(lease.id), ttl=lease.ttl, remaining=max(0, seconds), keys=len(lease.keys))
            for lease, seconds in zip(leases, remaining, strict=True)
        ]
        cursor = rows.pop().id if len(rows) > browsing.PAGE_SIZE else ""
        return schema.LeaseList(enabled=True, total=len(store.leases), rows=rows, cursor=cursor)
