"""Log commands and RPC methods for backups of ranges. `backups/` describes their use."""

from typing import Any, Final

import msgspec

from discovery.model.methods import Method
from discovery.model.records import Record
from discovery.model.requests import Empty, QueryOptions, Request

from .spans import Span

STAGED: Final = "staged"
"""Phase of a new range that receives the rows of an archive. It is removed if the restore fails."""
RESTORED: Final = "restored"
"""Phase of that range from the replacement of the main state until it serves its keys."""
RETIRED: Final = "retired"
"""Phase of a range of the replaced state."""


class Retire(msgspec.Struct, array_like=True, tag=74, frozen=True):
    """End of a range with keys under `prefix`. It drops them, and ignores all moves. The result is its state index."""

    prefix: str


class RemoveRetired(msgspec.Struct, array_like=True, tag=75, frozen=True):
    """Removal of all retired ranges from the table, at a state index above `index`, which is the highest of theirs."""

    index: int


class OpenViewRequest(QueryOptions, frozen=True, kw_only=True):
    """Request to hold the present rows of a range under the name `view`. It fails unless the range owns exactly `span`."""

    view: str = ""
    span: Span = Span("", "")


class OpenViewReply(Record, frozen=True, kw_only=True):
    size: int = 0
    """Bytes of the encoded snapshot."""


class ReadViewRequest(Request, frozen=True, kw_only=True):
    """Request for the bytes of a view from `offset` on. Reads are in order, and only the last one may be repeated."""

    view: str = ""
    offset: int = 0


class ReadViewReply(Record, frozen=True, kw_only=True):
    data: bytes = b""


class HoldViewRequest(Request, frozen=True, kw_only=True):
    """Request to release a view after `seconds`, unless another such request arrives."""

    view: str = ""
    seconds: float = 0.0


OPEN_VIEW: Final = Method("Range.OpenView", OpenViewRequest, OpenViewReply, servers_only=True)
READ_VIEW: Final = Method("Range.ReadView", ReadViewRequest, ReadViewReply, servers_only=True)
HOLD_VIEW: Final = Method("Range.HoldView", HoldViewRequest, Empty, servers_only=True)

COMMANDS: Final = (Retire, RemoveRetired)
METHODS: Final[tuple[Method[Any, Any], ...]] = (OPEN_VIEW, READ_VIEW, HOLD_VIEW)
