"""Pauses in the middle of work that an agent does in steps.

A real agent interrupts long work, such as a large transaction or list, so that other requests can run in between. It decides by
the clock, and in virtual time work takes no time. So this part makes the agents pause at random, although their work is short.
It also lowers the number of changes after which a client agent that returns gets a whole service again, instead of the changes.
"""

import asyncio
import contextlib
import random
from typing import Final
from unittest import mock

from discovery.replication import store_reader
from discovery.replication.applier import Applier
from discovery.server.subscriptions import sources
from discovery.tasks import Pauses, WorkScheduler
from tests.robustness.simulation.fleet.fleet import Fleet, Part

_PAUSE_IF_DUE: Final = Pauses.pause_if_due
_HAS_TIME: Final = WorkScheduler.has_time
_RUN_PASS: Final = Applier.run_pass
_APPLY_ENTRIES: Final = Applier._apply_entries
_PAUSES_SECONDS: Final = (0, 0, 0.0003, 0.003, 0.01)


class LongWork(Part):
    situations = ("pause in the middle of a request", "pause in the middle of a log entry")

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._rng = random.Random(fleet.create_id())
        self._chance = self._rng.choice([0.05, 0.3])
        self._paused: set[Applier] = set()
        self._patches = contextlib.ExitStack()

    def prepare(self) -> None:
        for owner, name, replacement in (
            (Pauses, "pause_if_due", lambda pauses: self._pause_if_due(pauses)),
            (WorkScheduler, "has_time", lambda scheduler, is_long=False: self._has_time(scheduler, is_long)),
            (Applier, "run_pass", lambda applier: applier not in self._paused and _RUN_PASS(applier)),
            (Applier, "_apply_entries", lambda applier, deadline: self._apply_entries(applier, deadline)),
            (store_reader, "STEP_SECONDS", 0.0),
            (sources, "_MAX_MISSED_COMMANDS", self._rng.choice([10, 10, 2000])),
        ):
            self._patches.enter_context(mock.patch.object(owner, name, replacement))

    def close(self) -> None:
        self._patches.close()

    async def _pause_if_due(self, pauses: Pauses) -> None:
        if self._rng.random() < self._chance:
            self.count("pause in the middle of a request")
            await asyncio.sleep(self._rng.choice(_PAUSES_SECONDS))
        await _PAUSE_IF_DUE(pauses)

    def _has_time(self, scheduler: WorkScheduler, is_long: bool) -> bool:
        return self._rng.random() >= self._chance / 3 and _HAS_TIME(scheduler, is_long=is_long)

    def _apply_entries(self, applier: Applier, deadline: float) -> int:
        """Sometimes apply only one step, and then leave the state half changed for a moment."""
        count = _APPLY_ENTRIES(applier, 0 if self._rng.random() < self._chance else deadline)
        if applier._steps is not None:
            self.count("pause in the middle of a log entry")
            self._paused.add(applier)
            asyncio.get_running_loop().call_later(self._rng.choice(_PAUSES_SECONDS), self._resume, applier)
        return count

    def _resume(self, applier: Applier) -> None:
        self._paused.discard(applier)
        applier._schedule()
