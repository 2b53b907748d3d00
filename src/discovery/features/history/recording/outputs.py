"""Selection of the outputs to record for checks that keep failing. This module does no I/O.

A check's reason can change while its status stays the same. But many checks print a time or a counter, so a row for each output
would fill the history. The first new output of a failure is therefore recorded at once, and the pause after each further one is
four times as long, up to a day. An output that arrives during a pause waits for its end, unless a newer one replaces it.
"""

from typing import Final

from discovery.features.history.records import SECOND, CatalogChanges, CheckRow
from discovery.model.records import PASSING

_GROWTH: Final = 4
_MAX_PAUSE: Final = 86_400 * SECOND


class OutputSamples:
    """Pauses and waiting outputs of the failing checks, for one run of the recorder."""

    def __init__(self) -> None:
        self._waiting: dict[str, CheckRow] = {}
        self._pauses: dict[str, tuple[int, int]] = {}
        """Length and end of the latest pause of each item, in microseconds."""

    def select(self, reply: CatalogChanges, now: int) -> list[CheckRow]:
        """Process the next reply, and return the rows that are due. The file may already have their output."""
        for row in reply.changes.checks:
            self._waiting.pop(row.item, None)
            self._pauses.pop(row.item, None)
        if reply.state is None:
            self._waiting.update((row.item, row) for row in reply.outputs)
        else:
            self._waiting = {row.item: row for row in reply.state.checks if row.status != PASSING}
            self._pauses = {item: pause for item, pause in self._pauses.items() if item in self._waiting}
        due = [item for item in self._waiting if item not in self._pauses or self._pauses[item][1] <= now]
        for item in due:
            length = min(_MAX_PAUSE, _GROWTH * self._pauses.get(item, (SECOND, 0))[0])
            self._pauses[item] = (length, now + length)
        return [self._waiting.pop(item) for item in due]
