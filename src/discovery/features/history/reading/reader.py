"""Paginated reads of this agent's history.

A token may have access to only a few rows out of millions, so filling a page could take very long. The search therefore stops
when it reaches a row, size or time limit, and the reply includes a *cursor* from which the next request resumes. As a result, a
page can be empty even though more rows follow.
"""

import asyncio
import base64
import hashlib
import sqlite3
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec
from cryptography.fernet import Fernet, InvalidToken
from msgspec.structs import replace

from discovery.acl.identity import Identity
from discovery.base.errors import InvalidRequest
from discovery.config.options import Options
from discovery.features.history.recording.limits import read_displaced_bytes
from discovery.features.history.recording.writer import find_recorded_index, has_started
from discovery.features.history.records import CATALOG, CHECKS, KV, SECOND, TABLES, CopyPage, CopyRequest
from discovery.features.history.schema import GAPS, HEALTH, MAX_ROWS, HistoryReply, HistoryRequest
from discovery.features.history.store import CorruptVersion, HistoryStore, HistoryUnavailable
from discovery.features.history.tables import find_corrupt_versions
from discovery.tasks import in_batches, runtime

from . import copy_pages, health
from .access import Visibility, sees_authors
from .selection import Selection, find_start

MAX_PAGE_BYTES: Final = 2 << 20
"""Page size limit. A page ends once the stored size of its rows reaches this value."""
MAX_PAGE_SECONDS: Final = 1.0
"""Time limit for finding one page of visible rows. The next page resumes the search."""
_ERASURE_SECONDS: Final = 3.0
"""Maximum time that a read of key values waits for the recorder to execute all erasures."""


class Cursors:
    """Encoder and decoder for one table's cursors. A cursor consists of an encrypted row id, a dot, and the agent's name.

    The id is encrypted because it would reveal how many rows are hidden from the client. The encryption key is derived from
    `secret`, so changing the secret invalidates all cursors. The agent's name is in plain text, so that a server can forward the
    request to that agent.
    """

    def __init__(self, secret: str, table: str, agent: str) -> None:
        self._cipher = Fernet(base64.urlsafe_b64encode(hashlib.sha256(f"{secret} {table}".encode()).digest()))
        self._agent = agent

    def encode(self, row_id: int) -> str:
        return f"{self._cipher.encrypt(row_id.to_bytes(8)).decode()}.{self._agent}"

    def decode(self, cursor: str) -> int | None:
        """Return the id of the last row examined, or None if the cursor was not issued for this table with this secret."""
        try:
            return int.from_bytes(self._cipher.decrypt(cursor.partition(".")[0].encode()))
        except InvalidToken:
            return None


class _Found(NamedTuple):
    """Result of a search: the row ids for one page, and the ids that later pages still have to examine."""

    ids: list[int]
    remaining: range


