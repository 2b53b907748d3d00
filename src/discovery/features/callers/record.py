"""The *record* of a node: the lookups that its agent has counted, and the periods in which it counted. The module is pure.

An agent always reports its whole record. `merge` is idempotent and commutative, so a report that is lost, repeated or late cannot
erase a caller. `limit` gives every record a fixed maximum size, at the agent and again at the servers:

- A service that has had instances is *known*. Its surplus entries are folded into one entry with `ANY`, so the use remains.
- Other names compete only with each other. If one is dropped, the record has the time of its last use.

All times are whole seconds since 1970, by the clock of the servers.
"""

import hashlib
import zlib
from collections import Counter
from collections.abc import Callable, Container, Iterable
from functools import reduce
from itertools import chain
from operator import attrgetter
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

RETENTION_SECONDS: Final = 35 * 86_400
BUSY_SECONDS: Final = 60
IDLE_SECONDS: Final = 180
"""Time between the reports of an agent without lookups. Such a report may take `COPY_SECONDS` to reach the other servers."""
COPY_SECONDS: Final = 30
SILENT_SECONDS: Final = IDLE_SECONDS + COPY_SECONDS + 30
"""Age of a record at a server above which its agent has failed to report."""
CLOCK_TOLERANCE_SECONDS: Final = 10
"""Difference between two clocks that needs no correction."""
TAG: Final = "callers"
"""Gossip tag that an agent has while it counts lookups. Its value is the `digest` of the secret in the agent's reports.

A server has only the first two characters, because its other tags use most of the 512 bytes.
"""
ANY: Final = "*"
"""Tag, detail, address and accessor of the entry into which the surplus entries of a service are folded."""

MAX_KNOWN_SERVICES: Final = 2048
OWN_ENTRIES: Final = 2
"""Number of entries that each known service can always have, apart from its folded one."""
MAX_SHARED_ENTRIES: Final = 1024
"""Maximum number of further entries of all known services together."""
MAX_SERVICE_ENTRIES: Final = 256
MAX_OTHER_ENTRIES: Final = 256
"""Maximum number of entries of all names that are not known."""
MAX_PERIODS: Final = 256
MAX_TEXT_BYTES: Final = 128
_MAX_OTHER_NAME_ENTRIES: Final = 32
MAX_ENTRIES: Final = MAX_KNOWN_SERVICES * (OWN_ENTRIES + 1) + MAX_SHARED_ENTRIES + MAX_OTHER_ENTRIES
_MAX_BYTES: Final = MAX_ENTRIES * 9 * MAX_TEXT_BYTES
_REST_SECONDS: Final = 120
_REPEAT_SECONDS: Final = 10
_MAX_COUNT: Final = 1 << 53
_STALE_SECONDS: Final = 7 * 86_400
"""Time without use after which the entry of a name that is not known gives way to newer ones."""

Key = tuple[str, ...]
_get_key: Final = attrgetter("service", "datacenter", "peer", "via", "tag", "detail", "address", "accessor")
_get_target: Final = attrgetter("service", "datacenter", "peer")
_get_first: Final = attrgetter("first")
_get_last: Final = attrgetter("last")
_is_known: Final = attrgetter("is_known")


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Lookups of one service by one caller in one way. The first six fields are those of `model.lookups.Use`, after `shorten`."""

    service: str
    via: str
    tag: str = ""
    detail: str = ""
    datacenter: str = ""
    peer: str = ""
    address: str = ""
    """IP address of the caller. It is empty for a process on the agent's machine."""
    accessor: str = ""
    count: int = 0
    first: int = 0
    last: int = 0
    is_open: bool = False
    """Whether a watch or a stream was open at the `time` of the record."""
    is_known: bool = False
    """Whether the service has had instances."""

    @property
    def key(self) -> Key:
        """Identity within a record. A service has only one folded entry, whose `via` is that of the last use."""
        key: Key = _get_key(self)
        return (*key[:3], ANY, *key[4:]) if self.address == ANY else key

    @property
    def target(self) -> Key:
        return self.service, self.datacenter, self.peer


class Period(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True):
    """Time in which an agent has counted all its lookups."""

    start: int
    end: int
    is_stopped: bool = False
    """Whether the agent stopped in order at `end`. Otherwise it still runs, or it has crashed and lost what it counted later."""


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    node: str = ""
    time: int = 0
    """Time of the last report."""
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=MAX_ENTRIES)] = ()
    periods: Annotated[tuple[Period, ...], msgspec.Meta(max_length=MAX_PERIODS)] = ()
    """The latest periods, oldest first. They do not overlap."""
    first: int = 0
    """Time since which the agent is known to run, even without counting. `periods` may begin later."""
    dropped: int = 0
    """Last use among the dropped entries, or 0. A name that was not known may still be that of a registered service."""
    kept_since: int = 0
    """Time at which a server first stored a report of the node, or 0."""
    run_tag: str = ""
    """Full value of `TAG` in the run that has reported the last period. It is empty in records that 0.5.0 has stored."""
    unverified_until: int = 0
    """Time until which the agent may have run between its periods. After it, the servers would have noticed that."""


