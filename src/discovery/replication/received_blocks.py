"""Check of the entries that a follower receives, before they are stored: each command entry must be a block of known commands.

An entry that cannot be decoded could never be applied, not even after a restart. The check costs nothing extra: the decoded
commands are kept until the entry is applied.
"""

from collections.abc import Sequence
from typing import Final

from discovery.model import commands as c
from discovery.model.feature import Schema
from discovery.raft.core import Raft
from discovery.raft.errors import MalformedMessage
from discovery.raft.messages import AppendEntries, Entry, EntryKind

from .old_entries import OLD_ENTRY_ADVICE, needs_old_rules

_MAX_BYTES: Final = 4 << 20
"""Maximum total size, as encoded, of the blocks that are kept decoded in memory. Further blocks are decoded again when applied.
"""


class ReceivedBlocks:
    """Decoded blocks that are not applied yet, by index: term, encoded size and commands."""

    def __init__(self, schema: Schema) -> None:
        self._decode = schema.decode_block
        self._blocks: dict[int, tuple[int, int, Sequence[c.Command[object]]]] = {}
        self._bytes = 0

    def check(self, message: AppendEntries, raft: Raft) -> None:
        """Decode the entries that are new to the log. Raises `MalformedMessage`."""
        if message.term < raft.term:
            return
        for entry in message.entries:
            if entry.kind is EntryKind.COMMAND and raft.term_at(entry.index) != entry.term:
                self._add(entry)

    def take(self, entry: Entry) -> Sequence[c.Command[object]]:
        """Return the commands of an entry that is applied now."""
        found = self._blocks.pop(entry.index, None)
        if found is not None:
            self._bytes -= found[1]
            if found[0] == entry.term:
                return found[2]
        return self._decode(entry.data)

    def clear(self) -> None:
        self._blocks.clear()
        self._bytes = 0

    def _add(self, entry: Entry) -> None:
        try:
            commands = self._decode(entry.data)
        except (ValueError, RecursionError) as error:
            raise MalformedMessage(f"entry {entry.index}@{entry.term} is not a block of known commands: {error}") from None
        if needs_old_rules(commands):
            raise MalformedMessage(f"entry {entry.index}@{entry.term} {OLD_ENTRY_ADVICE}")
        replaced = self._blocks.pop(entry.index, None)
        if replaced is not None:
            self._bytes -= replaced[1]
        if self._bytes + len(entry.data) <= _MAX_BYTES:
            self._blocks[entry.index] = entry.term, len(entry.data), commands
            self._bytes += len(entry.data)
