"""Times and order of the history's rows.

Clients merge the rows of several tables, so they need one order for all rows. That order is the *sequence*, `time +
clock_offset`. The offset is 0 until the recorder's clock is set back by a minute or more. For example:

1. A row is stored at 12:00, with the offset 0.
2. The clock is set back by an hour.
3. The next row has the time 11:00 and an offset of about an hour. So it shows the corrected time, and still follows the first
   row.

State indexes cannot give the order, because a restore brings old indexes back. A counter would tell a client how many rows are
hidden from it. It would also put all keys after all checks when the recorder catches up, because it reads them separately.
"""

import sqlite3
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from discovery.features.history import records as r

_LIVE_DELAY: Final = 1_200_000
"""Maximum age in microseconds at which a change gets the recorder's current time. The server's time has only whole seconds."""
_CLOCK_JUMP: Final = 60 * r.SECOND
"""Minimum step back of the clock after which the times of rows go back too.

After a smaller step, each row is a microsecond later than the previous one, until the clock has caught up.
"""


class RowClock:
    """Clock that gives new rows their times, so that they follow the rows in the file. It blocks, and raises `sqlite3.Error`."""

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
        """Latest sequence for the catalog with its checks, for keys, and for objects.

        The recorder reads these three separately.
        """

    def stamp(self, rows: Sequence[r.Row], now: int, *, is_one_change: bool = False) -> list[r.Row]:
        """Return `rows` with their final `time` and `clock_offset`.

        The rows must be oldest first, and be either all keys, all objects, or all checks and registrations. Checks and
        registrations with the same state index get the same time, so that no state between them appears to have existed. With
        `is_one_change`, all of them get the same time.
        """
        if not rows:
            return []
        times = []
        following = now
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
