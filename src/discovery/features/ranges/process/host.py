"""The core of a range process, which runs the replicas that its server assigns until the channel to the server closes."""

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.errors import RequestFailed
from discovery.base.identifiers import Address, ServerId, get_host, join_child_address
from discovery.client.token_cache import ClientIdentityResolver
from discovery.daemon.children import private_http
from discovery.daemon.children.channel import Channel
from discovery.daemon.monitors.garbage_collection import collect_when_grown
from discovery.features.ranges.schema.backups import OPEN_VIEW, OpenViewReply, OpenViewRequest
from discovery.features.ranges.schema.control import ReplicaReport
from discovery.features.ranges.schema.leader import CONFIRMATION_AGE
from discovery.model.acl import Permissions, PermissionsRequest
from discovery.model.feature import Schema
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.raft.messages import Configuration
from discovery.replication.memory import MemoryMonitor
from discovery.replication.peers_file import PEERS_FILE
from discovery.replication.raft_node import Storage, open_storage
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.access.port import PortGate
from discovery.storage.errors import CorruptLog, CorruptSnapshot, StorageError
from discovery.storage.files import atomic_write
from discovery.storage.replacement import set_aside
from discovery.tasks import RAFT_THREADS, BackgroundTasks, keep_running, runtime, stop_agent_on_failure
from discovery.telemetry import Metrics, fields
from discovery.transport.dialer import Dialer
from discovery.transport.tls import InvalidTls, Tls

from .. import FEATURE, comparison
from ..backups.views import Views
from ..schema import Range, RangeReplica, RangeTable
from ..state import create_range_store
from .addresses import find_raft_address, list_addresses, parse_raft_id, raft_id
from .directories import Directories, give_up_vote_if_distrusted
from .group import RangeGroup, RunningReplica
from .group_client import GroupClient
from .messages import Assignment, MemoryReport, Outcome, Ready, Reports, ReportsWanted, Settings, ToProcess
from .port import Port
from .server_check import ServerCheck
from .server_link import ServerLink

_log = logging.getLogger(__name__)

_MEASUREMENT_SECONDS: Final = 2.0
_REOPEN_SECONDS: Final = 10.0
"""Delay before a failed replica is reopened. The other replicas in the process keep running."""
_HAND_OVER_SECONDS: Final = 6.0
"""Time within which other replicas take over from an outdated server, measured from that server's last confirmation."""
_MIN_LOOKUP_SECONDS: Final = 1.0


