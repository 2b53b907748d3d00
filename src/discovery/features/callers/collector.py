"""Collection of the records on a server: the reports of agents, and copies from the other servers.

A report needs `node:write`. Agents often share a token, so it also needs the secret whose digest the member has in its gossip tag
`record.TAG`. The address of the connection would not do: NAT changes it, and several agents may have the same one. A server's
tags have no space for a digest, so only a server can send the report of a server.

Each server with the feature keeps one call of `Callers.Changes` open at each other one. The reply comes at once after a report
with new lookups, and otherwise after `record.COPY_SECONDS`. It also has the records that the server has copied itself, so a new
server gets the records of all nodes from any other.
"""

import asyncio
import hmac
import logging
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, InvalidRequest, RequestFailed, get_client_status
from discovery.base.identifiers import Address, fold
from discovery.base.structs import replace
from discovery.model.server_members import ALIVE, Member, parse_server
from discovery.server.access.call import SERVERS_ONLY, WRITE, Call, Rule
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import keep_running, runtime
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import fields

from . import record as r
from .schema import CALLERS_CHANGES, CALLERS_REPORT, Changes, ChangesRequest, Report, ReportReply
from .store import FILE_NAME, RecordStore, StoreUnavailable

_BURST_SECONDS: Final = 30.0
"""How far a node may be ahead of its rate, which is one report and `_BYTES_PER_SECOND` in each second."""
_BYTES_PER_SECOND: Final = 20_000
_SEARCH_SECONDS: Final = 2.0
"""Time between two searches for servers to copy from."""
_NOTE_SECONDS: Final = 15.0
"""Time between two searches for agents that do not count."""
_PAUSE_SECONDS: Final = 1.0
"""Time between two calls for changes, in which further changes collect."""
_WAIT_SECONDS: Final = 5.0
"""Maximum time to wait for another server, whose process may be suspended."""

_log = logging.getLogger(__name__)


class _Source(NamedTuple):
    """Server to copy from. A restart changes its `tag`, and a new file of this server `own_id`. Copying then begins again."""

    address: Address
    tag: str
    own_id: str


