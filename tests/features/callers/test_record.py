"""Limits and merging of records, for generated inputs, and the counter that fills a record."""

import random
from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.features.callers import record as r
from discovery.features.callers.counter import Counter
from discovery.model.lookups import Use
from discovery.tasks import runtime
from tests.framework.plugins.tiers import split_examples

DAY = 86400
NOW = 1_800_000_000
SMALL_LIMITS = {
    "MAX_KNOWN_SERVICES": 4,
    "MAX_SHARED_ENTRIES": 5,
    "MAX_SERVICE_ENTRIES": 5,
    "MAX_OTHER_ENTRIES": 3,
    "MAX_PERIODS": 2,
}


def generate(rng: random.Random) -> r.Record:
    def pick_times() -> list[int]:
        return sorted(NOW - rng.choice((0, 1, 20, 8 * DAY, 34 * DAY, 36 * DAY)) for _ in range(2))

    def create_entry() -> r.Entry:
        service, (first, last) = rng.choice("aaaabbbcdefgh"), pick_times()
        texts = (
            service,
            rng.choice(("dns", "http")),
            rng.choice("xyz"),
            "",
            rng.choice(("", "", "dc2")),
            "",
            rng.choice("123"),
            "",
        )
        return r.Entry(*texts, rng.randrange(9), first, last, rng.random() < 0.2, service < "e" and rng.random() < 0.5)

    entries = tuple(create_entry() for _ in range(rng.randrange(40)))
    periods = tuple(r.Period(start, end, rng.random() < 0.5) for start, end in (pick_times() for _ in range(rng.randrange(4))))
    record = r.admit(r.Record("n1", NOW - rng.randrange(2), entries, periods, pick_times()[0]), NOW)
    return r.limit(record, NOW - 2 * DAY, 3) if rng.random() < 0.5 else record


def test_merge_is_idempotent_commutative_and_associative_and_loses_no_use() -> None:
    for rng in map(random.Random, range(200)):
        one, two, three = (generate(rng) for _ in range(3))
        merged = r.merge(one, two)
        assert r.merge(one, one) == one
        assert r.merge(two, one) == merged == r.merge(merged, one)
        assert r.merge(merged, three) == r.merge(one, r.merge(two, three))
        found = {entry.key: entry for entry in merged.entries}
        for entry in one.entries:
            kept = found[entry.key]
            assert (kept.first <= entry.first, kept.last >= entry.last, kept.count >= entry.count) == (True, True, True)
        for period in one.periods:
            assert any(each.start <= period.start and period.end <= each.end for each in merged.periods)
        newest = [record for record in (one, two) if record.time == merged.time]
        assert {key for key in found if found[key].is_open} == {e.key for each in newest for e in each.entries if e.is_open}


def test_limit_keeps_each_use_or_states_the_drop(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in SMALL_LIMITS.items():
        monkeypatch.setattr(r, name, value)
    for rng in map(random.Random, range(300)):
        record = generate(rng)
        limited = r.limit(record, NOW, 5)
        assert r.limit(limited, NOW, 5) == limited
        known = [entry for entry in limited.entries if entry.is_known]
        services = len({entry.target for entry in known})
        assert services <= 4
        assert len(known) <= services * (r.OWN_ENTRIES + 1) + 5
        assert len(limited.entries) - len(known) <= 3
        assert len(limited.periods) <= 2
        for entry in record.entries:
            last = max((each.last for each in limited.entries if each.target == entry.target), default=0)
            assert entry.last <= max(last, limited.dropped) or entry.last < NOW - 35 * DAY


def test_repeated_report_does_not_raise_the_count_of_a_folded_entry() -> None:
    report = r.admit(r.Record("n1", NOW, tuple(r.Entry("web", "dns", str(n), count=1, last=NOW) for n in range(99))), NOW)
    stored = r.limit(report, NOW)
    assert r.limit(r.merge(stored, report), NOW) == stored


@split_examples(short=25, long=100)
@given(st.text(st.characters(), max_size=5), st.integers(1, 200), st.integers(-(2**63), 2**63 - 1))
def test_any_entry_is_admitted_with_short_texts_and_possible_numbers(text: str, repeat: int, number: int) -> None:
    long = text * repeat
    entry = r.Entry(long, long, long, long, long, long, long, long, number, number, number)
    record = r.admit(r.Record("n1", number, (entry,), (r.Period(number, number),), number, number, number), NOW)
    assert r.decode(r.encode(record)) == record == r.admit(record, NOW)
    (entry,) = record.entries
    assert all(each.isprintable() and len(each.encode()) <= r.MAX_TEXT_BYTES for each in entry.key)
    assert r.shorten(long + "a") != r.shorten(long + "b")
    assert 0 <= min(entry.count, entry.last) <= max(entry.last, record.time, record.periods[0].end) <= NOW + 10


def test_corrupt_or_oversized_record_is_refused() -> None:
    data = r.encode(r.Record("n1", NOW, (r.Entry("web", "dns"),)))
    many, long = r.Record(entries=(r.Entry("", ""),) * (r.MAX_ENTRIES + 1)), r.Record("n" * (9 << 20))
    flipped = (data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :] for at in range(len(data) - 6))
    for corrupt in (r.encode(many), r.encode(long), *(data[:size] for size in range(len(data))), *flipped):
        with pytest.raises(r.DECODE_ERRORS):
            r.decode(corrupt)


