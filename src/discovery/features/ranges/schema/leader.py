"""RPC methods by which the leader of one group calls the leader of another (`logic/group_leader.py`).

Commands and chunks travel in the encoding of the log, so that they arrive exactly as they were created.
"""

from typing import Final

from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, IndexedSessions, QueryOptions, Request
from discovery.syntax.field_names import always, new_list

from .routing import RoutesReply


class StepRequest(Request, frozen=True, kw_only=True):
    """Command of a move. The reply is its encoded result."""

    command: bytes = b""


class ChunkRequest(Request, frozen=True, kw_only=True):
    """Read of the chunk at an encoded `Cursor`. The reply is the encoded `Chunk`, or None."""

    move_id: int = 0
    attempt: int = 0
    cursor: bytes = b""


class SessionsRequest(QueryOptions, frozen=True, kw_only=True):
    ids: list[str] = always(new_list)


class HandOverRequest(Request, frozen=True, kw_only=True):
    """Request of the controller that a range's leader transfer its leadership to a replica."""

    replica_id: int = 0


HAND_OVER: Final = Method("Range.HandOver", HandOverRequest, Empty, write=True, servers_only=True)
"""Only ranges have it, so it is not in `METHODS`."""
CONFIRMATION_AGE: Final = Method("Range.ConfirmationAge", Empty, float, servers_only=True)
"""Seconds since the server of a range process was confirmed (`logic/freshness.py`), or infinity. Only these processes have it."""
MOVE_STEP: Final = Method("Range.MoveStep", StepRequest, bytes, write=True, servers_only=True)
MOVE_CHUNK: Final = Method("Range.MoveChunk", ChunkRequest, bytes, servers_only=True)
FIND_SESSIONS: Final = Method("Range.FindSessions", SessionsRequest, IndexedSessions, servers_only=True)
"""Those of the sessions that exist, with the index of the list of all sessions."""
READ_TABLE: Final = Method("Range.ReadTable", QueryOptions, RoutesReply, servers_only=True)

METHODS: Final = (MOVE_STEP, MOVE_CHUNK, FIND_SESSIONS, READ_TABLE)
