"""State stores of ranges, and moves of keys between them, without Raft."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

from msgspec.structs import replace

from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import MAIN, span_of
from discovery.features.ranges.state import State, create_range_store
from discovery.model import commands as c
from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import StoreHarness

SPAN = span_of("v/")
PREFIX = s.RangedPrefix(prefix="v/", max_size=1 << 30)
MOVE = s.Move(id=2, source=MAIN, target=1, prefix="v/", span=SPAN)


def apply(store: StateStore, *commands: c.Command) -> Any:
    """Return the result of the last command, and raise the error of any."""
    results = store.apply(SCHEMA.decode_block(c.encode_block(list(commands))))
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results[-1]


def change_table(main: StateStore, **fields: Any) -> None:
    assert apply(main, s.SetTable(replace(main.feature(State).table, **fields)))


def start_move() -> tuple[StateStore, StateStore]:
    """Return a main group whose keys under `v/` are frozen, and the range that has loaded them."""
    main, group = StateStore(SCHEMA), create_range_store(SCHEMA)
    change_table(main, next_id=3, prefixes=(PREFIX,), ranges=(s.Range(id=1, prefix="v/"),), moves=(MOVE,))
    apply(main, c.KV("set", "v/a", b"moved", flags=3), s.Begin(MOVE, 1), s.Freeze(MOVE.id, 1))
    chunk = main.feature(State).read_chunk(MOVE.id, 1, s.Cursor())
    assert chunk is not None
    apply(group, s.Load(MOVE, 1, chunk))
    return main, group


class Group(StoreHarness):
    """Store that passes each command through the log's encoding, and optionally restarts from a snapshot after it."""

    def __init__(self, create: Callable[[], StateStore], *, restarts: bool = False) -> None:
        super().__init__(create())
        self._create, self._restarts = create, restarts

    @property
    def state(self) -> State:
        return self.store.feature(State)

    def apply(self, command: c.Command) -> Any:
        (result,) = self.store.apply(SCHEMA.decode_block(c.encode_block([command])))
        if self._restarts:
            snapshot, self.store = self.store.capture(), self._create()
            self.store.restore(snapshot.chunks())
        return result

    def list_keys(self) -> list[str]:
        return list(self.store.kv.ordered)


class Transfer:
    """Attempt of a move, which has begun."""

    def __init__(self, source: Group, target: Group, move: s.Move, attempt: int = 1) -> None:
        self.source, self.target, self.move, self.attempt = source, target, move, attempt
        self.loads: list[s.Load] = []
        assert source.apply(s.Begin(move, attempt)).phase == s.COPYING

    def copy(self, max_keys: int = 2) -> Transfer:
        while True:
            cursor = self.loads[-1].chunk.end if self.loads else s.Cursor()
            chunk = self.source.state.read_chunk(self.move.id, self.attempt, cursor, max_keys)
            assert chunk is not None
            self.loads.append(s.Load(self.move, self.attempt, chunk))
            assert self.target.apply(self.loads[-1]).cursor == chunk.end
            if chunk.is_current:
                return self

    def freeze(self) -> Transfer:
        assert self.source.apply(s.Freeze(self.move.id, self.attempt)).phase == s.FROZEN
        return self

    def finish(self, max_keys: int = 2) -> None:
        released = self.freeze().copy(max_keys).source.apply(s.Release(self.move.id, self.attempt))
        assert self.target.apply(s.Own(self.move.id, self.attempt, released.index)).phase == s.OWNED


def create_reader(store: StateStore) -> StoreReader:
    """Return a reader for a store that applies each entry in one step."""
    return StoreReader(store, Mock(is_applying=False))
