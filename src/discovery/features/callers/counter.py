"""Counting of lookups in an agent's memory.

A lookup only increments a number in a dictionary. `Counter.collect` later adds these numbers to the record, with the time.

That time is the servers': the agent's own clock may be wrong, or may jump. So the counter follows the monotonic clock, and
`correct` moves all times since the last reply of a server when the next reply shows a difference.
"""

import asyncio
from collections.abc import Callable, Collection, Container, Iterable
from functools import lru_cache, partial
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import parse_ip
from discovery.model.lookups import Use
from discovery.tasks import runtime

from . import record as r

_MAX_PENDING_BYTES: Final = 256 << 10
_LOOKUP_BYTES: Final = 512
"""Estimated memory for one kind of pending lookup, without its texts."""

_Lookup = tuple[Use, str, str, bool]


class Counter:
    """Implementation of `model.lookups.LookupCounter`, which continues `record`.

    The times in it are right up to `confirmed`. `own_addresses` are those of this machine.
    """

    def __init__(self, record: r.Record, confirmed: int, own_addresses: Container[str]) -> None:
        self.record = record
        self.confirmed = confirmed
        self.registered: Collection[str] = ()
        """Services of this datacenter that are known even if a lookup has not found them."""
        self.has_pending = asyncio.Event()
        self._name_client = lru_cache(256)(partial(_name_client, own_addresses))
        self._pending: dict[_Lookup, int] = {}
        self._pending_bytes = 0
        self._open: dict[object, _Lookup] = {}
        self._loaded = record
        self._start = max(int(runtime.time()), record.time + 1)
        self._offset = self._start - runtime.monotonic()

    def count(self, use: Use, address: str, accessor: str, found: bool) -> None:
        lookup = use, address, accessor, found
        try:
            self._pending[lookup] += 1
        except KeyError:
            self._add_pending(lookup, 1)

    def hold(self, use: Use, address: str, accessor: str, found: bool) -> Callable[[], None]:
        self.count(use, address, accessor, found)
        handle = object()
        self._open[handle] = use, address, accessor, found
        return partial(self._release, handle)

    def _release(self, handle: object) -> None:
        if (lookup := self._open.pop(handle, None)) is not None and lookup not in self._pending:
            self._add_pending(lookup, 0)

    def _add_pending(self, lookup: _Lookup, count: int) -> None:
        if self._pending_bytes > _MAX_PENDING_BYTES:
            # There may be many more open lookups than pending ones. The next `collect` opens their entries again.
            self._update(())
        self._pending[lookup] = count
        self._pending_bytes += _LOOKUP_BYTES + sum(map(len, lookup[0]))
        self.has_pending.set()

    def collect(self, *, is_stopped: bool = False) -> r.Record:
        """Bring `record` up to date, and return it."""
        return self._update(dict.fromkeys(self._open.values()), is_stopped=is_stopped)

    def _update(self, held: Iterable[_Lookup], *, is_stopped: bool = False) -> r.Record:
        now = max(self._start, int(runtime.monotonic() + self._offset))
        pending = self._pending
        self._pending = {}
        self._pending_bytes = 0
        self.has_pending.clear()
        uses = [self._create_entry(lookup, count, now, is_open=False) for lookup, count in pending.items()]
        uses += [self._create_entry(lookup, 0, now, is_open=not is_stopped) for lookup in held]
        record = r.add(self.record, uses, r.Period(self._start, now, is_stopped))
        record = r.mark_known(record, self.registered) if self.registered else record
        # A clock that is ahead must not make entries expire.
        self.record = r.limit(record, self.confirmed, count=int.__add__)
        return self.record

    def _create_entry(self, lookup: _Lookup, count: int, now: int, *, is_open: bool) -> r.Entry:
        use, address, accessor, found = lookup
        return r.clean(r.Entry(*use, self._name_client(address), accessor, count, now, now, is_open, found))

    def correct(self, time: float) -> None:
        """Set the clock to the current time of a server."""
        offset = time - runtime.monotonic()
        now = int(time)
        difference = round(offset - self._offset)
        confirmed = self.confirmed

        def move(old: int) -> int:
            return min(now, old if old <= confirmed else max(confirmed + 1, old + difference))

        # Smaller differences come from the delay of replies.
        if abs(difference) > r.CLOCK_TOLERANCE_SECONDS // 2:
            self.record = r.move_times(self.record, move)
            self._start = move(self._start)
            self._offset = offset
        self.confirmed = min(now, self.record.time)

    def resume(self, copy: r.Record) -> None:
        """Continue from the servers' copy, which has more after a lost disk. Call it before the first report of this run."""
        since_start = {entry.key: entry.count for entry in self.record.entries}
        for entry in self._loaded.entries:
            since_start[entry.key] = max(0, since_start.get(entry.key, 0) - entry.count)
        entries = tuple(replace(each, count=each.count + since_start.get(each.key, 0), is_open=False) for each in copy.entries)
        self.record = r.limit(r.merge(self.record, replace(copy, entries=entries)), self.confirmed)
        self._loaded = r.Record()


def _name_client(own_addresses: Container[str], address: str) -> str:
    """Return an IP address in its usual spelling, or an empty text for a client on this machine."""
    try:
        parsed = parse_ip(address)
    except ValueError:
        # A client on a Unix socket.
        return ""
    return "" if parsed.is_loopback or str(parsed) in own_addresses else str(parsed)