class ReplicaHost:
    """Implementation of `group.Host`. `install` adds the range endpoints and leader tasks to each new replica."""

    def __init__(self, channel: Channel, settings: Settings, install: Callable[[RangeGroup], None]) -> None:
        self._channel = channel
        self._install = install
        self.settings = settings
        self.memory = MemoryMonitor(settings.limits.max_memory, _log)
        self.table = RangeTable()
        self.servers: Mapping[str, Address] = {}
        self._server_hosts: set[str] = set()
        self._assigned: frozenset[int] = frozenset()
        self._changed = asyncio.Event()
        self._schema = Schema([FEATURE, *(import_module(package).FEATURE for package in settings.key_readers)])
        self._directories = Directories(Path(settings.directory))
        self._tasks = BackgroundTasks()
        self._runs: dict[int, asyncio.Task[None]] = {}
        """Task of each replica, by its id."""
        self._replicas: dict[int, RunningReplica] = {}
        """Running replicas, by range id."""
        self._corrupt: set[int] = set()
        self._link = ServerLink(channel)
        self._tls = Tls(settings.certificates.tls.create_contexts())
        self._tls.trust(settings.certificates.trusted)
        self.dialer = Dialer(self._tls, bind_address=settings.bind_address, choose_cluster_id=lambda _: self.settings.cluster_id)
        self.groups = GroupClient(
            self.dialer,
            lambda range_id: list_addresses(self.table.find_range(range_id), self.servers),
            hold_time=settings.hold_time,
        )
        self.identities = ClientIdentityResolver(
            settings.access,
            datacenter=settings.datacenter,
            read=self._read_permissions,
            wait=partial(self.call_main, methods.ACL_PERMISSIONS),
        )
        self.server_check = ServerCheck(self._link, self.groups, self.identities, self._list_peers, self._has_heard_from)
        self._views = Views(self._tasks)
        self._port = Port(
            self._replicas,
            self._schema.methods,
            process_endpoints={**self._views.endpoints, CONFIRMATION_AGE: self.server_check.get_age},
            tls=self._tls,
            limits=settings.limits,
            is_server=lambda host: host in self._server_hosts,
            gate=PortGate(lambda: self.settings.restriction, lambda: self.settings.cluster_id, _log),
        )
        self.limits = self._port.limits

    async def call_main[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        return await self._link.call(method, request)

    async def wait_for_table(self) -> None:
        await self._changed.wait()

    def is_called_by_server(self) -> bool:
        return self._port.is_called_by_server()

    async def _read_permissions(self, request: PermissionsRequest) -> Permissions:
        """Resolve a token through the server.

        The timeout leaves other replicas time to take over before `acl.down_policy` applies.
        """
        remaining = self.server_check.freshness.confirmed_at + _HAND_OVER_SECONDS - runtime.monotonic()
        try:
            async with asyncio.timeout(_HAND_OVER_SECONDS if request.allow_stale else max(_MIN_LOOKUP_SECONDS, remaining)):
                return await self.call_main(methods.ACL_PERMISSIONS, request)
        except TimeoutError:
            raise RequestFailed("the server of the range process did not respond in time") from None

    def _list_peers(self) -> list[Address]:
        return [address for each in self._replicas.values() for address in each.group.map_other_voters()]

    def _has_heard_from(self, peer: Address, seconds: float) -> bool:
        voters = ((each.group, each.group.map_other_voters().get(peer)) for each in self._replicas.values())
        return any(voter is not None and group.replica.seconds_since_contact(voter) < seconds for group, voter in voters)

    # --- Messages from the server ---

    def start(self, connections: socket.socket) -> None:
        self._tasks.spawn(stop_agent_on_failure(private_http.accept_connections, connections, self._port.take_over))
        self._tasks.spawn(keep_running(collect_when_grown, Metrics()))
        self._tasks.spawn(keep_running(self._send_measurements))
        self.memory.on_measured.append(lambda: self._channel.send(MemoryReport(self.memory.own)))
        self._tasks.spawn(keep_running(self.memory.run))
        self.server_check.start(self._tasks)
        self._channel.send(Ready())

    async def _send_measurements(self) -> None:
        while True:
            await asyncio.sleep(_MEASUREMENT_SECONDS)
            for each in self._replicas.values():
                for measurement in each.meter.take():
                    self._channel.send(measurement)

    def receive(self, message: ToProcess) -> None:
        match message:
            case Outcome():
                self._link.receive(message)
            case ReportsWanted():
                reports = [each.group.leader_tasks.report() for each in self._replicas.values()]
                reports += [ReplicaReport(id=each, lost=True) for each in self._corrupt & self._assigned]
                self._channel.send(Reports(reports, frozenset(self._runs), self._views.are_open))
            case MemoryReport():
                self.memory.exchange("server", message.use)
            case Settings():
                self._reconfigure(message)
            case Assignment():
                self._assign(message)

    async def stop(self) -> None:
        """Hand over leadership and finish in-flight calls. All acknowledged writes are already on disk."""
        await self.identities.close()
        self._link.close()
        await asyncio.gather(*(each.hand_over_leadership() for each in self._replicas.values()))
        await self._port.finish_calls()

    def _reconfigure(self, settings: Settings) -> None:
        previous = self.settings
        self.settings = settings
        self.memory.max_memory = settings.limits.max_memory
        self._port.reconfigure(settings.limits)
        for each in self._replicas.values():
            each.update()
        if settings.certificates != previous.certificates:
            self._tls.trust(settings.certificates.trusted)
            try:
                self._tls.replace(settings.certificates.tls.create_contexts())
            except InvalidTls as error:
                _log.error("range process keeps its certificates; correct the files and reload", extra=fields(error=error))

    def _assign(self, assignment: Assignment) -> None:
        self.table = assignment.table
        self.servers = assignment.servers
        self._assigned = assignment.replicas
        self._server_hosts = {get_host(address) for address in self.servers.values()}
        for each in self._replicas.values():
            each.update()
        self._changed.set()
        self._changed = asyncio.Event()
        for row in self.table.ranges:
            for own in row.replicas:
                if own.id in self._assigned and own.id not in self._runs:
                    self._runs[own.id] = self._tasks.spawn(self._run_while_assigned(row.id, own))

    # --- Replicas ---

    async def _run_while_assigned(self, range_id: int, own: RangeReplica) -> None:
        log = _get_range_log(range_id)
        try:
            while own.id in self._assigned and (row := self.table.find_range(range_id)):
                try:
                    if await self._run(row, own, log):
                        continue
                except (CorruptLog, CorruptSnapshot) as error:
                    log.error("replica is corrupt and will be replaced", extra=fields(replica=own.id, error=error))
                    self._corrupt.add(own.id)
                    await RAFT_THREADS.run(self._directories.mark_corrupt, range_id, own.id)
                    await self._wait_until_unassigned(own.id)
                except (StorageError, OSError) as error:
                    values = fields(replica=own.id, error=error, retry_seconds=_REOPEN_SECONDS)
                    log.error("replica cannot use its directory, will retry", extra=values)
                if own.id in self._assigned:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._wait_until_unassigned(own.id), _REOPEN_SECONDS)
        finally:
            del self._runs[own.id]

    async def _wait_until_unassigned(self, replica_id: int) -> None:
        while replica_id in self._assigned:
            await self.wait_for_table()

    async def _run(self, row: Range, own: RangeReplica, log: logging.Logger) -> bool:
        """Run a replica until it fails or is no longer assigned. Raises `StorageError` and `OSError`.

        Return True if it stopped for a recovery or a repair, and must be reopened.
        """
        directory = await RAFT_THREADS.run(self._directories.require, row.id, own.id)
        storage = await RAFT_THREADS.run(self._open_storage, directory, own, log)
        is_repaired = False

        def on_failure(error: BaseException) -> None:
            log.error("replica failed, will retry", extra=fields(replica=own.id, error=error, retry_seconds=_REOPEN_SECONDS))
            ending.cancel()

        async def restart_without_log() -> None:
            nonlocal is_repaired
            is_repaired = True
            ending.cancel()

        running = RunningReplica(self, row, own, directory, storage, log=log, failed=on_failure)
        ending = self._tasks.spawn(self._wait_for_end(running.group))
        try:
            self._install(running.group)
            running.group.add_endpoint(OPEN_VIEW, partial(self._open_view, running.group, own), rule=SERVERS_ONLY)
            comparison.install_replica(running.group, restart_without_log)
            running.start()
            self._replicas[row.id] = running
            log.info("replica started", extra=fields(replica=own.id, directory=directory))
            await asyncio.wait([ending])
        finally:
            # A replacement replica for this range may already have started in this process.
            if self._replicas.get(row.id) is running:
                del self._replicas[row.id]
            await running.close()
        log.info("replica stopped", extra=fields(replica=own.id))
        if is_repaired:
            kept = await RAFT_THREADS.run(set_aside, directory, raft_id(own.id), "differing")
            log.warning("log and snapshots set aside, delete them when you no longer need them", extra=fields(folder=kept))
            return True
        if is_due := self._is_recovery_due(running.group):
            await RAFT_THREADS.run(write_peers_file, directory, raft_id(own.id), find_raft_address(own, self.servers))
        return is_due

    def _open_storage(self, directory: Path, own: RangeReplica, log: logging.Logger) -> Storage:
        storage = open_storage(self._schema, directory, raft_id(own.id), log, can_rebuild=False, create_store=create_range_store)
        return give_up_vote_if_distrusted(directory, storage, log)

    async def _open_view(self, group: RangeGroup, own: RangeReplica, request: OpenViewRequest) -> OpenViewReply:
        return await self._views.open(group, join_child_address(self.servers[own.server], own.process), request)

    async def _wait_for_end(self, group: RangeGroup) -> None:
        while group.replica_id in self._assigned and not self._is_recovery_due(group):
            await self.wait_for_table()

    def _is_recovery_due(self, group: RangeGroup) -> bool:
        return is_recovery_due(self.table, group.replica_id, group.replica.configuration, is_rebuilding=group.is_rebuilding)


