"""Copy of another server's history for a server that has none, so that the history outlives the servers that recorded it.

The *donor* is the server whose file is copied. The copy is the first step of the recorder, and runs while the server works:

1. The new server asks the other servers what they can offer, and picks the best one as its donor.
2. It reads all rows, oldest first. Meanwhile the donor keeps recording, and the other servers answer the history's queries.
3. The last page comes with the donor's positions and executed erasures as of that page.
4. The recorder resumes from these positions as after a restart, so it neither repeats nor skips a change.

Erased values stay erased. A donor sends no rows until it has executed its erasures, and an erasure during the copy changes the
id of its file, which restarts the copy. The recorder executes any later erasure before it shows a value.

A file has no position until its copy is complete, so an interrupted copy starts over. Recording at once and merging the older
rows in later would not work, because two servers give the same change different times, and a restore reuses indexes.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError
from discovery.config.options import History
from discovery.features.history import records as r
from discovery.features.history.store import HistoryStore, HistoryUnavailable
from discovery.model.server_members import ServerMember
from discovery.server.context import ServerContext
from discovery.tasks import runtime
from discovery.telemetry import fields

from .erasure import overwrite_removed
from .followers import read_clock
from .limits import check_free_space
from .outages import list_other_servers
from .writer import Writer

_log = logging.getLogger(__name__)

_CALL_SECONDS: Final = 10.0
_PAUSE_SECONDS: Final = 0.05
"""Pause between pages, so that the donor has time for its own work."""
_ATTEMPTS: Final = 10
"""Number of attempts, which take about two minutes. After that, recording new changes matters more than the old ones."""
_CATCH_UP_SECONDS: Final = 30.0
"""Maximum wait for the donor's positions to reach this server's change feed. An idle recorder stores them only now and then."""


class Copier:
    """Copier of a history into `store`, for the server that has just started."""

    def __init__(self, server: ServerContext, store: HistoryStore, options: History) -> None:
        self._server = server
        self._store = store
        self._options = options
        self._started = read_clock()

    async def run(self, announce: Callable[[], Awaitable[object]]) -> None:
        """Replace the file's rows with those of a donor, or with none if there is no donor. Raises `sqlite3.Error` and `OSError`.

        `announce` tells the leader that this file may contain values, so that an erasure waits for this server.
        """
        backoff = Backoff(first_seconds=1.0, max_seconds=20.0)
        failed: list[str] = []
        try:
            for _ in range(_ATTEMPTS):
                await self._store.run(self._discard)
                while not await self._server.dispatcher.confirm_consistency():  # noqa: ASYNC110
                    await asyncio.sleep(_PAUSE_SECONDS)
                try:
                    if donor := await self._find_donor(failed):
                        failed.append(donor.name)
                        self._store.is_copying = True
                        await announce()
                        await self._copy(donor)
                except DiscoveryError as error:
                    _log.info("history cannot be copied yet, will retry", extra=fields(error=error))
                    await asyncio.sleep(backoff.advance())
                else:
                    return
            await self._store.run(self._discard)
            _log.warning(
                "history could not be copied from another server, and starts empty; to try again, stop this server and move its "
                "history.db* files elsewhere"
            )
        finally:
            self._store.is_copying = False

    async def _find_donor(self, failed: list[str]) -> ServerMember | None:
        """Return the best server with a history from before this server's start, or None. `failed` names the earlier donors.

        Raises `DiscoveryError` if there is none, but a server that did not respond may have such a history.
        """
        request = r.CopyRequest(prefixes=self._options.kv_prefixes)
        errors: list[DiscoveryError] = []
        offers: list[tuple[tuple[int, ...], ServerMember]] = []

        async def ask(other: ServerMember) -> None:
            try:
                offer = await self._call(other, request)
            except DiscoveryError as error:
                errors.append(error)
                return
            if 0 < offer.start < self._started:
                offers.append(((failed.count(other.name), offer.is_stopped, -offer.prefix_count, offer.start), other))

        await asyncio.gather(*map(ask, list_other_servers(self._server)))
        if errors and not offers:
            raise errors[0]
        return min(offers, key=lambda offer: offer[0])[1] if offers else None

    async def _copy(self, donor: ServerMember) -> None:
        _log.info("history is being copied", extra=fields(server=donor.name))
        writer = await self._store.run(partial(Writer, options=self._options))
        request = r.CopyRequest(prefixes=self._options.kv_prefixes, after=dict.fromkeys(r.TABLES, 0))
        file_id = ""
        deadline = 0.0
        while True:
            page = await self._call(donor, request)
            if not page.file_id or file_id not in ("", page.file_id):
                raise HistoryUnavailable(f"the history of {donor.name} was erased or replaced during the copy")
            file_id = page.file_id
            await self._store.run(partial(self._add_page, writer, page))
            request = replace(request, after=page.after)
            if page.end:
                deadline = deadline or runtime.monotonic() + _CATCH_UP_SECONDS
                if await self._can_resume(page.end) or runtime.monotonic() >= deadline:
                    await self._store.run(partial(_finish, writer, page.end))
                    _log.info("history has been copied", extra=fields(server=donor.name))
                    return
            await asyncio.sleep(1.0 if page.end else _PAUSE_SECONDS)

    async def _can_resume(self, end: r.CopyEnd) -> bool:
        return await self._server.reader.read(lambda store: store.feed.has_transitions_after(end.index))

    async def _call(self, other: ServerMember, request: r.CopyRequest) -> r.CopyPage:
        try:
            async with asyncio.timeout(_CALL_SECONDS):
                return await self._server.leader_link.call(other.rpc_address, r.HISTORY_COPY, request)
        except TimeoutError:
            raise HistoryUnavailable(f"{other.name} did not respond within {_CALL_SECONDS:g} s") from None

    def _add_page(self, writer: Writer, page: r.CopyPage, _connection: sqlite3.Connection) -> None:
        if self._store.path is not None:
            check_free_space(self._store.path.parent)
        writer.add_copied([*page.checks, *page.catalog, *page.kv, *page.objects])

    def _discard(self, connection: sqlite3.Connection) -> None:
        """Remove what an interrupted copy has left. It may include values that have been erased since."""
        writer = Writer(connection, self._options)
        writer.discard_copied()
        overwrite_removed(self._store, connection)
        writer.limits.shrink_file()


def _finish(writer: Writer, end: r.CopyEnd, _connection: sqlite3.Connection) -> None:
    writer.finish_copy(end)
