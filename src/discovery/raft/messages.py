"""Messages between Raft servers, and the records they store on disk.

All of them are encoded as msgpack arrays. A frame is a list of messages to one peer: all that were created in one loop
iteration. Every message contains its sender, its target and the sender's term. Pre-vote requests contain the term of the
planned election.
"""

import enum
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from discovery.base.identifiers import Address, ServerId

Number = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
"""Index, term or sequence number. The maximum is well below the largest signed 64-bit number, which the log can store."""


class EntryKind(enum.IntEnum):
    COMMAND = 0
    NOOP = 1
    CONFIGURATION = 2


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Entry of the replicated log. `data` is opaque to Raft unless the kind is CONFIGURATION."""

    index: Number
    term: Number
    kind: EntryKind
    data: bytes


UNKNOWN_VOTE: Final = "?"
"""Value that a server stores as its vote while it is being rebuilt after the loss of its log (see `core`).

It applies to every term, and is not the ID of any server.
"""


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Highest known term and the vote in that term ("" = none, or `UNKNOWN_VOTE`). Both must survive a restart."""

    term: int = 0
    vote: str = ""


class Server(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Member of the cluster. A non-voter (learner) receives the log but does not count towards any majority."""

    id: ServerId
    address: Address
    voter: bool = True


class Configuration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Members of the cluster, as stored in a log entry.

    `cluster_id` is the random id of the cluster, which only its servers know. It is empty until the first leader has created it.
    """

    servers: tuple[Server, ...] = ()
    cluster_id: str = ""

    def get(self, server_id: ServerId) -> Server | None:
        return next((server for server in self.servers if server.id == server_id), None)

    def voters(self) -> frozenset[ServerId]:
        return frozenset(server.id for server in self.servers if server.voter)

    def ids(self) -> frozenset[ServerId]:
        return frozenset(server.id for server in self.servers)


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Description of a snapshot: the log prefix it replaces, the members at that point, and how to verify its data.

    `configuration_index` is the index of the entry that contains the configuration. `size` is in bytes, `checksum` is
    SHA-256 in hex.
    """

    index: Number
    term: Number
    configuration: Configuration
    configuration_index: Number
    size: Number = 0
    checksum: str = ""


class DiskReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Report of a follower to the leader about its disk and its state. The Raft core only delivers it.

    - `can_lead` is true if the follower has ample disk space, and no other reason to decline the leadership.
    - `is_resting` is true if the follower has recently given up the leadership because of its disk or network.
    - Almost all recent writes to its log took between `min_write_seconds` and `max_write_seconds`. The maximum is None if it is
      unknown.
    - If the follower's state is out of date, `condition` names the reason, and `since` is the Unix time when this began.
      Otherwise `condition` is empty.
    - `has_gossip` tells whether the follower's gossip works. It is None if that is unknown or has just changed.
    - If the follower cannot call the leader, `better_leaders` lists the voters that it can call.
    - `memory_percent` is the follower's level of memory use.
    """

    can_lead: bool = False
    is_resting: bool = False
    max_write_seconds: Annotated[float, msgspec.Meta(ge=0)] | None = None
    min_write_seconds: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    condition: str = ""
    since: Annotated[int, msgspec.Meta(ge=0, le=1 << 36)] = 0
    has_gossip: bool | None = None
    better_leaders: tuple[ServerId, ...] = ()
    memory_percent: Annotated[int, msgspec.Meta(ge=0)] = 0


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """Common fields of all messages."""

    sender: Annotated[ServerId, msgspec.Meta(min_length=1)]
    target: ServerId
    term: Number


class AppendEntries(Envelope, frozen=True, array_like=True, tag=1):
    """Entries that follow (`prev_index`, `prev_term`), and the leader's commit index.

    With `is_notice`, there are no entries and the follower has already acknowledged `prev_index`, so it only replies to reject.
    """

    prev_index: Number
    prev_term: Number
    commit: Number
    entries: tuple[Entry, ...] = ()
    is_notice: bool = False


class AppendReply(Envelope, frozen=True, array_like=True, tag=2):
    """Reply to an append or a snapshot.

    After a success, the sender's log up to `index` is durable and equal to the leader's.

    After a rejection, `index` repeats the `prev_index` of the rejected append. `hint_index` and `hint_term` name the sender's
    last entry at or before that index whose term is not above the append's `prev_term`. `hint_term` is 0 if the sender has no
    such entry.

    `rebuild_id` is 0 unless the sender is being rebuilt.
    """

    success: bool
    index: Number
    hint_index: Number = 0
    hint_term: Number = 0
    rebuild_id: Number = 0


class Heartbeat(Envelope, frozen=True, array_like=True, tag=3):
    """Heartbeat of the leader.

    `sequence` is the number of the heartbeat round. A reply with this number confirms that the follower knew no newer leader when
    the round was sent. `commit_term` is the term of the entry at `commit`, or 0 if the leader no longer has that entry.
    `finished_rebuild_id` tells the receiver that its rebuild with this ID is finished. `unanswered_ms` is the time since the
    receiver's last reply, if that exceeds the election timeout. Such a follower gets no entries.
    """

    commit: Number
    sequence: Number
    commit_term: Number = 0
    finished_rebuild_id: Number = 0
    unanswered_ms: Number = 0


class HeartbeatReply(Envelope, frozen=True, array_like=True, tag=4):
    """Reply to a heartbeat. `rebuild_id` is 0 unless the sender is being rebuilt."""

    sequence: Number
    rebuild_id: Number = 0
    disk: DiskReport | None = None


class RequestVote(Envelope, frozen=True, array_like=True, tag=5):
    """Request for a vote.

    `transfer` is true if the leader has chosen the candidate as its successor. Voters may then grant their vote even though they
    have recently heard from the leader.
    """

    last_index: Number
    last_term: Number
    pre_vote: bool = False
    transfer: bool = False


class VoteReply(Envelope, frozen=True, array_like=True, tag=6):
    """Reply to a vote request. A grant contains the term of the request, a rejection the voter's own term."""

    granted: bool
    pre_vote: bool = False
    is_rebuilding: bool = False


class InstallSnapshot(Envelope, frozen=True, array_like=True, tag=7):
    """Header of a snapshot stream. The receiver passes it to the core when the whole file is verified and durable.

    The header is never sent as an ordinary Raft message, because its receiver would look for a file that it has not received.
    """

    meta: SnapshotMeta


class SnapshotProgress(Envelope, frozen=True, array_like=True, tag=8):
    """Notice to a follower's core that a snapshot chunk has arrived. It resets the election timer like a heartbeat."""


class TimeoutNow(Envelope, frozen=True, array_like=True, tag=9):
    """Request of the leader to start an election at once, which completes a leadership transfer."""


PeerMessage = AppendEntries | AppendReply | Heartbeat | HeartbeatReply | RequestVote | VoteReply | TimeoutNow
"""Message that a server sends to another one."""

Message = PeerMessage | InstallSnapshot | SnapshotProgress
"""Message that the core processes."""


_encoder = msgspec.msgpack.Encoder()
_frame_decoder = msgspec.msgpack.Decoder(list[PeerMessage])
_configuration_decoder = msgspec.msgpack.Decoder(Configuration)


def encode(messages: Iterable[Message]) -> bytes:
    """Return one frame that contains all `messages` in order."""
    return _encoder.encode(list(messages))


def decode(frame: bytes | bytearray | memoryview) -> list[PeerMessage]:
    """Return the messages of a frame. Raise `msgspec.DecodeError` (a `ValueError`) if the frame is invalid."""
    return _decode(_frame_decoder, frame)


def encode_configuration(configuration: Configuration) -> bytes:
    return _encoder.encode(configuration)


def decode_configuration(data: bytes) -> Configuration:
    """Return the configuration in `data`. Raise `msgspec.DecodeError` if `data` is invalid."""
    return _decode(_configuration_decoder, data)


def _decode[T](decoder: msgspec.msgpack.Decoder[T], data: bytes | bytearray | memoryview) -> T:
    try:
        return decoder.decode(data)
    except (UnicodeDecodeError, RecursionError) as error:
        # msgspec raises these for invalid text and for deeply nested values.
        raise msgspec.DecodeError(str(error)) from error
