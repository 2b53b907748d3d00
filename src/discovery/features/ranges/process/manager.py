"""Reconciliation of a server's replica directories and range processes with the range table.

The local copy of the table may be stale, especially while the server replays its log. A stale table is good enough to run a
started replica whose log exists. But a directory is created, deleted or reported as lost only after a quorum has confirmed the
table.
"""

import asyncio
import logging
import os
from collections import defaultdict
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from msgspec.structs import replace

from discovery.acl.settings import TokenSlots
from discovery.base.identifiers import Address, ServerId
from discovery.config.options import Options
from discovery.daemon.server_settings import snapshot_policy
from discovery.features.ranges.schema.control import ReplicaReport
from discovery.raft.options import Options as RaftOptions
from discovery.server.context import ServerContext
from discovery.storage.errors import StorageError
from discovery.tasks import ThreadPool, keep_running
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.tls import PortableTls, TlsOptions

from ..current_table import CurrentTable
from ..local_files import locate_root
from ..schema import RangeReplica, RangeTable
from .addresses import list_addresses
from .child import RangeProcess
from .directories import Directories, Key
from .group_client import GroupClient
from .messages import Assignment, Certificates, Settings

_log = logging.getLogger(__name__)

_CHECK_SECONDS: Final = 1.0
"""Interval between checks of directories, addresses and certificates. Table changes are handled immediately."""
_MAX_PROCESSES: Final = 8
_TIMEOUT_FRACTION: Final = 0.4
"""Raft timeouts of ranges, as a fraction of the main group's. With the defaults, a failover takes less than 2 s."""


