"""Detection of log entries from before release 0.5.0, which the store must not apply as they are.

Those releases logged a write first, and their store then checked the rules. So their logs contain writes that were rejected.
Our store has no such rules. It would accept these writes, and silently reach another state.

A server therefore converts its own log when it starts (`log_conversion`), and rejects such an entry from a leader that has not
been upgraded (`received_blocks`). Since release 0.5.0, the leader sets `is_admitted` in all commands that it writes.
"""

from collections.abc import Iterable
from typing import Final

from discovery.model import commands as c

OLD_ENTRY_ADVICE: Final = (
    "was written before release 0.5.0, and the leader has not converted it. Stop all servers, and start them"
    " with this release (docs/operations/upgrade.md)"
)
"""End of an error message that begins with the entry."""


def needs_old_rules(commands: Iterable[c.Command[object]]) -> bool:
    """Return whether the release that wrote a block may have rejected one of its commands by a rule."""
    for command in commands:
        # The test of the type only saves time.
        if type(command) is c.KV or getattr(command, "is_admitted", True):
            continue
        # In a transaction, only services had rules. So the log of a range, which has only keys, needs no conversion.
        if not isinstance(command, c.Txn) or any(op.service is not None for op in command.request.ops):
            return True
    return False
