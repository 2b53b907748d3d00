"""Writes in progress, and the messages that must wait for them."""

from collections import deque

from .errors import InvariantViolated
from .log import RaftLog
from .messages import HardState, Message
from .ready import Ready


class Persistence:
    """Queue of writes in progress, oldest first. `durable` is the term and vote known to be on disk."""

    def __init__(self, log: RaftLog, hard_state: HardState) -> None:
        self._log = log
        self.durable = hard_state
        self._submitted = hard_state
        self._messages: list[Message] = []
        self._writes: deque[tuple[int, HardState]] = deque()
        self._last_id = 0

    def send_when_durable(self, message: Message) -> None:
        """Send `message` when the current term, vote and entries are durable."""
        self._messages.append(message)

    def discard_messages(self) -> None:
        """Drop the messages that wait for the disk: their term has ended, or their entries will not be written."""
        self._messages.clear()

    def has_pending(self, term: int, vote: str) -> bool:
        """Return whether `start` has anything to do for this term and vote."""
        submitted = self._submitted
        is_changed = term != submitted.term or vote != submitted.vote
        return bool(self._messages) or self._log.writing < self._log.last_index or is_changed

    def start(self, ready: Ready, hard_state: HardState, *, with_entries: bool) -> None:
        """Start the next write: put the changed term and vote into `ready`, and with `with_entries` also the new log entries.

        Messages that wait for this write become `ready.messages_after_persist`. If there is no write to wait for, they become
        `ready.messages`, which the caller sends at once.
        """
        messages = self._messages
        self._messages = []
        new_state = hard_state != self._submitted
        new_entries = with_entries and self._log.has_unwritten()
        if not new_state and not new_entries and not (messages and self._writes):
            ready.messages += messages
            return
        ready.messages_after_persist = messages
        if new_state:
            ready.hard_state = self._submitted = hard_state
        ready.entries = self._log.start_write(with_entries=with_entries)
        self._last_id += 1
        ready.write_id = self._last_id
        self._writes.append((self._last_id, hard_state))

    def finish(self, write_id: int) -> None:
        """Record that this write and all earlier ones are durable. Raises `InvariantViolated` if it is not in progress."""
        if not self._writes or self._writes[0][0] != write_id:
            raise InvariantViolated(
                f"write {write_id} finished, but the writes in progress are {[write for write, _ in self._writes]}"
            )
        self.durable = self._writes.popleft()[1]
        self._log.finish_write()
