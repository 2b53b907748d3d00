"""RPC methods that the leader of one group calls on the leader of another (`logic/group_leader.py`).

Commands and chunks are sent in the log's encoding, so that they arrive unaltered.
"""

from typing import Final

from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, IndexedSessions, QueryOptions, Request
from discovery.syntax.field_names import always, new_list

from .routing import RoutesReply


class StepRequest(Request, frozen=True, kw_only=True):
    """Request to commit one encoded move command. The reply is the encoded result."""

    command: bytes = b""


class ChunkRequest(Request, frozen=True, kw_only=True):
    """Request for the chunk at an encoded `Cursor`. The reply is an encoded `Chunk` or None."""

    move_id: int = 0
    attempt: int = 0
    cursor: bytes = b""


class SessionsRequest(QueryOptions, frozen=True, kw_only=True):
    ids: list[str] = always(new_list)


class HandOverRequest(Request, frozen=True, kw_only=True):
    """Request from the controller to a range's leader to transfer leadership to the given replica."""

    replica_id: int = 0


HAND_OVER: Final = Method("Range.HandOver", HandOverRequest, Empty, write=True, servers_only=True)
"""Only ranges serve this method, so it is not in `METHODS`."""
CONFIRMATION_AGE: Final = Method("Range.ConfirmationAge", Empty, float, servers_only=True)
"""Returns the seconds since the server was last confirmed (`logic/freshness.py`), or infinity. Only range processes serve it."""
MOVE_STEP: Final = Method("Range.MoveStep", StepRequest, bytes, write=True, servers_only=True)
MOVE_CHUNK: Final = Method("Range.MoveChunk", ChunkRequest, bytes, servers_only=True)
FIND_SESSIONS: Final = Method("Range.FindSessions", SessionsRequest, IndexedSessions, servers_only=True)
"""Returns the requested sessions that exist, with the index of the full session list."""
READ_TABLE: Final = Method("Range.ReadTable", QueryOptions, RoutesReply, servers_only=True)

METHODS: Final = (MOVE_STEP, MOVE_CHUNK, FIND_SESSIONS, READ_TABLE)
