"""Log commands and RPC methods for backing up and restoring ranges. `backups/` explains how they are used."""

from typing import Final

from discovery.model.commands import Command
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, QueryOptions, Request

from .spans import Span

STAGED: Final = "staged"
"""Phase of a new range that is being loaded from an archive. The range is removed if the restore fails."""
RESTORED: Final = "restored"
"""Phase of a staged range after the main group's state has been replaced, until the range serves its keys."""
RETIRED: Final = "retired"
"""Phase of a range that belongs to the state from before the restore."""


class Retire(Command[int], tag=74, frozen=True):
    """Command that makes a range drop its keys under `prefix` and ignore all further moves. The result is its state index."""

    prefix: str


class RemoveRetired(Command[None], tag=75, frozen=True):
    """Command that removes all retired ranges from the table.

    It raises the state index above `index`, the highest index that those ranges have reached.
    """

    index: int


class OpenViewRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for a point-in-time view of a range's rows. It fails with `Moved` unless the range owns exactly `span`."""

    span: Span = Span("", "")


class OpenViewReply(Record, frozen=True, kw_only=True):
    """Name of the view, address of the process that holds it, and size of its encoded snapshot in bytes."""

    view: str = ""
    address: str = ""
    size: int = 0


class ViewRequest(Request, frozen=True, kw_only=True):
    view: str = ""


OPEN_VIEW: Final = Method("Range.OpenView", OpenViewRequest, OpenViewReply, servers_only=True)
READ_VIEW: Final = Method("Range.ReadView", ViewRequest, bytes, servers_only=True)
"""Returns the next bytes of a view. This method and the next two are handled by the range process itself, not by a replica."""
HOLD_VIEW: Final = Method("Range.HoldView", ViewRequest, Empty, servers_only=True)
CLOSE_VIEW: Final = Method("Range.CloseView", ViewRequest, Empty, servers_only=True)

COMMANDS: Final = (Retire, RemoveRetired)
