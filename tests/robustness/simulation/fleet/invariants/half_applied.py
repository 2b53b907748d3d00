"""Search for code that reads the store while a log entry or a snapshot is half applied.

The store applies an entry in steps, and other tasks run between them. A task that reads the store then may see a write that a
failing transaction is about to undo, or a node without its services. So it must read through a `StoreReader`.

With this part, each replica pauses after every step. During a pause, the store has the class `_PausedStore`, which records each
function that uses one of its attributes. Any use fails the history. Watch callbacks run within a step, after the commands, so
they may read. Code that has taken a table from the store before the pause is not found: `tests/test_architecture.py` checks that.

The store's `CatalogState` is watched in the same way, except during a block whose commands are all for keys.
"""

import asyncio
import contextlib
import random
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, ClassVar, Final
from unittest import mock

from discovery.model import commands as c
from discovery.replication import applier
from discovery.state.catalog_state import CatalogState
from discovery.state.store import StateStore
from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import operation

_NOT_STATE: Final = frozenset({"schema", "watches", "drops", "tracked_results", "feed"})
"""Attributes of the store that are not replicated data."""


def _list_callers(frame: FrameType | None) -> Iterator[str]:
    """Yield the names of the agent's functions on the stack, innermost first. The simulation's own reads have none."""
    while frame is not None and not (module := frame.f_globals.get("__name__", "")).startswith(("tests.", "asyncio.")):
        if module.startswith("discovery."):
            yield frame.f_code.co_qualname
        frame = frame.f_back


def _record_read(name: str) -> None:
    # Only methods of the store use its private attributes, and the access to such a method has been checked.
    if name not in _NOT_STATE and not name.startswith("_") and (callers := " < ".join(list(_list_callers(sys._getframe(2)))[:6])):
        _PausedStore.readers.setdefault(callers, f"store.{name} in {callers}")


class _PausedStore(StateStore):
    readers: ClassVar[dict[str, str]] = {}
    """Description of the first read by each function."""

    def __getattribute__(self, name: str) -> Any:
        _record_read(name)
        return super().__getattribute__(name)


class _PausedCatalog(CatalogState):
    def __getattribute__(self, name: str) -> Any:
        _record_read(name)
        return super().__getattribute__(name)


def _is_for_keys(command: object) -> bool:
    if isinstance(command, c.Txn):
        return not any(op.node or op.service or op.check for op in command.request.ops)
    return isinstance(command, c.KV)


def _watch_pauses(method: Callable[..., Iterator[None]]) -> Callable[..., Iterator[None]]:
    def run(store: StateStore, *arguments: Any) -> Iterator[None]:
        catalog = store.catalog_state
        is_for_keys = method.__name__ == "apply_in_steps" and all(map(_is_for_keys, arguments[0]))
        for _ in method(store, *arguments):
            store.__class__ = _PausedStore
            catalog.__class__ = CatalogState if is_for_keys else _PausedCatalog
            yield
            store.__class__ = StateStore
            catalog.__class__ = CatalogState

    return run


@contextlib.contextmanager
def pause_after_each_step() -> Iterator[None]:
    """Make all replicas pause after each step, and record reads for `require_no_read_in_pauses`."""
    _PausedStore.readers.clear()
    with contextlib.ExitStack() as patches:
        patches.enter_context(mock.patch.object(applier, "APPLY_BUDGET", 0.0))
        for name in ("apply_in_steps", "install_snapshot", "recover"):
            patches.enter_context(mock.patch.object(StateStore, name, _watch_pauses(getattr(StateStore, name))))
        yield


def require_no_read_in_pauses() -> None:
    assert not _PausedStore.readers, (
        f"a half-applied state was read: {'; '.join(_PausedStore.readers.values())}. "
        "Use the store only inside a function that you pass to StoreReader."
    )


class HalfApplied(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._patches = contextlib.ExitStack()

    def configure(self, machine: Machine) -> None:
        machine.config["callers"] = {"enabled": True}

    def prepare(self) -> None:
        self._patches.enter_context(pause_after_each_step())

    @operation(3)
    def read_callers_during_failing_write(self, rng: random.Random) -> None:
        self.fleet.run(self._read_callers_during_failing_write(self.fleet.pick(rng)))

    async def _read_callers_during_failing_write(self, machine: Machine) -> None:
        node = {"Node": "rejected", "Address": "192.0.2.10"}
        valid = [{**node, "Service": {"Service": f"rejected{number}"}} for number in range(20)]
        invalid = {**node, "Check": {"Name": "lost", "ServiceID": "missing"}}

        async def read(delay_seconds: float) -> None:
            await asyncio.sleep(delay_seconds)
            response = await machine.send("GET", "/v1/callers?unused")
            assert response.status == 200 or self.fleet.is_disturbed, f"callers on {machine}: {response}"
            assert b'"rejected0"' not in response.body, f"callers on {machine} lists a service of a failed write: {response}"

        write = machine.send("PUT", "/v1/catalog/register/bulk", [*valid, invalid])
        await asyncio.gather(write, *(read(number * 0.001) for number in range(20)))

    @operation(3)
    def look_up_during_deletion(self, rng: random.Random) -> None:
        self.fleet.run(self._look_up_during_deletion(self.fleet.pick(rng)))

    async def _look_up_during_deletion(self, machine: Machine) -> None:
        async def read(number: int) -> None:
            await asyncio.sleep(number * 0.001)
            await machine.send("GET", "/v1/health/service/consul" + ("", "?stale", "?consistent", "?index=1")[number % 4])

        operations = [{"KV": {"Verb": verb, "Key": "deleted/key"}} for verb in ("set", "delete-tree") * 30]
        await asyncio.gather(machine.send("PUT", "/v1/txn", operations), *map(read, range(20)))

    def close(self) -> None:
        self._patches.close()

    def after_step(self) -> None:
        self.check_history()

    def check_history(self) -> None:
        require_no_read_in_pauses()