class Collector:
    """Records on one server. `store` is None if the server has the feature disabled. It then passes reports on."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        options = server.agent_options
        path = None if options.dev_mode else Path(options.data_dir, FILE_NAME)
        self.store = RecordStore(path) if options.callers.enabled else None
        self._free_at: dict[str, float] = {}
        self._urgent = 0
        """Sequence number of the last report that the other servers should get at once."""
        self._changed = asyncio.Condition()
        self._copied: set[_Source] = set()
        """Servers for which reads no longer wait, because their records have been copied once, or that fails repeatedly."""
        self.recent_runs: deque[Member] = deque()
        """Agents that have just begun to count. They stay here for two searches, even if gossip forgets them earlier."""
        server.hooks.on_member_changed.append(self._remember_run)

    async def load(self) -> list[bytes]:
        """Return the encoded records of all nodes.

        Raises `StoreUnavailable` if the file cannot be read, or if its last write has failed.
        """
        store = await self._wait_for_copies()
        if store.is_behind:
            raise StoreUnavailable(f"this server cannot write its file {FILE_NAME}, see its log")
        return await store.load()

    async def _wait_for_copies(self) -> RecordStore:
        """Return the store when it has the records of the other servers, or after a few seconds."""
        store = self._require_store()
        with suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_SECONDS), self._changed:
                await self._changed.wait_for(lambda: self._copied.issuperset(self._find_others()))
        return store

    def _require_store(self) -> RecordStore:
        if self.store is None:
            raise StoreUnavailable("no server with callers.enabled can be reached")
        return self.store

    def _find_others(self) -> list[_Source]:
        """Return the other live servers that have the feature on."""
        others = {other.name: other.rpc_address for other in self._server.members.find_other_servers()}
        named = (each for name in others for each in self._server.members.find(name) if each.name == name)
        members = (each for each in named if r.TAG in each.tags)
        return [_Source(others[each.name], each.tags[r.TAG], self.store.id if self.store else "") for each in members]

    # --- Reports ---

    async def receive(self, report: Report) -> ReportReply:
        """Check the sender of a report, and accept it. Raises `DiscoveryError`."""
        member = next((each for each in self._server.members.find(report.node) if each.name == report.node), None)
        # A server that has left no longer counts as one, but its final report has the same secret as the previous one.
        known = self.store.run_tags.get(fold(report.node), "") if self.store else ""
        digest = r.digest(report.secret).encode()
        is_proven = member is not None and (
            any(hmac.compare_digest(tag.encode(), digest) for tag in (member.tags.get(r.TAG, ""), known))
            or (report.forwarded and parse_server(member) is not None and self._server.is_called_by_server())
        )
        if not is_proven:
            raise InvalidRequest(f"the report does not match the gossip tag of {report.node!r} as this server knows it")
        self._limit_rate(report)
        return await self.accept(report)

    async def accept(self, report: Report) -> ReportReply:
        """Store a report whose sender is known, or pass it on to a server that can. Raises `DiscoveryError`."""
        try:
            return await self._store(report)
        except StoreUnavailable:
            if report.forwarded or (reply := await self.forward(report)) is None:
                raise
            return reply

    def _limit_rate(self, report: Report) -> None:
        now = runtime.monotonic()
        free_at = max(now, self._free_at.pop(report.node, now))
        is_refused = free_at > now + _BURST_SECONDS
        self._free_at[report.node] = free_at if is_refused else free_at + 1 + len(report.record) / _BYTES_PER_SECOND
        # The node that has reported least recently is first.
        while self._free_at[oldest := next(iter(self._free_at))] < now:
            del self._free_at[oldest]
        if is_refused:
            raise RequestFailed("the node reports its lookups too often, expected at most one report in a second")

    async def forward(self, report: Report) -> ReportReply | None:
        """Return the reply of the first other server that stores a report, or None."""
        for address, _, _ in self._find_others():
            try:
                async with asyncio.timeout(2 * _WAIT_SECONDS):
                    return await self._server.leader_link.call(address, CALLERS_REPORT, replace(report, forwarded=True))
            except (DiscoveryError, TimeoutError) as error:
                if get_client_status(error):
                    raise
        return None

    async def _store(self, report: Report) -> ReportReply:
        store = self._require_store()
        if not report.record:
            await self._wait_for_copies()
            copy = b"".join(await store.load(report.node))
            return ReportReply(time=runtime.time(), record=copy)
        now = int(runtime.time())
        record = await asyncio.to_thread(_decode, report, now)
        if record is None:
            return ReportReply(time=runtime.time())
        unknown = {each.service for each in record.entries if not each.is_known}
        known = await self._server.reader.read(lambda state: set(filter(state.catalog.services.any_instance, unknown)))
        if sequence := await store.put_report(r.mark_known(record, known) if known else record, now):
            self._urgent = max(self._urgent, sequence)
            await self._notify()
        return ReportReply(time=runtime.time(), is_stored=True)

    def _remember_run(self, member: Member) -> None:
        if member.status == ALIVE and r.TAG in member.tags:
            self.recent_runs.append(member)
            asyncio.get_running_loop().call_later(3 * _NOTE_SECONDS, self.recent_runs.popleft)

    async def note_other_agents(self) -> None:
        """Keep a record without periods for each agent that runs without counting, or without reporting.

        Otherwise an answer could not tell an agent that has enabled the feature from one that has just joined, and would not
        report such an agent as missing once gossip has forgotten it.
        """
        store = self._require_store()
        earlier: set[str] = set()
        noted: dict[str, int] = {}
        while True:
            with suppress(StoreUnavailable):
                times = await store.read_times()
                now = int(runtime.time())
                members = [*{each.name: each for each in self.recent_runs}.values(), *self._server.members.list_all()]
                lacking = {each.name: each for each in members if _is_missing(each, times, store.run_tags, now)}
                noted = {name: time for name, time in noted.items() if now - time < r.IDLE_SECONDS and name in lacking}
                # An agent may join before it sets its tag, and before its first report.
                if due := sorted((lacking.keys() & earlier) - noted.keys()):
                    await store.put_copies(await asyncio.to_thread(_encode_notes, [lacking[name] for name in due], now), now)
                    noted |= dict.fromkeys(due, now)
                earlier = set(lacking)
            await sleep_until_tick(_NOTE_SECONDS)

    # --- Copies ---

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    async def read_changes(self, request: ChangesRequest) -> Changes:
        store = self._require_store()
        if request.store_id == store.id and request.min_query_index:
            with suppress(TimeoutError):
                async with asyncio.timeout(r.COPY_SECONDS), self._changed:
                    await self._changed.wait_for(lambda: self._urgent > request.after)
        store_id = store.id
        urgent = self._urgent
        page = await store.read_changes(request.after if request.store_id == store_id else 0)
        end = page.end if page.has_more else max(page.end, urgent)
        return Changes(store_id=store_id, records=page.records, end=end, has_more=page.has_more)

    async def copy_from_others(self) -> None:
        """Keep one task for each server to copy from."""
        async with asyncio.TaskGroup() as group:
            tasks: dict[_Source, asyncio.Task[None]] = {}
            while True:
                sources = self._find_others()
                for source in [each for each in tasks if each not in sources]:
                    tasks.pop(source).cancel()
                    self._copied.discard(source)
                for source in [each for each in sources if each not in tasks]:
                    tasks[source] = group.create_task(keep_running(self._copy, source))
                await sleep_until_tick(_SEARCH_SECONDS)

    async def _copy(self, source: _Source) -> None:
        store = self._require_store()
        last = Changes()
        backoff = Backoff(first_seconds=_PAUSE_SECONDS, max_seconds=60.0)
        while True:
            request = ChangesRequest(
                store_id=last.store_id,
                after=last.end,
                min_query_index=int(bool(last.store_id) and not last.has_more),
                max_query_time=Nanoseconds(r.IDLE_SECONDS * 10**9),
            )
            try:
                reply = await self._server.leader_link.call(source.address, CALLERS_CHANGES, request)
                if reply.records:
                    await store.put_copies(reply.records, int(runtime.time()))
            except DiscoveryError as error:
                _log.debug("records of callers not copied, will retry", extra=fields(server=source.address, error=error.text))
                is_settled = backoff.count > 0
                backoff.advance()
            else:
                last = reply
                is_settled = True
                backoff.reset()
                if last.has_more:
                    continue
            if is_settled:
                self._copied.add(source)
                await self._notify()
            await asyncio.sleep(backoff.seconds)


def _decode(report: Report, now: int) -> r.Record | None:
    """Return the record of a report, or None if the agent must correct its clock first. Raises `InvalidRequest`."""
    try:
        record = replace(r.decode(report.record), node=report.node, run_tag=r.digest(report.secret))
    except r.DECODE_ERRORS as error:
        raise InvalidRequest(f"the report has no valid record: {error}") from None
    return r.admit(record, now) if abs(record.time - now) <= r.CLOCK_TOLERANCE_SECONDS else None


def _is_missing(member: Member, times: dict[str, int], run_tags: dict[str, str], now: int) -> bool:
    """Return whether a member does not count, or does not report in its current run."""
    if r.TAG not in member.tags:
        return member.status == ALIVE
    key = fold(member.name)
    is_new_run = bool(run_tags.get(key)) and not run_tags[key].startswith(member.tags[r.TAG])
    return key not in times or (member.status == ALIVE and (is_new_run or now - times[key] > r.SILENT_SECONDS))


def _encode_notes(members: list[Member], now: int) -> list[bytes]:
    # An agent that counts may still report its real start, and an earlier time would look like a gap.
    start = now - 2 * int(_NOTE_SECONDS)
    return [r.encode(r.Record(one.name, now, first=now if r.TAG in one.tags else start, unverified_until=now)) for one in members]


def check_report(_store: StateStore, call: Call[Report]) -> None:
    call.require("node", WRITE, call.request.node)


def install(server: ServerContext) -> Collector:
    collector = Collector(server)
    server.add_endpoint(CALLERS_REPORT, collector.receive, rule=Rule(check=check_report), any_server=True)
    server.add_endpoint(CALLERS_CHANGES, collector.read_changes, rule=SERVERS_ONLY, any_server=True)
    return collector
