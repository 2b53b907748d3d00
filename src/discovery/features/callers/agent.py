"""Start of the feature in an agent, and the task that saves and reports its record."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.config.address_templates.interfaces import list_interfaces
from discovery.daemon.features import AgentContext
from discovery.model.rpc.methods import CATALOG_LIST_SERVICES
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.model.server_members import ALIVE, parse_server
from discovery.storage.files import atomic_write
from discovery.storage.pending_files import CLOSE_SECONDS
from discovery.tasks import DATA_THREADS, ThreadPool, load_module, runtime
from discovery.telemetry import fields

from . import FEATURE
from . import record as r
from .counter import Counter
from .schema import CALLERS_REPORT, Report, ReportReply

if TYPE_CHECKING:
    from .collector import Collector

FILE_NAME: Final = "callers.record"
_NEWS_SECONDS: Final = 3.0
_AVERAGE_SECONDS: Final = 20.0
"""Average time between reports while news does not end."""
_BURST_SECONDS: Final = 15 * _AVERAGE_SECONDS
_BACKOFF_FACTOR: Final = 1.6
_MAX_BACKOFF_STEPS: Final = 12
_BYTES_PER_SECOND: Final = 4000
_ENTRIES_PER_SECOND: Final = 200
"""Rate at which the counter may revisit the entries of its record."""
_STOP_SECONDS: Final = 2.0
_QUIET_FAILURES: Final = 6
"""Number of failed reports before a warning. The first ones may fail because the servers do not know the new gossip tag yet."""

_log = logging.getLogger(__name__)


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    path = None if agent.options.dev_mode else Path(agent.options.data_dir, FILE_NAME)
    record, confirmed = await DATA_THREADS.run(_load, path, agent.options.node_name)
    own = {agent.gossip.lan.local_member().address, *await asyncio.to_thread(_list_own_addresses)}
    counter = Counter(record, confirmed, own)
    collector = None
    if agent.server is not None:
        await load_module("discovery.features.callers.rpc")
        from .rpc import install

        collector = await agent.server.load_feature(install)
    reporter = Reporter(agent, counter, path, collector)
    agent.lookups = agent.http.lookups = agent.dns.lookups = counter
    agent.start_task(reporter.run)
    if collector is not None:
        agent.start_task(collector.copy_from_others)
        agent.start_task(collector.note_other_agents)
    try:
        yield
    finally:
        await reporter.stop()
        if collector is not None and collector.store is not None:
            await collector.store.stop()


def _list_own_addresses() -> list[str]:
    try:
        return [str(interface.address) for interface in list_interfaces()]
    except OSError as error:
        _log.warning("cannot list the interfaces, local callers may be shown with an address", extra=fields(error=error))
        return []


def _load(path: Path | None, node: str) -> tuple[r.Record, int]:
    """Return the saved record, and the time up to which its times are right. The file has that time in its first eight bytes."""
    try:
        if path is not None and (record := r.decode((data := path.read_bytes())[8:])).node == node:
            return record, min(int.from_bytes(data[:8]), record.time)
    except FileNotFoundError:
        pass
    except (OSError, *r.DECODE_ERRORS) as error:
        _log.warning("cannot read the counted lookups, continuing from the servers' copy", extra=fields(file=path, error=error))
    return r.Record(node), 0


class Attempt(NamedTuple):
    """The last attempt to report, with monotonic times. `failures` counts consecutive failed attempts, including this one."""

    time: float
    size_bytes: int
    failures: int
    paid_until: float
    """Time at which the reports so far would have ended at the average rate."""
    jitter: float
    """Factor of at most 1, so that agents that have started together do not report together."""


def compute_report_time(last: Attempt, *, has_lookups: bool, has_news: bool) -> float:
    """Return the time of the next report, given what the servers do not know yet."""
    latest = r.IDLE_SECONDS * last.jitter
    pause = max(_NEWS_SECONDS, last.paid_until - last.time - _BURST_SECONDS)
    if last.failures:
        latest = min(latest, _BACKOFF_FACTOR ** min(last.failures - 1, _MAX_BACKOFF_STEPS))
        pause = _AVERAGE_SECONDS
    if not has_news:
        pause = max(pause, r.BUSY_SECONDS) if has_lookups else latest
    return last.time + min(latest, max(pause, last.size_bytes / _BYTES_PER_SECOND))


class Reporter:
    """Saves and reports the record of `counter`. `collector` is None on a client agent."""

    def __init__(self, agent: AgentContext, counter: Counter, path: Path | None, collector: Collector | None) -> None:
        self._agent = agent
        self._counter = counter
        self._path = path
        self._collector = collector
        self._node = counter.record.node
        self._secret = runtime.create_secret(16).hex()
        agent.gossip.lan.set_tag(r.TAG, r.digest(self._secret)[: 2 if collector else None])
        self._sent: r.Record | None = None
        """Record that a server has stored last. None until the agent has the servers' time and their copy."""
        self._failures = 0
        self._can_save = True
        # With one thread, a write that has timed out cannot overtake a later one.
        self._file_thread = ThreadPool("callers-file", 1)

    async def run(self) -> None:
        counter = self._counter
        paid_until = 0.0
        while True:
            size = await self._save_and_report()
            now = runtime.monotonic()
            paid_until = max(paid_until, now) + (0 if self._failures else _AVERAGE_SECONDS)
            last = Attempt(now, size, self._failures, paid_until, jitter=self._agent.rng.uniform(0.9, 1))
            has_news = self._failures > 0 and self._sent is not None and r.has_news(self._sent, counter.record)
            has_lookups = False
            while (remaining := compute_report_time(last, has_lookups=has_lookups, has_news=has_news) - runtime.monotonic()) > 0:
                with suppress(TimeoutError):
                    async with asyncio.timeout(remaining):
                        await counter.has_pending.wait()
                        has_lookups = True
                        await asyncio.sleep(1)
                        has_news |= r.has_news(self._sent or r.Record(), counter.collect())
                        await asyncio.sleep(len(counter.record.entries) / _ENTRIES_PER_SECOND)

    async def stop(self) -> None:
        """Save and report the record for the last time."""
        if self._agent.is_leaving:
            # No later start would report the lookups that arrive during the final report.
            await self._agent.dns.stop()
        data = await self._save(self._counter.collect(is_stopped=True))
        if self._sent is not None and self._has_servers():
            try:
                async with asyncio.timeout(_STOP_SECONDS):
                    await self._call(data)
                    if self._collector is not None:
                        # The other servers may not ask for changes before this one has stopped.
                        await self._collector.forward(self._create_report(data))
            except (DiscoveryError, TimeoutError) as error:
                _log.debug("last lookups not reported, the next start will do so", extra=fields(error=error))
        # DNS still answers.
        if self._counter.has_pending.is_set():
            await self._save(self._counter.collect(is_stopped=True))

    async def _save_and_report(self) -> int:
        """Return the size of the report in bytes."""
        counter = self._counter
        try:
            if not self._has_servers():
                self._note_failure("no server has callers.enabled, or one runs Consul")
            elif self._sent is None:
                await self._resume()
        except DiscoveryError as error:
            self._note_failure(error.text)
        record = counter.collect()
        data = await self._save(record)
        if self._sent is None or not self._has_servers():
            return 0
        try:
            reply = await self._call(data)
        except DiscoveryError as error:
            self._note_failure(error.text)
            return len(data)
        counter.correct(reply.time)
        if reply.is_stored:
            self._sent = record
            self._failures = 0
            if 2 * sum(not entry.is_known for entry in record.entries) > r.MAX_OTHER_ENTRIES:
                await self._read_registered()
        else:
            self._note_failure("the clocks of the servers differ")
        return len(data)

    async def _resume(self) -> None:
        reply = await self._call(b"")
        self._counter.collect()
        self._counter.correct(reply.time)
        try:
            self._counter.resume(r.decode(reply.record) if reply.record else r.Record())
        except r.DECODE_ERRORS as error:
            _log.warning("cannot read the servers' copy of the counted lookups, check their releases", extra=fields(error=error))
        self._sent = r.Record()

    async def _read_registered(self) -> None:
        """Protect the registered services from a flood. A lookup with a tag that matches nothing may not show that they exist."""
        agent = self._agent
        request = DCSpecificRequest(datacenter=agent.options.datacenter, token=agent.tokens.node_token, allow_stale=True)
        try:
            reply = await agent.delegate.call(CATALOG_LIST_SERVICES, request)
        except DiscoveryError as error:
            _log.debug("services not listed, will retry", extra=fields(error=error.text))
        else:
            self._counter.registered = {r.shorten(fold(name)) for name in reply.services or ()}

    def _note_failure(self, reason: str) -> None:
        self._failures += 1
        if self._failures == _QUIET_FAILURES:
            _log.warning("cannot report the counted lookups, will retry", extra=fields(reason=reason))

    def _has_servers(self) -> bool:
        """Return whether a report can succeed. Servers that do not know its method may log an error for each call."""
        if self._collector is not None:
            return True
        servers = [
            (each, server) for each in self._agent.gossip.servers() if (server := parse_server(each)) and each.status == ALIVE
        ]
        return any(r.TAG in each.tags for each, _ in servers) and all(FEATURE.name in each.capabilities for _, each in servers)

    def _create_report(self, data: bytes) -> Report:
        datacenter = self._agent.options.datacenter
        token = self._agent.tokens.node_token
        return Report(datacenter=datacenter, token=token, node=self._node, secret=self._secret, record=data)

    async def _call(self, data: bytes) -> ReportReply:
        report = self._create_report(data)
        return await (self._collector.accept(report) if self._collector else self._agent.delegate.call(CALLERS_REPORT, report))

    async def _save(self, record: r.Record) -> bytes:
        """Write a record to the file if possible, and return it encoded."""
        data = await asyncio.to_thread(r.encode, record)
        # The next start may have another clock, whose correction must not move the times of this run.
        confirmed = self._counter.confirmed if self._sent is None else record.time
        try:
            if self._path is not None:
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self._file_thread.run(atomic_write, self._path, confirmed.to_bytes(8) + data)
            self._can_save = True
        except OSError as error:
            if self._can_save:
                _log.warning("cannot save the counted lookups, check the disk", extra=fields(file=self._path, error=error))
            self._can_save = False
        return data
