"""Cache of the JSON of long lists that clients watch, for the requests that the response cache cannot serve.

A client agent cannot use the response cache, which needs either the leader's lease or the time since the last contact with the
leader. So each request runs its handler. That is cheap, but encoding a long list is not.

This module stores the latest body of each query together with its rows. If the next result has the same index and equal rows, the
body is sent again. After a change, only the rows that are new objects are encoded. The cache key only finds a candidate: the
comparison of the rows decides whether its body is used.

The result of applying a `?filter` to the rows is cached in the same way.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final

from discovery.base.bounded_map import BoundedMap
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.delegate import ROW_BYTES
from discovery.model.selection.instances import Selection
from discovery.tasks import Pauses

from .long_json import is_long
from .reply import GZIP_ENCODING, Reply, gzip, to_json

MIN_ROWS: Final = 32
MAX_ROWS: Final = 20_000
"""Maximum number of rows in a cached list. More would take too long to compare or to free without a pause."""
MAX_BYTES: Final = 16 << 20
"""Maximum total size of the cached bodies.

With their rows and the JSON of each row, they need about four times as much memory.
"""
MAX_LISTS: Final = 256
UNUSED_SECONDS: Final = 120.0
_MIN_THREAD_BYTES: Final = 64 * 1024


class _EncodedList:
    """Cached JSON of one list.

    `encoded_rows` has each row's JSON by `id(row)`. `rows` keeps the rows alive, so the IDs stay valid.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.timer: asyncio.TimerHandle | None = None
        self.index = 0
        self.rows: list[Any] = []
        self.encoded_rows: dict[int, bytes] = {}
        self.body = self.compressed = b""
        self.candidates: tuple[object, list[Any]] = (None, [])
        """Version and unfiltered rows from which `selection`, the cached result of a filter, was computed."""
        self.selection = Selection([])

    async def update(self, rows: list[Any], index: int) -> bool:
        """Set `body` to the JSON of `rows`, reusing rows that are already encoded.

        Return False if it would exceed `MAX_BYTES`, or if a row is too long to be encoded at once.
        """
        # Without the index, a value that has changed from 1 to true would count as equal.
        if index == self.index and rows == self.rows:
            return True
        known = self.encoded_rows
        pauses = Pauses()
        size = 0
        pieces = list(map(known.get, map(id, rows), [b""] * len(rows)))
        for position, piece in enumerate(pieces):
            size += len(piece)
            if not piece:
                if type(rows[position]) is CheckServiceNode and is_long(rows[position]):
                    return False
                pieces[position] = to_json(rows[position])
                size += len(pieces[position])
                await pauses.pause_if_due()
            if size > MAX_BYTES:
                return False
        self.encoded_rows = dict(zip(map(id, rows), pieces, strict=True))
        self.index = index
        self.rows = list(rows)
        pieces[0] = b"[" + pieces[0]
        pieces[-1] += b"]"
        self.body = b",".join(pieces)
        self.compressed = b""
        return True

    def cancel_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()

    async def compress(self) -> bytes:
        if not self.compressed:
            body = self.body
            self.compressed = gzip(body) if len(body) < _MIN_THREAD_BYTES else await asyncio.to_thread(gzip, body)
        return self.compressed


class WatchedLists:
    """Cache with the latest encoded list of each query. The least recently used lists are evicted first."""

    def __init__(self) -> None:
        self._lists: BoundedMap[Hashable, _EncodedList] = BoundedMap(MAX_LISTS, MAX_BYTES)

    async def set_body(self, reply: Reply, key: Hashable, rows: list[Any], *, compress: bool) -> bool:
        """Set the body of `reply` to the JSON of the immutable `rows`, reusing the JSON that is cached under `key`.

        Return False, and leave `reply` unchanged, if the list is too short or too large for this cache.
        """
        if not MIN_ROWS < len(rows) <= MAX_ROWS:
            return False
        encoded = self._use(key)
        async with encoded.lock:
            if not await encoded.update(rows, reply.index):
                return False
            self._count(key, encoded)
            # Parts are sent without a copy.
            reply.parts = (await encoded.compress() if compress else encoded.body,)
        reply.compressible = False
        if compress:
            reply.headers += GZIP_ENCODING
        return True

    async def select_once(
        self, key: Hashable, rows: list[Any], version: object, select: Callable[[], Awaitable[Selection]]
    ) -> Selection:
        """Return the result of `select`, which filters `rows`.

        Reuse the previous result if `key`, `version` and the immutable `rows` are unchanged. So `select` must depend only on
        these, and the caller must not modify the result.
        """
        if not MIN_ROWS < len(rows) <= MAX_ROWS:
            return await select()
        encoded = self._use(key)
        async with encoded.lock:
            if encoded.candidates != (version, rows):
                encoded.selection = await select()
                encoded.candidates = (version, list(rows))
                self._count(key, encoded)
            return encoded.selection

    def close(self) -> None:
        for encoded in self._lists.values():
            encoded.cancel_timer()
        self._lists.clear()

    def _use(self, key: Hashable) -> _EncodedList:
        encoded = self._lists.get(key) or _EncodedList()
        encoded.cancel_timer()
        encoded.timer = asyncio.get_running_loop().call_later(UNUSED_SECONDS, self._lists.pop, key)
        self._store(key, encoded)
        return encoded

    def _count(self, key: Hashable, encoded: _EncodedList) -> None:
        if self._lists.get(key) is encoded:
            self._store(key, encoded)

    def _store(self, key: Hashable, encoded: _EncodedList) -> None:
        for evicted in self._lists.put(key, encoded, max(len(encoded.body), len(encoded.candidates[1]) * ROW_BYTES)):
            evicted.cancel_timer()
