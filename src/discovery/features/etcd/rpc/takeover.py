"""Takeover of the database that `etcdutl snapshot restore` has put into the data directory.

Each founding member has a copy, and the leader restores its own through the log. The replicated state alone tells whether that
is still to do, so a crash, a second start or a member that joins later cannot repeat it.
"""

import asyncio
from typing import Final

from discovery.features.etcd.files.conversion import Conversion
from discovery.features.etcd.files.folder import EtcdFolder
from discovery.features.etcd.schema import ETCD
from discovery.features.etcd.state import State as EtcdState
from discovery.model.errors import DiscoveryError, NoLeader
from discovery.server.context import ServerContext
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog

_PAUSE_SECONDS: Final = 0.1


class Takeover:
    """Takeover at one server. Most servers have no such database, and nothing to do."""

    def __init__(self, server: ServerContext) -> None:
        options = server.agent_options
        self._server = server
        self._folder = EtcdFolder(options.data_dir, options.etcd.wal_dir)
        self.is_pending = options.etcd.enabled and not options.dev_mode and self._folder.is_claimed

    def require_finished(self) -> None:
        """Raise `NoLeader` while the data is still to come. Clients would take the empty store for the deletion of all keys."""
        if self.is_pending and not self._is_store_in_use():
            raise NoLeader("the data of etcd's folder is not taken over yet")

    async def run(self) -> None:
        """Wait until the cluster has data, and restore the database if this server leads before that."""
        server, log = self._server, RateLimitedLog(self._server.log)
        while not self._is_store_in_use():
            try:
                if server.replica.leader_ready:
                    await self._restore()
            except (DiscoveryError, OSError) as error:
                log.warning("failed to take over etcd's database, will retry", file=self._folder.database, error=error)
            await asyncio.sleep(_PAUSE_SECONDS)
        self.is_pending = False
        store = server.store.feature(EtcdState).store
        # Every restore compacts.
        if store and store.compact_revision > 0:
            server.log.info("the cluster has data, so etcd's database is not needed", extra=fields(file=self._folder.database))
        else:
            server.log.warning(
                "etcd's database was NOT taken over, because the cluster was already in use. If you need its data, "
                'run "discovery snapshot restore" with it, or restore the directories of ALL members with etcdutl',
                extra=fields(file=self._folder.database),
            )

    async def _restore(self) -> None:
        server = self._server
        server.replica.hooks.require_capability(ETCD)
        with await asyncio.to_thread(self._folder.database.open, "rb") as file:
            conversion = await asyncio.to_thread(Conversion, file)
            # Another leader may have finished the takeover meanwhile.
            await server.replica.read_barrier()
            if not self._is_store_in_use():
                await server.replace_state(conversion.encode(), [ETCD.name])
                server.log.info("took over etcd's database", extra=fields(file=file.name, revision=conversion.store.revision))

    def _is_store_in_use(self) -> bool:
        """Return whether the store has data, or whether a server has offered it to clients. This never becomes false again."""
        store = self._server.store.feature(EtcdState).store
        return store is not None and (store.revision > 1 or bool(store.members))
