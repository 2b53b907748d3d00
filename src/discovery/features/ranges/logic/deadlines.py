"""Timeouts for replicas that do not report or do not catch up. All times are monotonic seconds.

A replica that misses its deadline is *overdue*, and the controller replaces it. If its server is up, that server is then
*avoided* for a while: it gets new replicas only as a last resort.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from discovery.features.ranges.schema import Range, RangeReplica
from discovery.features.ranges.schema.backups import STAGED

from .survey import Survey

_MIN_OPEN_SECONDS: Final = 60.0
"""Minimum time for a running server to start a range process and load a replica, even if `repair_after` is shorter."""
_MIN_STALL_SECONDS: Final = 600.0
_SLOW_BYTES_PER_SECOND: Final = 1 << 20
"""Assumed snapshot transfer rate. A log does not advance while a snapshot is received, so larger ranges get extra time."""
_AVOIDANCE_FACTOR: Final = 12
"""A server is avoided for this multiple of the timeout that it missed. With the default `repair_after`, that is an hour."""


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
        """When each replica stopped reporting, by replica id and whether its server is up.

        A server that returns thus restarts the timer, and has time to open the replica.
        """
        self._progress: dict[int, tuple[int, float]] = {}
        """Highest log index of each replica that is not a voter yet, and when that index was first reported, by replica id."""

    def reset(self) -> None:
        """Restart all timers. Servers stay avoided, even if a failed restore has left no ranges."""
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
        """Yield the replicas that did not report. A replica on a removed server is overdue immediately.

        That is safe because it remains a voter until its replacement is promoted. If the server's removal was a mistake or is
        reverted, the only cost is one extra copy of the range.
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
        """Yield the replicas that are not voters yet, in ranges that have a leader.

        Only log progress resets a replica's timer, so restarting the replica does not.
        """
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
    """Return the timeout for a range's replicas, which is shorter while a restore stages the range.

    A restore times out early. By then the server must be marked as avoided, so that a retry does not choose it again.
    """
    return _MIN_OPEN_SECONDS if row.phase == STAGED else usual_seconds