@cache
def _get_range_log(range_id: int) -> logging.Logger:
    """Return a logger that adds the range id to each line, because Raft logs the same messages as in the main group."""

    def add_range(record: logging.LogRecord) -> bool:
        record.fields = {"range": range_id, **getattr(record, "fields", {})}
        return True

    log = logging.getLogger(f"discovery.ranges.{range_id}")
    log.addFilter(add_range)
    return log


async def serve(install: Callable[[RangeGroup], None], channel: Channel, sockets: Sequence[socket.socket]) -> None:
    """Run the process. The server sends `Settings` first, and then an `Assignment`, which says which hosts are servers."""
    messages = channel.receive(ToProcess)
    settings = await anext(messages, None)
    assignment = await anext(messages, None)
    if settings is None or assignment is None:
        return
    host = ReplicaHost(channel, settings, install)
    host.receive(assignment)
    host.start(sockets[0])
    async for message in messages:
        host.receive(message)
    await host.stop()


def is_recovery_due(table: RangeTable, replica_id: int, configuration: Configuration, *, is_rebuilding: bool = False) -> bool:
    """Return whether a replica must remove all other members to recover from quorum loss. `table` may be stale.

    A stale table cannot trigger the same recovery twice, because members added after the recovery have ids of at least that
    table's `next_id`. A replica that is already the only member needs a recovery only to regain its vote.
    """
    others = {parse_raft_id(each.id) for each in configuration.servers} - {replica_id}
    is_chosen = any(row.recovery == replica_id for row in table.ranges)
    return is_chosen and (min(others) < table.next_id if others else is_rebuilding and bool(configuration.servers))


def write_peers_file(directory: Path, own_id: ServerId, address: Address) -> None:
    """Make a stopped replica the only member of its group when it next starts. Raises `OSError`."""
    atomic_write(directory / PEERS_FILE, msgspec.json.encode([{"id": own_id, "address": address}]), 0o600)
