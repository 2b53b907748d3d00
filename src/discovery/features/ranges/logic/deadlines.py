"""How long the controller waits for a replica, and how long it then avoids its server. All times are monotonic seconds."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from discovery.features.ranges.schema import RangeReplica
from discovery.features.ranges.schema.backups import STAGED

from .survey import Survey

_MIN_OPEN_SECONDS: Final = 60.0
"""Time that a running server gets to start a range process and load a replica, however short `repair_after` is."""
_AVOIDANCE_FACTOR: Final = 12
"""Multiple of the time lost on a server for which it is avoided. With the default `repair_after`, that is an hour."""


class _Wait(NamedTuple):
    replica: RangeReplica
    since: float
    limit: float


class Deadlines:
    """Source of `Survey.overdue` and `Survey.avoided_until`."""

    def __init__(self) -> None:
        self.overdue: set[int] = set()
        self.avoided_until: dict[str, float] = {}
        self._silent_since: dict[tuple[int, bool], float] = {}
        """Times by replica id and by whether its server is up, so a server that returns gets time to open it."""

    def reset(self) -> None:
        """Start all waits anew. Servers stay avoided, also after a failed restore has left no range."""
        self.overdue, self._silent_since = set(), {}

    def update(self, survey: Survey, now: float, repair_after: float) -> None:
        """Take a new round of reports into account."""
        late = [wait for wait in self._follow_silent(survey, now, repair_after) if now - wait.since >= wait.limit]
        self.overdue = {wait.replica.id for wait in late}
        self.avoided_until = {server: end for server, end in self.avoided_until.items() if end > now}
        for replica, _, limit in late:
            if survey.get_server(replica.server).is_up:
                self.avoided_until[replica.server] = now + _AVOIDANCE_FACTOR * limit

    def _follow_silent(self, survey: Survey, now: float, repair_after: float) -> Iterator[_Wait]:
        """Yield the replicas without a report."""
        previous, self._silent_since = self._silent_since, {}
        for row in survey.table.ranges:
            # A restore gives up before `repair_after`, and its repetition must not choose the same server.
            open_seconds = _MIN_OPEN_SECONDS if row.phase == STAGED else max(repair_after, _MIN_OPEN_SECONDS)
            for replica in row.replicas:
                if replica.id not in survey.reports:
                    is_up = survey.get_server(replica.server).is_up
                    since = self._silent_since[replica.id, is_up] = previous.get((replica.id, is_up), now)
                    yield _Wait(replica, since, open_seconds if is_up else repair_after)
