"""Base of the parts whose clients keep working beside all steps and faults."""

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Final

from tests.robustness.simulation.fleet.fleet import Fleet, Part

_BUSY_SECONDS: Final = 5.0
_IDLE_FACTOR: Final = 6
"""How much longer the pauses are when the last step is `_BUSY_SECONDS` ago. Long waits would otherwise take most of the work."""


class Background(Part, ABC):
    """Starts `act` again and again, without waiting for the last one. It rests only while `settle` runs its checks."""

    pause_seconds: float
    """Mean time between two calls of `act`."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self.rng = random.Random(0)
        self._actions: set[asyncio.Task[None]] = set()
        self._stepped_at: float | None = None
        """Time of the last step, or None while the clients rest."""
        self._complaints: list[tuple[str, Callable[[], bool]]] = []

    @abstractmethod
    async def act(self) -> None:
        """Send some requests, and record or check their responses."""

    def prepare(self) -> None:
        self.rng.seed(self.fleet.create_id())
        self.fleet.spawn(self._keep_acting())

    @property
    def is_resting(self) -> bool:
        return self._stepped_at is None

    def find_pause_factor(self) -> float:
        return 1 if self._stepped_at is None or self.fleet.now() < self._stepped_at + _BUSY_SECONDS else _IDLE_FACTOR

    async def _keep_acting(self) -> None:
        while True:
            await asyncio.sleep(self.rng.uniform(0, 2 * self.pause_seconds) * self.find_pause_factor())
            if not self.is_resting:
                self.begin(self.act())

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        self._actions.add(task := self.fleet.spawn(work))
        task.add_done_callback(self._actions.remove)

    def complain(self, text: str, is_excused: Callable[[], bool] | None = None) -> None:
        """Fail after the current step, unless a fault excuses this now.

        With `is_excused`, that decides instead, after the step. Some steps update the model only at their end.
        """
        if is_excused or not self.fleet.is_disturbed:
            self._complaints.append((text, is_excused or (lambda: False)))

    def _check_complaints(self) -> None:
        for text, is_excused in self._complaints:
            assert is_excused(), text
        self._complaints.clear()

    def after_step(self) -> None:
        self._check_complaints()
        self._stepped_at = self.fleet.now()

    def rest(self) -> None:
        self._stepped_at = None
        if self._actions:
            self.fleet.run(asyncio.wait(self._actions))
        self._check_complaints()
