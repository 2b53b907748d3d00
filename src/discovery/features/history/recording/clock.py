"""Timestamps and ordering of history rows.

Clients merge rows from several tables, so they need a single order across all rows. Rows are ordered by their *sequence*, which
is `time + clock_offset`. The offset stays 0 unless the recorder's clock is set back by a minute or more. For example:

1. A row is stored at 12:00 with an offset of 0.
2. The clock is set back by an hour.
3. The next row gets the time 11:00 and an offset of about an hour. It shows the corrected time, but still sorts after the first
   row.

Ordering by state index would not work, because a restore brings back old indexes. A counter would reveal how many rows are hidden
from a client. It would also sort all keys after all checks when the recorder catches up, because they are read separately.
"""

import sqlite3
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from discovery.features.history import records as r

_LIVE_DELAY: Final = 1_200_000
"""Age in microseconds below which a change is stamped with the recorder's clock, because server times have only whole seconds."""
_CLOCK_JUMP: Final = 60 * r.SECOND
"""Smallest backward clock step, in microseconds, that also moves row times back.

After a smaller step, each row is stamped one microsecond after the previous row until the clock catches up.
"""


class RowClock:
    """Clock that timestamps new rows so that they sort after the stored ones. It blocks, and raises `sqlite3.Error`."""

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
        """Latest sequence in each of the three streams that the recorder reads: the catalog (with checks), keys, and objects."""

    def stamp(self, rows: Sequence[r.Row], now: int, *, is_one_change: bool = False) -> list[r.Row]:
        """Return `rows` with their final `time` and `clock_offset`.

        The rows must be oldest first, and must all come from one stream: keys, objects, or checks and registrations. Checks and
        registrations with the same state index get the same time, so that readers never see an intermediate state that did not
        exist. With `is_one_change`, all checks and registrations get the same time.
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
            # If the history's start time were left in the future, readers would drop all rows before it.
            self._connection.execute("UPDATE totals SET complete_since = min(complete_since, ?)", [now])
        kind = {r.KeyRow: r.KV, r.ObjectRow: r.OBJECTS}.get(type(rows[0]), r.CATALOG)
        stamped: list[r.Row] = []
        for row, time in zip(rows, reversed(times), strict=True):
            if kind != r.CATALOG or not stamped or not (is_one_change or row.state_index == stamped[-1].state_index):
                self._last[kind] = max(self._last[kind] + 1, time + self._offset, newest + 1 if time == now else 0)
            stamped.append(replace(row, time=self._last[kind] - self._offset, clock_offset=self._offset))
        return stamped
