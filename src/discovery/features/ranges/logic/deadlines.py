"""How long the controller waits for a replica, and how long it then avoids its server. All times are monotonic seconds."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from discovery.features.ranges.schema import Range, RangeReplica
from discovery.features.ranges.schema.backups import STAGED

from .survey import Survey

_MIN_OPEN_SECONDS: Final = 60.0
"""Time that a running server gets to start a range process and load a replica, however short `repair_after` is."""
_MIN_STALL_SECONDS: Final = 600.0
_SLOW_BYTES_PER_SECOND: Final = 1 << 20
"""A log does not advance while a snapshot arrives, so a large range gets the time for a transfer at this rate in addition."""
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
        self._progress: dict[int, tuple[int, float]] = {}
        """Highest log index of each newcomer, and the time at which it was first reported, by replica id."""

    def reset(self) -> None:
        """Start all waits anew. Servers stay avoided, even after a failed restore has left no range."""
        self.overdue = set()
        self._silent_since = {}
        self._progress = {}

    def update(self, survey: Survey, now: float, repair_after: float) -> None:
        """Take a new round of reports into account."""
        waits = (*self._follow_silent(survey, now, repair_after), *self._follow_newcomers(survey, now, repair_after))
        late = [wait for wait in waits if now - wait.since >= wait.limit]
        self.overdue = {wait.replica.id for wait in late}
        self.avoided_until = {server: end for server, end in self.avoided_until.items() if end > now}
        for replica, _, limit in late:
            if survey.get_server(replica.server).is_up:
                self.avoided_until[replica.server] = now + _AVOIDANCE_FACTOR * limit

    def _follow_silent(self, survey: Survey, now: float, repair_after: float) -> Iterator[_Wait]:
        """Yield the replicas without a report. That of a removed server is overdue at once.

        It stays a voter until its successor is one, so a removal that is wrong or withdrawn costs only a copy of the range.
        """
        previous = self._silent_since
        self._silent_since = {}
        for row in survey.table.ranges:
            open_seconds = _choose_limit(row, max(repair_after, _MIN_OPEN_SECONDS))
            for replica in row.replicas:
                if replica.id not in survey.reports:
                    server = survey.get_server(replica.server)
                    since = self._silent_since[replica.id, server.is_up] = previous.get((replica.id, server.is_up), now)
                    if server.is_removed:
                        limit_seconds = 0.0
                    elif server.is_up:
                        limit_seconds = open_seconds
                    else:
                        limit_seconds = repair_after
                    yield _Wait(replica, since, limit_seconds)

    def _follow_newcomers(self, survey: Survey, now: float, repair_after: float) -> Iterator[_Wait]:
        """Yield the newcomers of ranges with a leader. The wait continues if one fails and starts again without progress."""
        previous = self._progress
        self._progress = {}
        for view in survey.list_ranges():
            for replica in view.newcomers if view.leader else ():
                index, since = previous.get(replica.id, (0, now))
                if (report := survey.reports.get(replica.id)) and report.last_index > index:
                    index = report.last_index
                    since = now
                self._progress[replica.id] = index, since
                limit = _choose_limit(view.row, max(repair_after, _MIN_STALL_SECONDS))
                yield _Wait(replica, since, limit + view.figures.size / _SLOW_BYTES_PER_SECOND)


def _choose_limit(row: Range, usual_seconds: float) -> float:
    """Return less time for the ranges of a restore. It gives up early, and its repetition must not choose the same server."""
    return _MIN_OPEN_SECONDS if row.phase == STAGED else usual_seconds
