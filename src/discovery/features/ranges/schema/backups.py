"""Log commands and RPC methods for backups of ranges. `backups/` describes their use."""

from typing import Final

from discovery.model.commands import Command
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, QueryOptions, Request

from .spans import Span

STAGED: Final = "staged"
"""Phase of a new range that receives the rows of an archive. It is removed if the restore fails."""
RESTORED: Final = "restored"
"""Phase of that range from the replacement of the main state until it serves its keys."""
RETIRED: Final = "retired"
"""Phase of a range of the replaced state."""


class Retire(Command[int], tag=74, frozen=True):
    """End of a range with keys under `prefix`. It drops them, and ignores all moves. The result is its state index."""

    prefix: str


class RemoveRetired(Command[None], tag=75, frozen=True):
    """Removal of all retired ranges from the table, at a state index above `index`, which is the highest of theirs."""

    index: int


class OpenViewRequest(QueryOptions, frozen=True, kw_only=True):
    """Request to hold the current rows of a range. It fails with `Moved` unless the range owns exactly `span`."""

    span: Span = Span("", "")


class OpenViewReply(Record, frozen=True, kw_only=True):
    """Name of a view, address of the process that holds it, and bytes of its encoded snapshot."""

    view: str = ""
    address: str = ""
    size: int = 0


class ViewRequest(Request, frozen=True, kw_only=True):
    view: str = ""


OPEN_VIEW: Final = Method("Range.OpenView", OpenViewRequest, OpenViewReply, servers_only=True)
READ_VIEW: Final = Method("Range.ReadView", ViewRequest, bytes, servers_only=True)
"""Returns the next bytes of a view. The process executes this method and the next two, not a replica."""
HOLD_VIEW: Final = Method("Range.HoldView", ViewRequest, Empty, servers_only=True)
CLOSE_VIEW: Final = Method("Range.CloseView", ViewRequest, Empty, servers_only=True)

COMMANDS: Final = (Retire, RemoveRetired)
