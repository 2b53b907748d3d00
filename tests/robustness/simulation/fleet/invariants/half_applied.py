"""Search for code that reads the store while a log entry or a snapshot is half applied.

The store applies an entry in steps, and other tasks run between them. A task that reads the store then may see a write that a
failing transaction is about to undo, or a node without its services. So it must await `Replica.finish_entry` first.

With this part, each replica pauses after every step. During a pause, the store has the class `_PausedStore`, which records each
function that uses one of its attributes. The history fails unless that function is in `HARMLESS_READERS`. Code that has taken a
table from the store before the pause is not found.
"""

import contextlib
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, ClassVar, Final
from unittest import mock

from discovery.replication import replica
from discovery.state.store import StateStore
from tests.robustness.simulation.fleet.fleet import Fleet, Part

_NOT_STATE: Final = frozenset({"schema", "watches", "drops", "tracked_results", "feed"})
"""Attributes of the store that are not replicated data. Code often takes them before it awaits `finish_entry`."""
_CACHE_KEY: Final = "It only selects a cached response, by permissions that a committed entry is giving or taking at that moment."
_RANGE_TABLE: Final = "One step replaces the whole table of ranges."
HARMLESS_READERS: Final = {
    "ServerFeatures.load_used": "A feature that is installed early does no harm, and the next call finds a missed one.",
    "CapabilityGate.require": "All servers must know a capability that a committed entry uses.",
    "Snapshots._measure_state": "The sizes only decide when a snapshot is due.",
    "Snapshots._is_outdated": "It reads only whether a restore is in progress. `Snapshots.take` asks again after the entry.",
    "Restores._discard_unfinished": "At worst, it proposes an invalid chunk for a restore that has ended, which changes nothing.",
    "Members.report": "The sizes of a range are estimates, and are reported again soon.",
    "Autopilot.settings": "One step replaces the single row, and a restore keeps the old row until it ends.",
    "SessionTimers.start": "`SessionTimers.update` runs when the entry is finished, and corrects the timers.",
    "ServerBackend.store": "etcd's store may be read between steps: a revision becomes visible when its write is complete.",
    "EtcdProtection._is_protected": "It reads one flag of etcd's store, which one step sets.",
    "Takeover._is_store_in_use": "Its result only changes from false to true, by a committed entry.",
    "RequestPermissions.find_key": _CACHE_KEY,
    "RequestContext.find_list_key": _CACHE_KEY,
    "DnsServer._has_same_permissions": _CACHE_KEY,
    "_find_accessor": "It only names the token of a counted lookup, which a committed entry is creating or deleting.",
    "_PermissionsWatch.__init__": "Its watch fires when the entry is finished, and it then compares the permissions again.",
    "_PermissionsWatch._compare": "Watches fire only after all commands of the entry are applied.",
    "AgentGroups.table": _RANGE_TABLE,
    "AgentGroups._find_addresses": _RANGE_TABLE,
    "ProcessManager._get_table": _RANGE_TABLE,
    "Reports.get_survey": _RANGE_TABLE,
    "_prepare_services": "It fills caches ahead of a read. Each later change of a row, also an undo, marks them as outdated.",
    "report_long_texts": "It only logs warnings about stored data.",
    "require_writable": "It only refuses a write early. The store checks the owner again when it applies the write.",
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

    def prepare(self) -> None:
        _PausedStore.readers.clear()
        self._patches.enter_context(mock.patch.object(replica, "APPLY_BUDGET", 0.0))
        for name in ("apply_in_steps", "install_snapshot"):
            self._patches.enter_context(mock.patch.object(StateStore, name, _watch_pauses(getattr(StateStore, name))))

    def close(self) -> None:
        self._patches.close()

    def after_step(self) -> None:
        self.check_history()

    def check_history(self) -> None:
        assert not _PausedStore.readers, (
            f"a half-applied state was read: {'; '.join(_PausedStore.readers.values())}. "
            "Await finish_entry before the read, or add the function to HARMLESS_READERS with a reason."
        )
