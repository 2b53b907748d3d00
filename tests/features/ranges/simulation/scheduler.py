"""Coroutines in virtual time. The order of events depends only on their times and on the order in which they were scheduled."""

import heapq
from collections.abc import Callable, Coroutine, Generator
from itertools import count
from typing import Any


class Future:
    """Outcome that one task awaits. The first `set` counts; an exception is raised in the task."""

    __slots__ = ("_scheduler", "is_done", "outcome", "task")

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.is_done = False
        self.outcome: Any = None
        self.task: Task | None = None

    def set(self, outcome: Any = None) -> None:
        if not self.is_done:
            self.is_done, self.outcome = True, outcome
            if self.task is not None:
                self._scheduler.call_later(0, self.task.resume)

    def __await__(self) -> Generator[Future, None, Any]:
        if not self.is_done:
            yield self
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome


class Sleep:
    __slots__ = ("seconds",)

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def __await__(self) -> Generator[Sleep]:
        yield self


class Task:
    """Running coroutine. An exception that it does not catch ends the simulation."""

    def __init__(self, scheduler: Scheduler, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._scheduler, self._coroutine = scheduler, coroutine
        self.is_done = False

    def resume(self) -> None:
        if self.is_done:
            return
        try:
            awaited = self._coroutine.send(None)
        except StopIteration:
            self.cancel()
            return
        if type(awaited) is Sleep:
            self._scheduler.call_later(awaited.seconds, self.resume)
        else:
            awaited.task = self

    def cancel(self) -> None:
        self.is_done = True
        self._scheduler.tasks.pop(self, None)
        self._coroutine.close()


class Scheduler:
    """`now` is in seconds, and `step` is the number of the current event."""

    def __init__(self) -> None:
        self.now = 0.0
        self.step = 0
        self.tasks: dict[Task, None] = {}
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = count()

    def call_later(self, seconds: float, callback: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), callback))

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> Task:
        task = Task(self, coroutine)
        self.tasks[task] = None
        self.call_later(0, task.resume)
        return task

    def run(self, seconds: float) -> None:
        end, events = self.now + seconds, self._events
        while events and events[0][0] <= end:
            self.now, _, callback = heapq.heappop(events)
            self.step += 1
            callback()
        self.now = end

    def close(self) -> None:
        for task in list(self.tasks):
            task.cancel()
