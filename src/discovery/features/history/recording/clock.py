"""Times and order of the rows of the history.

The order is that of `time + clock_offset`, which clients get as `Sequence`. Indexes do not give the order, because a restore
brings old ones back. A counter would tell a client how many rows are hidden from it, and would put the keys after all checks when
the recorder catches up, because it reads them separately.
"""

import sqlite3
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from discovery.features.history import records as r

_LIVE_DELAY: Final = 1_200_000
"""Time after the start of a change's second within which the recorder's own clock is more exact."""
_CLOCK_JUMP: Final = 60 * r.SECOND
"""Step back of the clock from which times go back too. After a smaller one, they wait for the clock."""


class RowClock:
    """Clock that continues after the newest rows of a file. Its methods block, and raise `sqlite3.Error`."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        newest = "SELECT time + clock_offset, clock_offset FROM {} ORDER BY id DESC LIMIT 1"
        last = {table: connection.execute(newest.format(table)).fetchone() or (0, 0) for table in r.TABLES}
        self._offset: int = max(offset for _, offset in last.values())
        self._last: dict[str, int] = {
            r.CATALOG: max(last[r.CHECKS][0], last[r.CATALOG][0]),
            r.KV: last[r.KV][0],
            r.OBJECTS: last[r.OBJECTS][0],
        }
        """Last sequence of each kind that the recorder reads separately."""

    def stamp(self, rows: Sequence[r.Row], now: int, *, is_one_change: bool = False) -> list[r.Row]:
        """Return new rows of keys, of objects, or of checks and catalog with their times. They must be in order.

        Checks and registrations with the same index get the same time, so that no state between them appears to have existed.
        """
        if not rows:
            return []
        times, following = [], now
        for row in reversed(rows):
            if row.time:
                following = now if now < row.time + _LIVE_DELAY else row.time
            times.append(following)
        newest = max(self._last.values())
        if newest - self._offset >= now + _CLOCK_JUMP:
            self._offset = newest + 1 - min(times)
            # A start in the future would make readers drop all rows until then.
            self._connection.execute("UPDATE totals SET complete_since = min(complete_since, ?)", [now])
        kind = {r.KeyRow: r.KV, r.ObjectRow: r.OBJECTS}.get(type(rows[0]), r.CATALOG)
        stamped: list[r.Row] = []
        for row, time in zip(rows, reversed(times), strict=True):
            if kind != r.CATALOG or not stamped or not (is_one_change or row.state_index == stamped[-1].state_index):
                self._last[kind] = max(self._last[kind] + 1, time + self._offset, newest + 1 if time == now else 0)
            stamped.append(replace(row, time=self._last[kind] - self._offset, clock_offset=self._offset))
        return stamped