class Clocks:
    """The clocks of an agent whose calendar is ahead by `error` seconds."""

    now = NOW
    error = 0


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clocks]:
    clocks = Clocks()
    with monkeypatch.context() as patch:
        patch.setattr(runtime, "time", lambda: clocks.now + clocks.error)
        patch.setattr(runtime, "monotonic", lambda: clocks.now - NOW)
        yield clocks


def test_flood_keeps_the_entries_of_registered_services(clocks: Clocks) -> None:
    counter = Counter(r.Record("n1"), NOW, ())
    counter.registered = {"quiet"}
    for number in range(100):
        counter.count(Use("db", "dns"), f"10.0.0.{number}", "", True)
    counter.count(Use("retired", "dns"), "", "", False)
    counter.collect()
    clocks.now += 60
    counter.count(Use("retired", "dns"), "", "", False)
    before = counter.collect().entries
    clocks.now += 5 * DAY
    for number in range(3000):
        counter.count(Use(f"invented-{number}" * (1 + number % 20), "dns"), "", "", False)
        counter.count(Use(f"s{number % 30}", "dns", f"tag-{number}"), "", "", True)
        counter.count(Use("db", "dns"), f"10.1.{number // 250}.{number % 250}", "", True)
        if number == 2000:
            counter.count(Use("late", "http"), "", "", True)
            counter.count(Use("quiet", "dns", "no-match"), "", "", False)
    assert len(counter.record.entries) > len(before), "pending lookups must not grow without a limit"
    record = counter.collect()
    assert set(before) <= set(record.entries)
    assert [(each.service, each.tag) for each in record.entries if each.service in ("late", "quiet")] == [
        ("late", ""),
        ("quiet", "no-match"),
    ]
    assert sum(entry.count for entry in record.entries if entry.is_known) == 100 + 2 * 3000 + 2
    assert len(record.entries) <= 33 * (r.OWN_ENTRIES + 1) + r.MAX_SHARED_ENTRIES + r.MAX_OTHER_ENTRIES
    assert record.dropped == clocks.now


def test_open_lookup_is_in_use_until_its_last_holder_ends(clocks: Clocks) -> None:
    counter = Counter(r.Record("n1"), NOW, ())
    releases = [counter.hold(Use("web", "watch"), "", "", True) for _ in range(2)]
    states = []
    for release in (releases[0], releases[0], releases[1], releases[1]):
        clocks.now += DAY
        release()
        (entry,) = counter.collect().entries
        states.append((entry.count, entry.is_open, (entry.last - NOW) // DAY))
    assert states == [(2, True, 1), (2, True, 2), (2, False, 3), (2, False, 3)]


def test_clients_on_the_own_machine_have_no_address(clocks: Clocks) -> None:
    counter = Counter(r.Record("n1"), NOW, {"10.0.0.1"})
    for address in ("", "127.0.0.9", "::1", "::ffff:127.0.0.1", "10.0.0.1", "*", "10.0.0.2", "::ffff:10.0.0.2", "fe80::1%eth0"):
        counter.count(Use("web", "dns"), address, "", True)
    assert {entry.address: entry.count for entry in counter.collect().entries} == {"": 6, "10.0.0.2": 2, "fe80::1": 1}


@pytest.mark.parametrize("error", [-400 * DAY, -3600, 3600, 400 * DAY])
def test_wrong_clock_makes_no_use_look_old_and_no_period_look_covered(clocks: Clocks, error: int) -> None:
    earlier = r.Entry("db", "dns", count=1, first=NOW - DAY, last=NOW - DAY)
    saved = r.Record("n1", NOW - DAY, (earlier,), (r.Period(NOW - 2 * DAY, NOW - DAY),), NOW - 2 * DAY)
    clocks.error = error
    counter = Counter(saved, saved.time, ())
    clocks.now += 100
    counter.count(Use("web", "dns"), "", "", False)
    counter.collect()
    clocks.now += 100
    counter.correct(clocks.now)
    record = counter.collect()
    assert record.entries == (earlier, replace(earlier, service="web", first=NOW + 100, last=NOW + 100))
    assert list(map(msgspec.structs.astuple, record.periods)) == [(NOW - 2 * DAY, NOW - DAY, False), (NOW, NOW + 200, False)]


def test_flood_does_not_revisit_the_open_lookups(clocks: Clocks, monkeypatch: pytest.MonkeyPatch) -> None:
    counter, clean, cleaned = Counter(r.Record("n1"), NOW, ()), r.clean, []
    counter.hold(Use("web", "watch"), "", "", True)
    counter.collect()

    def note(entry: r.Entry) -> r.Entry:
        cleaned.append(entry.service)
        return clean(entry)

    monkeypatch.setattr(r, "clean", note)
    for number in range(2000):
        counter.count(Use(f"invented-{number}", "dns"), "", "", False)
    assert [entry.service for entry in counter.collect().entries if entry.is_open] == ["web"]
    assert cleaned.count("web") == 1
