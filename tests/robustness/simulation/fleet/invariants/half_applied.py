"""Search for code that reads the store while a log entry or a snapshot is half applied.

The store applies an entry in steps, and other tasks run between them. A task that reads the store then may see a write that a
failing transaction is about to undo, or a node without its services. So it must await `Applier.finish_entry` first.

With this part, each replica pauses after every step. During a pause, the store has the class `_PausedStore`, which records each
function that uses one of its attributes. The history fails unless that function is in `HARMLESS_READERS`. Code that has taken a
table from the store before the pause is not found.
"""

import asyncio
import contextlib
import random
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, ClassVar, Final
from unittest import mock

from discovery.replication import applier
from discovery.state.store import StateStore
from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import operation

_NOT_STATE: Final = frozenset({"schema", "watches", "drops", "tracked_results", "feed"})
"""Attributes of the store that are not replicated data. Code often takes them before it awaits `finish_entry`."""
_RANGE_TABLE: Final = "One step replaces the whole table of ranges."
HARMLESS_READERS: Final = {
    "CapabilityGate.require": "All servers must know a capability that a committed entry uses.",
    "Snapshots._measure_state": "The sizes only decide when a snapshot is due.",
    "Snapshots._is_outdated": "It reads only whether a restore is in progress. `Snapshots.take` asks again after the entry.",
    "Members.report": "The sizes of a range are estimates, and are reported again soon.",
    "ServerBackend.store": "etcd's store may be read between steps: a revision becomes visible when its write is complete.",
    "EtcdProtection._is_protected": "It reads one flag of etcd's store, which one step sets.",
    "Takeover._is_store_in_use": "Its result only changes from false to true, by a committed entry.",
    "AgentGroups.table": _RANGE_TABLE,
    "AgentGroups._find_addresses": _RANGE_TABLE,
    "ProcessManager._get_table": _RANGE_TABLE,
    "Reports.get_survey": _RANGE_TABLE,
    "VirtualIpAllocator._has_work": "It only decides whether to compare the tables, and the comparison waits for the entry.",
}
"""Functions that may use a half-applied store, each with the reason why no wrong result follows.

The functions that they call may do so too.
"""


def _list_callers(frame: FrameType | None) -> Iterator[str]:
    """Yield the names of the agent's functions on the stack, innermost first. The simulation's own reads have none."""
    while frame is not None and not (module := frame.f_globals.get("__name__", "")).startswith(("tests.", "asyncio.")):
        if module.startswith("discovery."):
            yield frame.f_code.co_qualname
        frame = frame.f_back


class _PausedStore(StateStore):
    readers: ClassVar[dict[str, str]] = {}
    """Description of the first read by each function that is not harmless."""

    def __getattribute__(self, name: str) -> Any:
        # Only methods of the store use its private attributes, and the access to such a method has been checked.
        if name not in _NOT_STATE and not name.startswith("_"):
            callers = list(_list_callers(sys._getframe(1)))
            if callers and HARMLESS_READERS.keys().isdisjoint(callers):
                _PausedStore.readers.setdefault(" < ".join(callers[:6]), f"store.{name} in {' < '.join(callers[:6])}")
        return super().__getattribute__(name)


def _watch_pauses(method: Callable[..., Iterator[None]]) -> Callable[..., Iterator[None]]:
    def run(store: StateStore, *arguments: object) -> Iterator[None]:
        for _ in method(store, *arguments):
            store.__class__ = _PausedStore
            yield
            store.__class__ = StateStore

    return run


class HalfApplied(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._patches = contextlib.ExitStack()

    def configure(self, machine: Machine) -> None:
        machine.config["callers"] = {"enabled": True}

    def prepare(self) -> None:
        _PausedStore.readers.clear()
        self._patches.enter_context(mock.patch.object(applier, "APPLY_BUDGET", 0.0))
        for name in ("apply_in_steps", "install_snapshot"):
            self._patches.enter_context(mock.patch.object(StateStore, name, _watch_pauses(getattr(StateStore, name))))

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

    def close(self) -> None:
        self._patches.close()

    def after_step(self) -> None:
        self.check_history()

    def check_history(self) -> None:
        assert not _PausedStore.readers, (
            f"a half-applied state was read: {'; '.join(_PausedStore.readers.values())}. "
            "Await finish_entry before the read, or add the function to HARMLESS_READERS with a reason."
        )
