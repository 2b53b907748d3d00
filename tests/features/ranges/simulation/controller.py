"""Random changes of the range table: create, split, merge, delete and cancel."""

from collections.abc import Iterator
from itertools import pairwise

from msgspec.structs import replace

from discovery.features.ranges import schema as s
from discovery.features.ranges.logic import moves
from discovery.features.ranges.schema.spans import MAIN, Span, span_of

from .keys import KEY_GROUPS, PREFIXES
from .leader import Leader
from .network import Network
from .scheduler import Sleep


class Controller:
    def __init__(self, network: Network) -> None:
        self._network, self._environment, self._rng = network, network.environment, network.environment.rng
        self._cancelling: s.Move | None = None

    @property
    def _table(self) -> s.RangeTable:
        return self._network.groups[MAIN].state.table

    async def run(self, leader: Leader) -> None:
        while True:
            await Sleep(self._rng.random() * 0.6)
            if self._table.moves and self._environment.draw_fault(0.04):
                self._cancelling = self._cancelling or self._rng.choice(self._table.moves)
            if self._cancelling:
                await self._cancel(leader, self._cancelling)
                self._cancelling = None
            elif self._environment.has_faults and (changes := list(self._list_changes(self._table))):
                name, table = self._rng.choice(changes)
                self._environment.counters[name] += await leader.propose(MAIN, s.SetTable(table))

    async def _cancel(self, leader: Leader, move: s.Move) -> None:
        if move not in self._table.moves or not await moves.cancel_move(leader, move):
            return
        await leader.propose(move.target, s.Drop(move.id))
        while move in (table := self._table).moves:
            ranges = tuple(each for each in table.ranges if each.span or each.id != move.target)
            others = tuple(each for each in table.moves if each != move)
            await leader.propose(MAIN, s.SetTable(replace(table, ranges=ranges, moves=others)))
        self._environment.counters["cancel"] += 1

    def _list_changes(self, table: s.RangeTable) -> Iterator[tuple[str, s.RangeTable]]:
        for wanted in PREFIXES:
            prefix = table.find_prefix(wanted.prefix)
            if prefix is None:
                yield "declare", replace(table, prefixes=(*table.prefixes, wanted))
                continue
            for name, source, target, span in self._list_moves(table, prefix):
                if not table.find_move(source) and (target is None or not table.find_move(target)):
                    yield name, _add_move(table, prefix.prefix, source, target, span)
            if not prefix.deleting and any(each.prefix == prefix.prefix for each in table.ranges) and self._rng.random() < 0.15:
                prefixes = tuple(replace(each, deleting=True) if each is prefix else each for each in table.prefixes)
                yield "mark as deleting", replace(table, prefixes=prefixes)

    def _list_moves(self, table: s.RangeTable, prefix: s.RangedPrefix) -> Iterator[tuple[str, int, int | None, Span]]:
        """Yield the name, the source, the target and the span of each possible move. The target None is a new range."""
        ranges = sorted((each.span, each.id) for each in table.ranges if each.prefix == prefix.prefix and each.span)
        if not ranges:
            yield "create", MAIN, None, span_of(prefix.prefix)
        elif prefix.deleting:
            yield from (("delete", group, MAIN, span) for span, group in ranges)
        else:
            for span, group in ranges:
                cuts = [name for name in KEY_GROUPS if name in span][1:]
                if cuts and len(self._network.groups[group].store.kv.rows) > self._environment.plan.split_keys:
                    yield "split", group, None, Span(self._rng.choice(cuts), span.end)
            for pair in pairwise(ranges):
                (span, source), (_, target) = self._rng.sample(pair, 2)
                yield "merge", source, target, span


def _add_move(table: s.RangeTable, prefix: str, source: int, target: int | None, span: Span) -> s.RangeTable:
    if target is None:
        target = table.next_id
        table = replace(table, next_id=target + 1, ranges=(*table.ranges, s.Range(id=target, prefix=prefix)))
    move = s.Move(id=table.next_id, source=source, target=target, prefix=prefix, span=span)
    return replace(table, next_id=move.id + 1, moves=(*table.moves, move))
