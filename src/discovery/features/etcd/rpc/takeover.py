"""Takeover of the database that `etcdutl snapshot restore` has put into the data directory.

The leader restores its own copy through the log. A leader without one transfers leadership to a server whose gossip tag says that
it has one. The replicated state alone tells whether this is still to do, so a crash, a second start or a member that joins later
cannot repeat it.
"""

import asyncio
from typing import Final

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.features.etcd.files.conversion import Conversion
from discovery.features.etcd.files.directory import EtcdDirectory
from discovery.features.etcd.schema import ETCD
from discovery.features.etcd.state.backend import Backend
from discovery.features.etcd.state.revisions import choose_revision
from discovery.model.server_members import ALIVE, RESTORED_DIRECTORY_TAG, ServerMember, find_servers
from discovery.server.context import ServerContext
from discovery.tasks import DATA_THREADS
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog

_PAUSE_SECONDS: Final = 0.1


class Takeover:
    """Takeover at one server. Most servers have no such database, and nothing to do."""

    def __init__(self, server: ServerContext, backend: Backend) -> None:
        options = server.agent_options
        self._server = server
        self._backend = backend
        self._directory = EtcdDirectory(options.data_dir, options.etcd.wal_dir)
        self.is_pending = options.etcd.enabled and not options.dev_mode
        self._has_database = self.is_pending and self._directory.is_claimed
        self._written_at = self._directory.database.stat().st_mtime if self._has_database else 0.0

    def require_finished(self) -> None:
        """Raise `NoLeader` while the data is still to come. Clients would take the empty store for the deletion of all keys."""
        if self.is_pending and not self._is_store_in_use() and (self._has_database or self._find_restored_servers()):
            raise NoLeader("the data of etcd's directory is not taken over yet")

    async def run(self) -> None:
        """Wait until the cluster has data. If this server leads before that, restore the database, or let another one do it."""
        server = self._server
        log = RateLimitedLog(self._server.log)
        while not self._is_store_in_use():
            try:
                if server.replica.leader_ready:
                    await (self._restore() if self._has_database else self._hand_over())
            except (DiscoveryError, OSError) as error:
                log.warning("failed to take over etcd's database, will retry", file=self._directory.database, error=error)
            await asyncio.sleep(_PAUSE_SECONDS)
        self.is_pending = False
        if self._has_database and not self._is_restored_since_directory():
            server.log.warning(
                "etcd's database was NOT taken over, because the cluster was already in use. That is right if other members "
                'have just restored the same file. Otherwise run "discovery snapshot restore" with it, or stop ALL members '
                "and restore their directories with etcdutl. Both lose the current keys of the cluster",
                extra=fields(file=self._directory.database),
            )

    def _is_restored_since_directory(self) -> bool:
        """Return whether the cluster has had a restore since the directory was written.

        Only a restore catches up with the clock.
        """
        return self._backend.store.revision >= choose_revision(0, self._written_at)

    def _find_restored_servers(self) -> list[ServerMember]:
        """Return the servers that have a restored directory, also those that have failed."""
        members = (member for member in self._server.members.list_all() if RESTORED_DIRECTORY_TAG in member.tags)
        return find_servers(members, self._server.options.datacenter)

    async def _hand_over(self) -> None:
        servers = self._find_restored_servers()
        if alive := [server.id for server in servers if server.status == ALIVE]:
            await self._server.replica.transfer_leadership(self._server.rng.choice(alive))
        elif servers:
            raise NoLeader(f"this member has no restored directory, and {servers[0].name}, which has one, is not running")

    async def _restore(self) -> None:
        server = self._server
        file = await DATA_THREADS.run(lambda: self._directory.database.open("rb"))
        try:
            conversion = await DATA_THREADS.run(Conversion, file)
            # Another leader may have finished the takeover meanwhile.
            await server.replica.barriers.confirm_leadership()
            if not self._is_store_in_use():
                await server.replace_state(conversion.encode(), [ETCD.name])
                server.log.info("took over etcd's database", extra=fields(file=file.name, revision=conversion.store.revision))
        finally:
            await DATA_THREADS.run(file.close)

    def _is_store_in_use(self) -> bool:
        """Return whether the store has data, or whether a server has offered it to clients. This never becomes false again."""
        store = self._backend.store
        return store.revision > 1 or bool(store.members)
