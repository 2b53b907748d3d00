"""The log in memory: entries, base, and the indexes that track their processing."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.raft.errors import InvariantViolated
from discovery.raft.log import ENTRY_OVERHEAD, RaftLog, entry_size
from discovery.raft.membership import Membership
from discovery.raft.messages import Configuration, Entry, EntryKind, encode_configuration
from discovery.raft.restart import outline

from .rig import covers, log_of, members


def log(terms: list[int], base: tuple[int, int] = (0, 0), *, committed: int | None = None) -> RaftLog:
    return RaftLog(
        *base,
        log_of(terms, base[0] + 1),
        committed=base[0] if committed is None else committed,
        membership=Membership(0, Configuration()),
    )


def terms_of(subject: RaftLog) -> list[int]:
    return [subject.entry(index).term for index in range(subject.first_index, subject.last_index + 1)]


@covers(112)
@pytest.mark.parametrize(
    ("base", "terms", "first", "last", "last_term"),
    [((0, 0), [], 1, 0, 0), ((0, 0), [1, 2], 1, 2, 2), ((5, 3), [], 6, 5, 3), ((5, 3), [3, 4], 6, 7, 4)],
)
def test_first_and_last_index_of_a_log(base: tuple[int, int], terms: list[int], first: int, last: int, last_term: int) -> None:
    subject = log(terms, base)
    assert (subject.first_index, subject.last_index, subject.last_term) == (first, last, last_term)


@covers(112)
def test_term_at_returns_none_outside_the_log() -> None:
    subject = log([3, 4], (5, 2))
    assert [subject.term_at(index) for index in range(3, 10)] == [None, None, 2, 3, 4, None, None]


@covers(112, 93)
@pytest.mark.parametrize(
    ("low", "high", "size", "indexes"),
    [
        (6, 8, 1 << 20, [6, 7, 8]),
        (6, 8, 1, [6]),
        (7, 8, 2 * (3 + ENTRY_OVERHEAD), [7, 8]),
        (7, 8, 2 * (3 + ENTRY_OVERHEAD) - 1, [7]),
        (8, 7, 100, []),
    ],
)
def test_slice_is_limited_by_size_with_at_least_one_entry(low: int, high: int, size: int, indexes: list[int]) -> None:
    subject = log([1, 1, 1], (5, 1))
    assert [entry.index for entry in subject.slice(low, high, size)] == indexes


@covers(112)
@pytest.mark.parametrize(("low", "high"), [(5, 6), (4, 5), (6, 9), (9, 9)])
def test_slice_outside_the_log_raises_an_error(low: int, high: int) -> None:
    with pytest.raises(InvariantViolated, match="outside"):
        log([1, 1, 1], (5, 1)).slice(low, high, 100)


SORTED = st.lists(st.integers(1, 5), max_size=8).map(sorted)


@covers(113)
@settings(deadline=None)
@given(terms=SORTED, base=st.integers(0, 4), index=st.integers(0, 14), term=st.integers(0, 6))
def test_conflict_hint_matches_a_linear_search(terms: list[int], base: int, index: int, term: int) -> None:
    """A term of 0 means that the entry would be before the log."""
    base_term = min(terms, default=1)
    subject = log(terms, (base, base_term if base else 0))
    positions = [(position, subject.term_at(position)) for position in range(base, min(index, subject.last_index) + 1)]
    candidates = [(position, entry_term) for position, entry_term in positions if entry_term is not None and entry_term <= term]
    hint = subject.find_conflict_hint(index, term)
    if candidates:
        assert hint == candidates[-1]
    else:
        assert hint[1] == 0
        assert hint[0] <= max(index, base)


@covers(113)
@settings(deadline=None)
@given(ours=SORTED, theirs=SORTED, start=st.integers(1, 9))
def test_first_conflict_matches_a_linear_search(ours: list[int], theirs: list[int], start: int) -> None:
    subject, entries = log(ours), log_of(theirs, start)
    expected = len(entries)
    for position, entry in enumerate(entries):
        if entry.index > len(ours) or ours[entry.index - 1] != entry.term:
            expected = position
            break
    assert subject.find_first_conflict(entries) == expected


@covers(59, 111)
@pytest.mark.parametrize(
    ("first", "terms", "log_after", "persisted"),
    [(4, [2], [1, 1, 1, 2], 3), (3, [2], [1, 1, 2], 2), (1, [2, 2], [2, 2], 0), (2, [1, 1, 1], [1, 1, 1, 1], 1)],
)
def test_append_replaces_later_entries(first: int, terms: list[int], log_after: list[int], persisted: int) -> None:
    subject = log([1, 1, 1])
    subject.append(log_of(terms, first))
    assert (terms_of(subject), subject.persisted, subject.writing) == (log_after, persisted, persisted)


@covers(111)
@pytest.mark.parametrize("first", [1, 2, 5])
def test_append_to_committed_entries_or_after_gap_raises_error(first: int) -> None:
    subject = log([1, 1, 1])
    subject.commit_to(2)
    with pytest.raises(InvariantViolated, match="rewrite or skip"):
        subject.append(log_of([2], first))


@covers(111)
def test_finished_writes_persist_only_unchanged_entries() -> None:
    subject = log([1])
    subject.append(log_of([1, 1], 2))
    assert subject.has_unwritten()
    assert [entry.index for entry in subject.start_write(with_entries=True)] == [2, 3]
    assert not subject.has_unwritten()
    subject.append(log_of([2], 3))
    assert [entry.term for entry in subject.start_write(with_entries=True)] == [2]
    subject.append(log_of([2], 4))
    assert subject.start_write(with_entries=False) == ()
    for persisted in (2, 3, 3):
        subject.finish_write()
        assert subject.persisted == persisted
    assert subject.has_unwritten()


@covers(111)
@settings(deadline=None)
@given(st.lists(st.tuples(st.sampled_from(["append", "write", "finish"]), st.integers(0, 3), st.integers(1, 3)), max_size=30))
def test_persisted_entries_are_on_disk(steps: list[tuple[str, int, int]]) -> None:
    """The simulated disk executes the writes in order, while later terms replace entries."""
    subject, term = log([]), 1
    disk: dict[int, Entry] = {}
    writes: list[tuple[Entry, ...]] = []
    for action, back, count in steps:
        if action == "append":
            term += back > 0
            first = max(1, subject.last_index + 1 - back)
            subject.append(log_of([term] * count, first))
        elif action == "write":
            writes.append(subject.start_write(with_entries=True))
        elif writes:
            entries = writes.pop(0)
            if entries:
                disk = {index: entry for index, entry in disk.items() if index < entries[0].index}
                disk |= {entry.index: entry for entry in entries}
            subject.finish_write()
        for index in range(1, subject.persisted + 1):
            assert disk[index] == subject.entry(index)


@covers(115)
def test_commit_index_never_decreases_or_exceeds_the_log() -> None:
    subject = log([1, 1])
    subject.commit_to(1)
    subject.commit_to(0)
    assert subject.committed == 1
    with pytest.raises(InvariantViolated, match="corrupted, truncated or lost"):
        subject.commit_to(3)


@covers(115)
def test_applied_index_must_follow_the_returned_entries() -> None:
    subject = log([1, 1, 1])
    subject.commit_to(2)
    assert [entry.index for entry in subject.take_committed(1 << 20)] == [1, 2]
    assert subject.take_committed(1 << 20) == ()
    subject.applied_to(1)
    for invalid in (0, 3):
        with pytest.raises(InvariantViolated, match="applied"):
            subject.applied_to(invalid)


@covers(112, 116)
def test_compaction_keeps_the_term_of_the_last_removed_entry() -> None:
    subject = log([1, 1, 2, 3], committed=3)
    subject.compact(3)
    assert (subject.base_index, subject.base_term, terms_of(subject)) == (3, 2, [3])
    subject.compact(2)
    assert subject.base_index == 3
    with pytest.raises(InvariantViolated, match="beyond applied"):
        subject.compact(4)


@covers(111, 116)
def test_restored_log_starts_after_the_snapshot() -> None:
    subject = log([1, 1, 2])
    subject.append(log_of([2], 4))
    subject.start_write(with_entries=True)
    subject.restore(9, 4, Membership(7, members(("a",))))
    indexes = (subject.committed, subject.applied, subject.applying, subject.persisted, subject.writing)
    assert (subject.base_index, subject.base_term, subject.last_index, indexes) == (9, 4, 9, (9, 9, 9, 9, 9))
    subject.finish_write()
    assert subject.persisted == 9
    assert subject.membership.index == 7


# --- Configurations ---


def configuration_entry(index: int, *voters: str) -> Entry:
    return Entry(index, 1, EntryKind.CONFIGURATION, encode_configuration(members(voters)))


def test_configuration_takes_effect_when_appended() -> None:
    subject = log([1, 1])
    subject.append([configuration_entry(3, "a", "b")])
    assert subject.membership.index == 3
    assert subject.membership.voters == {"a", "b"}
    assert subject.membership.previous_voters == frozenset()


@covers(156)
def test_removed_configuration_entry_restores_the_previous_one() -> None:
    subject = log([1, 1])
    subject.append([configuration_entry(3, "a")])
    subject.append([configuration_entry(4, "a", "b"), configuration_entry(5, "a", "b", "c")])
    assert subject.membership.previous_voters == {"a", "b"}
    subject.append(log_of([2], 4))
    assert subject.membership.index == 3
    assert subject.membership.voters == {"a"}


def test_older_configurations_are_available_until_discarded() -> None:
    subject = Membership(0, members(()))
    subject.append([configuration_entry(index, *"abc"[:count]) for count, index in enumerate((2, 5, 9), 1)])
    assert [subject.configuration_at(index)[0] for index in (0, 1, 2, 4, 5, 8, 9, 50)] == [0, 0, 2, 2, 5, 5, 9, 9]
    subject.discard_before(6)
    assert [subject.configuration_at(index)[0] for index in (5, 8, 9)] == [5, 5, 9]
    with pytest.raises(InvariantViolated, match="discarded"):
        subject.configuration_at(4)
    assert subject.known_voters() == {"a", "b", "c"}


@covers(113)
def test_conflict_hints_never_skip_matching_entries() -> None:
    """Checks all pairs of logs with three entries."""
    for ours, theirs in itertools.product(itertools.combinations_with_replacement(range(1, 4), 3), repeat=2):
        follower, leader = log(list(ours)), log(list(theirs))
        index, term = follower.find_conflict_hint(leader.last_index, leader.last_term)
        match = leader.find_conflict_hint(index, term)[0] if term else index
        common = 0
        while common < 3 and ours[common] == theirs[common]:
            common += 1
        assert common <= match <= 3


# --- Entries on the disk ---


@settings(deadline=None)
@given(
    st.integers(0, 200),
    st.lists(st.tuples(st.sampled_from(["append", "write", "apply", "compact", "restart"]), st.integers(0, 3)), max_size=40),
)
def test_log_with_little_memory_behaves_like_a_list(recent_bytes: int, steps: list[tuple[str, int]]) -> None:
    expected: list[Entry] = []
    membership, term = Membership(0, Configuration()), 1
    subject = RaftLog(0, 0, [], committed=0, membership=membership, recent_bytes=recent_bytes)

    def read(low: int) -> tuple[Entry, ...]:
        subject.slice(low, subject.last_index, 100, "follower")
        while subject.new_reads:
            request = subject.new_reads.pop()
            subject.finish_read(request, expected[request.low - 1 : request.high])
        return subject.slice(low, subject.last_index, 100, "follower")

    for action, number in steps:
        if action == "append":
            term += number > 0
            first = max(subject.committed + 1, subject.last_index + 1 - number)
            expected[first - 1 :] = log_of([term] * 4, first)
            subject.append(expected[first - 1 :])
        elif action == "write":
            subject.start_write(with_entries=True)
            subject.finish_write()
            assert sum(map(entry_size, subject._entries)) <= recent_bytes
        elif action == "apply":
            subject.committed = subject.applying = subject.applied = min(subject.applied + number, subject.persisted)
        elif action == "compact":
            subject.compact(subject.applied)
        else:
            base, stored = (subject.base_index, subject.base_term), outline(expected[subject.base_index :], recent_bytes)
            subject = RaftLog(*base, stored, committed=subject.applied, membership=membership, recent_bytes=recent_bytes)
        assert subject.last_term == (expected[-1].term if expected else 0)
        for entry in reversed(expected[subject.base_index :]):
            found = read(entry.index)
            assert (subject.term_at(entry.index), found[0]) == (entry.term, entry)
            assert list(found) == expected[entry.index - 1 : found[-1].index]


def test_read_of_replaced_entries_is_ignored() -> None:
    subject = RaftLog(0, 0, outline(log_of([1, 1, 1, 1]), 0), committed=0, membership=Membership(0, Configuration()))
    assert subject.slice(2, 4, 1000) == ()
    subject.append(log_of([2], 3))
    subject.finish_read(subject.new_reads.pop(), log_of([1, 1], 2))
    assert subject.slice(2, 3, 1000) == ()
    assert [(read.low, read.high) for read in subject.new_reads] == [(2, 2)]