_decoder: Final = msgspec.msgpack.Decoder(Record)
DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeError, RecursionError, zlib.error)


def encode(record: Record) -> bytes:
    """Return a record as compressed MessagePack, with a checksum."""
    return zlib.compress(msgspec.msgpack.encode(record), 1)


def decode(data: bytes) -> Record:
    """Return an encoded record. Raises one of `DECODE_ERRORS`, also for a record that is larger than `limit` makes it."""
    stream = zlib.decompressobj()
    plain = stream.decompress(data, _MAX_BYTES)
    if not stream.eof:
        raise zlib.error("the record is incomplete or too large")
    return _decoder.decode(plain)


def digest(text: str) -> str:
    """Return 96 bits of the SHA-256 of a text, in hexadecimal."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:24]


def shorten(text: str) -> str:
    """Return a text as entries have it: printable, and with a digest instead of its end if it exceeds `MAX_TEXT_BYTES`."""
    printable = text if text.isprintable() else text.encode("unicode_escape").decode()
    data = printable.encode()
    return printable if len(data) <= MAX_TEXT_BYTES else f"{data[: MAX_TEXT_BYTES - 27].decode(errors='ignore')}...{digest(text)}"


def clean(entry: Entry) -> Entry:
    """Return an entry whose texts have passed `shorten`."""
    texts = msgspec.structs.astuple(entry)[:8]
    joined = "".join(texts)
    if joined.isascii() and joined.isprintable() and len(joined) <= MAX_TEXT_BYTES:
        return entry
    return replace(entry, **dict(zip(entry.__struct_fields__, map(shorten, texts), strict=False)))


def merge(one: Record, other: Record) -> Record:
    """Return a record with the uses of two versions of a node's record. The newer version says which of them are open."""
    time = max(one.time, other.time)
    entries = (
        replace(entry, is_open=False) if entry.is_open and record.time < time else entry
        for record in (one, other)
        for entry in record.entries
    )
    return Record(
        node=max((one.time, one.node), (other.time, other.node))[1],
        time=time,
        entries=_combine(entries, max),
        periods=_join(one.periods + other.periods),
        first=find_earlier(one.first, other.first),
        dropped=max(one.dropped, other.dropped),
        kept_since=find_earlier(one.kept_since, other.kept_since),
        run_tag=max((each.periods[-1].end if each.periods else 0, each.run_tag) for each in (one, other))[1],
        unverified_until=max(one.unverified_until, other.unverified_until),
    )


def find_earlier(one: int, other: int) -> int:
    """Return the earlier of two times, of which 0 stands for none."""
    return min(one or other, other or one)


def add(record: Record, entries: Iterable[Entry], period: Period) -> Record:
    """Return a record at the end of `period`, with uses that `record` has not counted yet. Only these can be open."""
    closed = (replace(entry, is_open=False) if entry.is_open else entry for entry in record.entries)
    return replace(
        record,
        time=period.end,
        entries=_combine(chain(closed, entries), int.__add__),
        periods=_join((*record.periods, period)),
        first=record.first or period.start,
    )


def has_news(old: Record, new: Record) -> bool:
    """Return whether an entry is new, has opened, has closed or is used again after a rest, or whether drops have begun."""
    before = {entry.key: entry for entry in old.entries}
    return (
        any(
            (known := before.get(entry.key)) is None
            or known.is_open != entry.is_open
            or (not entry.is_open and entry.last > known.last + _REST_SECONDS)
            for entry in new.entries
        )
        or new.dropped - old.dropped > _REST_SECONDS
    )


def mark_known(record: Record, names: Container[str]) -> Record:
    """Return a record in which the services of the own datacenter with these names are known."""
    entries = (
        replace(entry, is_known=True) if entry.service in names and not (entry.datacenter or entry.peer) else entry
        for entry in record.entries
    )
    return replace(record, entries=tuple(entries))


def move_times(record: Record, move: Callable[[int], int]) -> Record:
    """Return a record in which `move` has replaced each time. It must keep their order, and 0."""
    return replace(
        record,
        time=move(record.time),
        entries=tuple(replace(entry, first=move(entry.first), last=move(entry.last)) for entry in record.entries),
        periods=_join(Period(move(each.start), move(each.end), each.is_stopped) for each in record.periods),
        first=move(record.first),
        dropped=move(record.dropped),
        kept_since=move(record.kept_since),
        unverified_until=move(record.unverified_until),
    )


