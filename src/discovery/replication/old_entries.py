"""Detection of log entries from before release 0.5.0, which this release must not apply.

Those releases logged a write first, and their store then checked the rules. So their logs contain writes that were rejected.
Our store has no such rules. It would accept these writes, and silently reach another state.

A server therefore checks its own log at each start (`raft_node`), and each entry from a leader (`received_blocks`). Release 0.5.0
sets `is_admitted` in all commands that it writes. It can also apply the old entries, and replace them with a snapshot.
"""

from collections.abc import Iterable
from typing import Final

from discovery.model import commands as c

OLD_ENTRY_ADVICE: Final = (
    "was written before release 0.5.0, and this release cannot apply it. Run 0.5.0 on each server with"
    " -hcl='raft_snapshot_threshold = 1 raft_trailing_logs = 1' until it logs \"snapshot taken\","
    " then remove these settings and upgrade (docs/operations/upgrade.md)"
)
"""End of an error message that begins with the entry."""


def needs_old_rules(commands: Iterable[c.Command[object]]) -> bool:
    """Return whether the release that wrote a block may have rejected one of its commands by a rule."""
    for command in commands:
        # The test of the type only saves time.
        if type(command) is c.KV or getattr(command, "is_admitted", True):
            continue
        # In a transaction, only services had rules. So the log of a range, which has only keys, never needs a snapshot.
        if not isinstance(command, c.Txn) or any(op.service is not None for op in command.request.ops):
            return True
    return False
