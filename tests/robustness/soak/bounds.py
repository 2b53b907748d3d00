"""The documented bounds of disk and memory, and the small limits with which a soak reaches them."""

import contextlib
import os
import time
from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from tests.framework.agents import Agent

from .applications import WATCHES

_MIB: Final = 1 << 20
CLIENTS: Final = 6
HISTORY_BYTES: Final = 16 * _MIB
"""Smallest `history.max_bytes`."""
BACKUPS: Final = 3
_DATA_BYTES: Final = CLIENTS * WATCHES // 5 * (450 << 10) + _MIB
"""Data size by docs/operations/capacity-planning.md: 450 KiB for five watched services, and the few instances and keys."""
MEMORY_BYTES: Final = 2 * (_DATA_BYTES + 100 * _MIB) // _MIB * _MIB
"""Memory that the same page recommends for a server. It is `limits.max_memory` of all agents."""


class Bound(NamedTuple):
    """`reached_at` is the level at which the agent enforces `limit`, or None if a soak is not meant to get there."""

    title: str
    limit: float
    reached_at: float | None = None


# The history removes rows early enough to keep 1 MiB and the space for a batch free.
HISTORY: Final = Bound("history.db in MiB (history.max_bytes)", HISTORY_BYTES / _MIB, HISTORY_BYTES / _MIB - 2)
BACKUP_FILES: Final = Bound("backups (backup.retain)", BACKUPS, BACKUPS)
DATA_DIRECTORY: Final = Bound("data directory in MiB (capacity planning)", (2048 * _MIB + HISTORY_BYTES) / _MIB)
PEAK_MEMORY: Final = Bound("peak of resident memory in MiB (capacity planning, limits.max_memory)", MEMORY_BYTES / _MIB)
_REQUESTS: Final = "memory of open requests (a quarter of limits.max_memory)"


class Bounds:
    """The limits must be reached by the minute `deadline`, unless that is None. A flood may reach its limit at any time."""

    def __init__(self, deadline: float | None) -> None:
        self.rejected_watches = 0
        self._deadline = deadline
        self._peaks: dict[Bound, tuple[float, str]] = {}
        self._reached: dict[Bound, float] = {}

    def measure(self, agent: Agent, minute: float, *, is_server: bool) -> None:
        self.add(PEAK_MEMORY, agent.name, minute, agent.read_peak_megabytes())
        self.add(DATA_DIRECTORY, agent.name, minute, measure_directory(agent.data_dir) / _MIB)
        if is_server:
            self.add(HISTORY, agent.name, minute, measure_history(agent))
            self.add(BACKUP_FILES, agent.name, minute, _count_backups(agent))

    def add(self, bound: Bound, agent: str, minute: float, value: float) -> None:
        self._peaks[bound] = max(self._peaks.get(bound, (value, agent)), (value, agent))
        if bound.reached_at is not None and value >= bound.reached_at:
            self._reached.setdefault(bound, minute)

    def describe(self) -> Iterator[str]:
        yield "\nbounds"
        for bound, (peak, agent) in self._peaks.items():
            state = f"reached by minute {self._reached[bound]:.0f}" if bound in self._reached else "not reached"
            yield f"  {bound.title}: at most {peak:.4g} of {bound.limit:.4g}, at {agent}; {state}"
        state = f"reached, with up to {self.rejected_watches} rejected watches" if self.rejected_watches else "not reached"
        yield f"  {_REQUESTS}: {state}"

    def list_problems(self) -> Iterator[str]:
        deadline = self._deadline
        for bound, (peak, agent) in self._peaks.items():
            if peak > bound.limit:
                yield f"{bound.title} of {agent} was {peak:.4g}, and the bound is {bound.limit:.4g}"
            if deadline is not None and bound.reached_at is not None and self._reached.get(bound, inf) > deadline:
                yield f"{bound.title} did not reach its limit by minute {deadline:.0f}"
        if deadline is not None and not self.rejected_watches:
            yield f"{_REQUESTS} did not reach its limit"


def measure_history(server: Agent) -> float:
    """Return the size of `history.db` in MiB."""
    return (server.data_dir / "history.db").stat().st_size / _MIB


def measure_directory(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            # The agent may have deleted the file meanwhile.
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size
    return total


def _count_backups(server: Agent) -> int:
    def count() -> int:
        return len(list(Path(f"{server.data_dir}.backups").glob("*.snap")))

    # A server deletes the oldest backup only after it has saved the new one.
    if count() > BACKUPS:
        time.sleep(2)
    return count()