def admit(record: Record, now: int) -> Record:
    """Return a record from a file or another agent without long texts, impossible counts, and times after `now`."""
    entries = (
        clean(entry if 0 <= entry.count <= _MAX_COUNT else replace(entry, count=min(max(entry.count, 0), _MAX_COUNT)))
        for entry in record.entries
    )
    latest = now + CLOCK_TOLERANCE_SECONDS
    return move_times(replace(record, entries=_combine(entries, max)), lambda time: min(max(time, 0), latest))


def limit(record: Record, now: int, max_shared: int = MAX_SHARED_ENTRIES, count: Callable[[int, int], int] = max) -> Record:
    """Return a record within the limits, and without what is older than `RETENTION_SECONDS`.

    `count` combines the counts of folded entries. Only the agent may add them: a server sees the same entries in each report.
    """
    oldest = now - RETENTION_SECONDS
    stale = now - _STALE_SECONDS
    services: dict[Key, list[Entry]] = {}
    # Earlier callers keep their entries, so that a flood of tags or addresses cannot replace them. A folded entry comes last.
    recent = sorted([entry for entry in record.entries if entry.last >= oldest], key=_get_first)
    for entry in [each for each in recent if each.address != ANY] + [each for each in recent if each.address == ANY]:
        services.setdefault(_get_target(entry), []).append(entry)
    known: list[list[Entry]] = []
    others: list[Entry] = []
    for entries in services.values():
        if all(map(_is_known, entries)):
            known.append(entries)
        elif any(map(_is_known, entries)):
            known.append([entry if entry.is_known else replace(entry, is_known=True) for entry in entries])
        else:
            others += _fold(entries, _MAX_OTHER_NAME_ENTRIES, count)
    # An invented name is seldom repeated later, and a forgotten caller repeats its name.
    others.sort(key=lambda entry: (entry.last < stale, entry.last - entry.first < _REPEAT_SECONDS, -entry.last, entry.key))
    if len(known) > MAX_KNOWN_SERVICES:
        known.sort(key=lambda entries: (-max(map(_get_last, entries)), _get_target(entries[0])))
    dropped = chain.from_iterable(known[MAX_KNOWN_SERVICES:])
    known = known[:MAX_KNOWN_SERVICES]
    wanted = sorted(
        (entry.first, entry.target)
        for entries in known
        if len(entries) > OWN_ENTRIES
        for entry in entries[OWN_ENTRIES:MAX_SERVICE_ENTRIES]
        if entry.address != ANY
    )
    shares = Counter(target for _, target in wanted[:max_shared])
    folded = [_fold(each, OWN_ENTRIES + shares[each[0].target], count) if len(each) > OWN_ENTRIES else each for each in known]
    return replace(
        record,
        entries=_combine(chain(others[:MAX_OTHER_ENTRIES], *folded), max),
        periods=tuple(period for period in record.periods if period.end >= oldest)[-MAX_PERIODS:],
        dropped=max([record.dropped, *(entry.last for entry in chain(dropped, others[MAX_OTHER_ENTRIES:]))]),
    )


def _fold(entries: list[Entry], keep: int, count: Callable[[int, int], int]) -> list[Entry]:
    """Return the first `keep` entries of one service, and one entry for all the others."""
    if len(entries) <= keep:
        return entries
    exact = [entry for entry in entries if entry.address != ANY]
    surplus = [entry for entry in entries if entry.address == ANY] + exact[keep:]
    last, via = max((entry.last, entry.via) for entry in surplus)
    folded = replace(
        surplus[0],
        via=via,
        tag=ANY,
        detail=ANY,
        address=ANY,
        accessor=ANY,
        count=min(reduce(count, [entry.count for entry in surplus]), _MAX_COUNT),
        first=min(entry.first for entry in surplus),
        last=last,
        is_open=any(entry.is_open for entry in surplus),
    )
    return [*exact[:keep], folded]


def _combine(entries: Iterable[Entry], count: Callable[[int, int], int]) -> tuple[Entry, ...]:
    """Return one entry for each key, sorted by it. `count` combines two counts."""
    found: dict[Key, Entry] = {}
    for entry in entries:
        key = entry.key if entry.address == ANY else _get_key(entry)
        other = found.setdefault(key, entry)
        if other is not entry:
            found[key] = replace(
                entry,
                via=max((entry.last, entry.via), (other.last, other.via))[1],
                count=min(count(entry.count, other.count), _MAX_COUNT),
                first=min(entry.first, other.first),
                last=max(entry.last, other.last),
                is_open=entry.is_open or other.is_open,
                is_known=entry.is_known or other.is_known,
            )
    return tuple(map(found.__getitem__, sorted(found)))


def _join(periods: Iterable[Period]) -> tuple[Period, ...]:
    joined: list[Period] = []
    for period in sorted(period for period in periods if period.start <= period.end):
        if joined and period.start <= joined[-1].end:
            end, is_stopped = max((period.end, period.is_stopped), (joined[-1].end, joined[-1].is_stopped))
            joined[-1] = Period(joined[-1].start, end, is_stopped)
        else:
            joined.append(period)
    return tuple(joined)