class ProcessManager:
    """Manager of a server's range processes. It starts none until the range table assigns the server a replica.

    `groups` is this server's RPC client for ranges. `process_count` is the number of processes to spread the replicas across.
    """

    def __init__(self, server: ServerContext, table: CurrentTable) -> None:
        self._server = server
        self._table = table
        options = server.options
        self._directories = Directories(locate_root(server.agent_options, options.directory))
        self._disk_thread = ThreadPool("range-directories", 1)
        self._agent_options = server.agent_options
        self.process_count = server.agent_options.ranges.processes or min(_MAX_PROCESSES, max(1, (os.cpu_count() or 1) - 1))
        self._processes: dict[int, tuple[RangeProcess, asyncio.Task[None]]] = {}
        self._prepared: set[Key] = set()
        """Replicas whose empty log this server has created or checked since it started."""
        self._lost: set[Key] = set()
        self._limited_log = RateLimitedLog(_log)
        self.groups = GroupClient(server.dialer, self._find_addresses, hold_time=options.rpc_hold_time)
        server.hooks.on_reload.append(self._on_reload)
        server.tasks.spawn(self._run())

    async def collect_reports(self) -> list[ReplicaReport]:
        """Return reports for this server's replicas. A replica is omitted while it is being opened or its process is down."""
        replies = await asyncio.gather(*(process.collect_reports() for process, _ in self._processes.values()))
        reports = {report.id: report for reply in replies if reply is not None for report in reply.replicas}
        waiting = [key[1] for key, own in self._list_own(self._table.get()).items() if key in self._prepared and not own.started]
        reports |= {replica_id: ReplicaReport(id=replica_id) for replica_id in waiting}
        reports |= {replica_id: ReplicaReport(id=replica_id, lost=True) for _, replica_id in self._lost}
        return list(reports.values())

    def _on_reload(self, options: Options) -> None:
        self._agent_options = options

    def _list_own(self, table: RangeTable) -> dict[Key, RangeReplica]:
        node_id = self._server.options.node_id
        return {(row.id, each.id): each for row in table.ranges for each in row.replicas if each.server == node_id}

    def _find_addresses(self, range_id: int) -> list[Address]:
        row = self._table.get().find_range(range_id)
        servers = {each.server: self._server.members.address_of(ServerId(each.server)) for each in (row.replicas if row else ())}
        return list_addresses(row, servers)

    async def _run(self) -> None:
        try:
            await keep_running(self._follow_table)
        finally:
            await self.groups.close()

    async def _follow_table(self) -> None:
        while True:
            table = self._table.get()
            is_idle = not await self._reconcile(table)
            if table is self._table.get():
                await self._table.wait_for_change(None if is_idle else _CHECK_SECONDS)

    async def _reconcile(self, table: RangeTable) -> bool:
        """Make directories and processes match the table.

        Return whether this server has any replicas, directories or processes.
        """
        try:
            found = await self._disk_thread.run(self._directories.scan)
            await self._update_processes(table, found)
            lost = self._find_lost(table, found)
            self._lost &= lost
            if (lost != self._lost or any(self._plan_changes(table, found))) and await self._confirm_table():
                self._report_lost(found)
                await self._change_directories(found)
        except (StorageError, OSError) as error:
            self._limited_log.warning(
                "cannot use the ranges directory, will retry",
                directory=self._directories.root,
                error=error,
                setting="ranges.data_dir",
            )
            return True
        return bool(found or self._list_own(table) or self._processes)

    # --- Directories ---

    def _plan_changes(self, table: RangeTable, found: dict[Key, bool]) -> tuple[list[Key], list[Key]]:
        """Return the replicas that need a directory, and those whose directory should be deleted.

        Normally the controller drops a replica from the table only after the range's leader has removed it. A recovery drops
        replicas right away, so their directories are kept until the recovery has succeeded.
        """
        own = self._list_own(table)
        self._prepared &= own.keys()
        listed = {each.id for row in table.ranges for each in row.replicas}
        recovering = {row.id for row in table.ranges if row.recovery}
        return (
            [key for key, each in own.items() if not each.started and not (key in self._prepared and found.get(key))],
            [key for key in found if key[1] not in listed and key[1] < table.next_id and key[0] not in recovering],
        )

    async def _confirm_table(self) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(_CHECK_SECONDS + self._server.replica.timings.election_timeout):
                return await self._server.dispatcher.confirm_consistency()
        return False

    def _find_lost(self, table: RangeTable, found: dict[Key, bool]) -> set[Key]:
        return {key for key, each in self._list_own(table).items() if each.started and not found.get(key)}

    def _report_lost(self, found: dict[Key, bool]) -> None:
        for key in self._find_lost(self._table.get(), found) - self._lost:
            values = fields(range=key[0], replica=key[1], directory=self._directories.locate(*key))
            _log.error("replica has lost its Raft log and will be replaced; check whether its disk is mounted", extra=values)
            self._lost.add(key)

    async def _change_directories(self, found: dict[Key, bool]) -> None:
        missing, removed = self._plan_changes(self._table.get(), found)
        for key in missing:
            await self._disk_thread.run(self._directories.create, *key)
            self._prepared.add(key)
        if removed:
            replies = await asyncio.gather(*(process.collect_reports() for process, _ in self._processes.values()))
            for key in removed:
                if all(reply is not None and key[1] not in reply.in_use for reply in replies):
                    await self._disk_thread.run(self._directories.delete, *key)
                    _log.info("directory of a removed replica deleted", extra=fields(range=key[0], replica=key[1]))

    # --- Processes ---

    async def _update_processes(self, table: RangeTable, found: dict[Key, bool]) -> None:
        assigned: defaultdict[int, set[int]] = defaultdict(set)
        for key, each in self._list_own(table).items():
            if each.started and found.get(key):
                assigned[each.process].add(each.id)
        if assigned:
            settings = self._build_settings()
            servers = self._map_servers(table)
            for number, replicas in assigned.items():
                self._assign(number, settings, Assignment(table, servers, frozenset(replicas)))
        for number in self._processes.keys() - assigned.keys():
            process, task = self._processes[number]
            if await process.may_have_views():
                # A backup still reads the rows of a removed replica.
                process.update(self._build_settings(), Assignment(table, self._map_servers(table), frozenset()))
                continue
            del self._processes[number]
            task.cancel()
            await asyncio.wait([task])

    def _assign(self, number: int, settings: Settings, assignment: Assignment) -> None:
        if number in self._processes:
            self._processes[number][0].update(settings, assignment)
        else:
            process = RangeProcess(self._server, number, settings, assignment)
            self._processes[number] = process, self._server.tasks.spawn(keep_running(process.run))

    def _map_servers(self, table: RangeTable) -> dict[str, Address]:
        server = self._server
        ids = {each.id for each in server.members.list_servers()} | server.replica.configuration.ids()
        ids |= {ServerId(each.server) for row in table.ranges for each in row.replicas}
        return {each: address for each in ids if (address := server.members.address_of(each))}

    def _build_settings(self) -> Settings:
        options = self._server.options
        tls = self._server.tls
        return Settings(
            datacenter=options.datacenter,
            bind_address="" if ip_address(options.bind_address).is_unspecified else options.bind_address,
            directory=str(self._directories.root),
            raft=_shorten_timeouts(options.raft),
            snapshots=snapshot_policy(self._agent_options),
            space_reserve=options.space_reserve,
            hold_time=options.rpc_hold_time,
            default_query_time=options.default_query_time,
            max_query_time=options.max_query_time,
            limits=self._agent_options.limits,
            access=replace(options.access, initial_management="", initial_tokens={}, tokens=TokenSlots()),
            certificates=Certificates(tls.portable, tls.trusted) if tls else Certificates(PortableTls(TlsOptions()), ""),
            key_readers=tuple(feature.package for feature in self._server.reader.schema.features if feature.key_reads),
            restriction=self._server.protections.find_restriction(),
            cluster_id=self._server.protections.get_presented_id(),
        )


def _shorten_timeouts(options: RaftOptions) -> RaftOptions:
    return replace(options, raft_multiplier=max(1, round(options.raft_multiplier * _TIMEOUT_FRACTION)))