class HistoryReader:
    """Reader that serves client queries from `store`. `options` are the options that the agent started with."""

    def __init__(self, store: HistoryStore, options: Options) -> None:
        self._store = store
        self._node = options.node_name
        self._kv_prefixes = options.history.kv_prefixes
        self._max_bytes = options.history.max_bytes
        self._needs_list = options.acl.enable_key_list_policy
        self._lock = asyncio.Lock()

    async def read(self, request: HistoryRequest, identity: Identity) -> HistoryReply:
        """Return the rows that `identity` may read.

        Raises `InvalidRequest`, `PermissionDenied`, `HistoryUnavailable` and `CorruptVersion`.
        """
        if request.table not in (*TABLES, GAPS, HEALTH) or not 0 < request.limit <= MAX_ROWS:
            raise InvalidRequest(f"Invalid request: expected a table of the history, and a limit from 1 to {MAX_ROWS}")
        visibility = Visibility(identity, request, self._kv_prefixes, needs_list=self._needs_list)
        if request.table == HEALTH:
            return await self._read_health(request, visibility)
        if request.table == KV and not request.omits_values:
            await self._wait_for_erasures()
        if request.with_node_checks and not visibility.sees_service(request.service):
            request = replace(request, with_node_checks=False)
        selection = Selection(request, self._store.open_gap)
        # Read the index before the rows, so that the rows are at least as recent as the index.
        recorded_index = await self._run(partial(find_recorded_index, key=request.key)) if request.key else None
        ids, start = await self._run(lambda connection: (selection.find_ids(connection), find_start(connection, request.table)))
        cursors = Cursors(await self._find_cursor_secret(request), request.table, self._node)
        position = cursors.decode(request.cursor)
        is_foreign = bool(request.cursor) and position is None
        if is_foreign and not request.is_ascending:
            raise InvalidRequest("Invalid cursor: it belongs to a different endpoint or history. Start over without it.")
        ids = _list_after(ids, position, is_ascending=request.is_ascending)
        found = await self._search(selection, visibility, ids, request.limit) if visibility.sees_selection() else None
        page, remaining = found or _Found([], ids[:0])
        if request.table == KV and (corrupt := await self._run(partial(find_corrupt_versions, ids=page, key=request.key))):
            # End the page before the first corrupt row, so that a rollback to a newer version is still possible.
            first = next(each for each in page if each in corrupt)
            if first == page[0]:
                raise CorruptVersion(corrupt[first], self._node)
            page = page[: page.index(first)]
            remaining = ids[ids.index(first) :]
        if ids:
            position = remaining[0] - ids.step if remaining else ids[-1]
        return HistoryReply(
            node=self._node,
            rows=await self._run(partial(selection.encode, ids=page, with_authors=sees_authors(identity))),
            cursor=cursors.encode(position or 0),
            more=bool(remaining),
            reset=is_foreign,
            start=start,
            recorded=request.key.startswith(self._kv_prefixes) if request.key else None,
            stopped_seconds=self._measure_stopped_seconds(),
            recorded_index=recorded_index,
        )

    @property
    def is_copying(self) -> bool:
        return self._store.is_copying

    async def read_copy(self, request: CopyRequest) -> CopyPage:
        """Return a page for a new server that copies this history, or an empty one. Raises `HistoryUnavailable`."""
        if self.is_copying or not await self._run(has_started):
            return CopyPage()
        if request.prefixes and request.after:
            await self._wait_for_erasures()
        page = await self._run(partial(copy_pages.read_page, self._store, request))
        return replace(page, prefix_count=sum(prefix.startswith(self._kv_prefixes) for prefix in request.prefixes))

    async def _wait_for_erasures(self) -> None:
        try:
            async with asyncio.timeout(_ERASURE_SECONDS):
                await self._store.may_show_keys.wait()
        except TimeoutError:
            # The cause may be that the file cannot be opened. If so, this raises that more specific error.
            await self._run(lambda _connection: None)
            raise HistoryUnavailable(
                "this agent cannot return recorded values until it has fetched and applied the leader's erasures; "
                "try again, or see its log"
            ) from None

    async def _find_cursor_secret(self, request: HistoryRequest) -> str:
        """Return the secret for a request's cursors, which is normally the file's id.

        A client that reads oldest first maintains its own copy of the rows. It cannot tell when the size limits remove rows of a
        busy writer, so its copy would grow without bound. To prevent that, its secret changes each time another `max_bytes` of
        such rows has been removed. The client then receives `Reset` and starts a new copy.
        """
        displaced = await self._run(partial(read_displaced_bytes, table=request.table)) if request.is_ascending else 0
        generation = displaced // self._max_bytes
        return f"{self._store.id}{generation or ''}"

    async def _read_health(self, request: HistoryRequest, visibility: Visibility) -> HistoryReply:
        periods = await self._run(partial(health.find_periods, request=request)) if visibility.sees_selection() else []
        return HistoryReply(
            node=self._node,
            rows=msgspec.json.encode(await health.select_visible(periods, visibility)),
            start=await self._run(lambda connection: max(find_start(connection, table) for table in (CHECKS, CATALOG))),
            stopped_seconds=self._measure_stopped_seconds(),
        )

    def _measure_stopped_seconds(self) -> int | None:
        gap = self._store.open_gap
        return None if gap is None else int(runtime.time() - gap.start_time / SECOND)

    async def _search(self, selection: Selection, visibility: Visibility, ids: range, limit: int) -> _Found:
        """Find the first `limit` visible rows among `ids`.

        The search looks ahead for one more visible row, so that the reply does not announce another page when only hidden rows
        remain.
        """
        deadline = runtime.monotonic() + MAX_PAGE_SECONDS
        page: list[int] = []
        size = 0
        while ids:
            rows, remaining = await self._run(partial(selection.scan, ids=ids))
            # Check permissions on the event loop, not in the thread, because authorizers record their decisions in report mode.
            visible = [row[:2] async for batch in in_batches(rows) for row in batch if visibility.sees_row(row[2:])]
            for row_id, row_bytes in visible:
                if len(page) == limit or size >= MAX_PAGE_BYTES:
                    return _Found(page, ids[ids.index(row_id) :])
                page.append(row_id)
                size += row_bytes
            ids = remaining
            if runtime.monotonic() >= deadline:
                break
        return _Found(page, ids)

    async def _run[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        # The store has only one connection. Queue up here, because readers that waited in threads would exhaust the agent's
        # thread pool.
        async with self._lock:
            return await self._store.read(function)


def _list_after(ids: range, position: int | None, *, is_ascending: bool) -> range:
    """Return the ids that come after the cursor's `position`, in page order."""
    if is_ascending:
        return range(max(ids.start, (position or 0) + 1), ids.stop)
    return range(ids.start, ids.stop if position is None else min(ids.stop, position))[::-1]
