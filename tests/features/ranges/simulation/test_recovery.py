"""Recovery of a range from each position of its log, at each moment of a creation, a split and a merge."""

import dataclasses
from collections.abc import Coroutine, Iterator
from functools import cache
from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.features.ranges import schema as s
from discovery.features.ranges.logic.moves import drive_move
from discovery.features.ranges.logic.recovery import reconcile
from discovery.features.ranges.logic.routes import Routes
from discovery.features.ranges.schema.spans import MAIN, Span, span_of
from discovery.model import commands as c
from discovery.state.kv import entry_size
from tests.framework.plugins.tiers import split_cases

from .environment import Environment
from .group import Group
from .leader import Leader
from .network import Network

KEYS = ("t/a/1", "t/a/2", "t/b/1", "t/b/2", "t/b/3")
UPPER = Span("t/b/", "t0")
MOVES = (
    s.Move(id=3, source=MAIN, target=1, prefix="t/", span=span_of("t/")),
    s.Move(id=4, source=1, target=2, prefix="t/", span=UPPER),
    s.Move(id=5, source=1, target=2, prefix="t/", span=Span("t/", "t/b/")),
)
Log = list[tuple[int, Any]]
"""Commands of all groups, each with the id of its group."""


class Groups:
    """Three groups without faults that have applied `log`."""

    def __init__(self, log: Log) -> None:
        self.log: Log = []
        self.network = Network(Environment(0))
        self.network.environment.has_faults = False
        self.network.environment.plan = dataclasses.replace(self.network.environment.plan, chunk_keys=2)
        for each in (MAIN, 1, 2):
            group = self.network.groups[each] = Group(self.network.environment, each, self._record)
            group.leader_since = 0
            group.store.apply([command for owner, command in log if owner == each])

    def _record(self, group: Group, command: Any, _proposed_at: float) -> None:
        self.log.append((group.id, command))

    @property
    def table(self) -> s.RangeTable:
        return self.network.groups[MAIN].state.table

    def lead(self, group: int) -> Leader:
        return Leader(self.network, self.network.groups[group])

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        results = []

        async def keep_result() -> None:
            results.append(await coroutine)

        self.network.environment.start(keep_result())
        self.network.environment.run(60)
        return results[0]

    def list_owners(self, key: str) -> list[int]:
        return [each.id for each in self.network.groups.values() if each.state.ownership.owns(key)]


@cache
def record_moves() -> Log:
    groups = Groups([])
    main = groups.network.groups[MAIN]
    for key in KEYS:
        groups.run(main.propose(c.KV("set", key, b"1")))
    ranges = (s.Range(id=1, prefix="t/"), s.Range(id=2, prefix="t/"))
    groups.run(main.propose(s.SetTable(s.RangeTable(next_id=3, prefixes=(s.RangedPrefix(prefix="t/", depth=1),), ranges=ranges))))
    for move in MOVES:
        groups.run(main.propose(s.SetTable(replace(groups.table, next_id=move.id + 1, moves=(move,)))))
        groups.run(drive_move(groups.lead(move.target), move))
    return groups.log


def list_recoveries(lost: int) -> Iterator[tuple[Log, Log]]:
    """Yield the commands that the groups have after a recovery, and the one that was on its way to another group."""
    log = record_moves()
    for end in range(len(log) + 1):
        first_lost = [position for position in range(end) if log[position][0] == lost]
        for start in (*first_lost, end):
            kept = [each for position, each in enumerate(log[:end]) if position < start or each[0] != lost]
            yield kept, [each for each in log[end : end + 1] if each[0] != lost and isinstance(each[1], s.Own)]


@pytest.mark.parametrize("lost", [1, 2])
def test_each_key_has_one_owner_after_a_recovery_and_missing_keys_are_reported(lost: int) -> None:
    reports = 0
    for kept, late in list_recoveries(lost):
        groups = Groups(kept)
        if groups.table.find_range(lost) is None:
            continue
        incomplete = groups.run(reconcile(groups.lead(lost), groups.table))
        reports += bool(incomplete)
        for target, command in late:
            groups.run(groups.network.groups[target].propose(command))
        check_owners(groups, incomplete, kept)
    assert reports


@pytest.mark.parametrize("order", split_cases(short=[(1, 2)], long=[(2, 1)]))
def test_each_key_has_one_owner_after_the_recovery_of_both_ranges_of_a_move(order: tuple[int, int]) -> None:
    log = record_moves()
    for end in range(len(log) + 1):
        positions = ([position for position in range(end) if log[position][0] == lost] for lost in (1, 2))
        for starts in product(*([*each, end] for each in positions)):
            kept = [each for position, each in enumerate(log[:end]) if position < (end, *starts)[each[0]]]
            groups = Groups(kept)
            # A range that the table does not have is not recovered: its replicas stop.
            if all(map(groups.table.find_range, order)):
                incomplete = [span for each in order for span in groups.run(reconcile(groups.lead(each), groups.table))]
                check_owners(groups, incomplete, kept)


def check_owners(groups: Groups, incomplete: list[Span], kept: Log) -> None:
    """Finish the moves, and check that each key has one owner, and its row unless it is in `incomplete`."""
    assert all(len(groups.list_owners(key)) <= 1 for key in KEYS), kept
    for move in groups.table.moves:
        groups.run(drive_move(groups.lead(move.target), move))
    assert not groups.table.moves, kept
    for key in KEYS:
        owner = Routes(groups.table).find_owner(key)
        assert groups.list_owners(key) == [owner], kept
        store = groups.network.groups[owner].store
        row = store.kv.rows.get(key)
        if row is None:
            assert any(key in span for span in incomplete), kept
        else:
            assert row.modify_index <= store.index, kept
    for group in groups.network.groups.values():
        rows = group.store.kv.entries("")
        assert all(group.state.ownership.owns(row.key) for row in rows), kept
        assert group.id == MAIN or group.state.size == sum(map(entry_size, rows)), kept
