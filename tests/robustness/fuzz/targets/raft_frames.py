"""Frames of Raft messages.

- The division of the stream into packets does not change the frames.
- Invalid messages raise `msgspec.MsgspecError`.
- Encoding and decoding a message again returns the same message.
"""

import asyncio

import msgspec

from discovery.base.identifiers import Address, ServerId
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    Server,
    SnapshotMeta,
    SnapshotProgress,
    TimeoutNow,
    VoteReply,
    decode,
    decode_configuration,
    encode,
    encode_configuration,
)
from discovery.transport.raft.frames import MAX_FRAME_BYTES, FrameConnection
from tests.robustness.fuzz.target import Target, divide


class _Transport(asyncio.Transport):
    aborted = False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def abort(self) -> None:
        self.aborted = True


class _Receiver(FrameConnection):
    def __init__(self) -> None:
        super().__init__()
        self.frames: list[bytes] = []
        self.connection_made(_Transport())

    def frames_received(self, frames: list[bytes]) -> None:
        self.frames += frames


def _split(stream: bytes) -> list[bytes]:
    frames = []
    while len(stream) >= 4:
        end = 4 + int.from_bytes(stream[:4])
        if end > len(stream) or end - 4 > MAX_FRAME_BYTES:
            break
        frames.append(stream[4:end])
        stream = stream[end:]
    return frames


def _check(data: bytes) -> None:
    stream, pieces = divide(data)
    receiver = _Receiver()
    for piece in pieces:
        receiver.data_received(piece)
        if receiver.transport.aborted:
            break
    else:
        assert receiver.frames == _split(stream)
    for frame in (*receiver.frames, stream):
        _check_frame(frame)


def _check_frame(frame: bytes) -> None:
    try:
        messages = decode(frame)
    except msgspec.MsgspecError:
        messages = []
    assert decode(encode(messages)) == messages
    try:
        configuration = decode_configuration(frame)
    except msgspec.MsgspecError:
        return
    assert decode_configuration(encode_configuration(configuration)) == configuration


_A, _B = ServerId("a"), ServerId("b")
_CONFIGURATION = Configuration((Server(_A, Address("10.0.0.1:8300")), Server(_B, Address("10.0.0.2:8300"), voter=False)))
_COMMON = (_A, _B, 3)
_MESSAGES: list[Message] = [
    AppendEntries(*_COMMON, 1, 1, 1, (Entry(2, 3, EntryKind.COMMAND, b"x"), Entry(3, 3, EntryKind.NOOP, b""))),
    AppendReply(*_COMMON, False, 9, 8, 2),
    Heartbeat(*_COMMON, 1, 7),
    HeartbeatReply(*_COMMON, 7),
    RequestVote(*_COMMON, 9, 2, pre_vote=True),
    VoteReply(*_COMMON, True),
    InstallSnapshot(*_COMMON, SnapshotMeta(9, 2, _CONFIGURATION, 4, 5, "00")),
    SnapshotProgress(*_COMMON),
    TimeoutNow(*_COMMON),
]


def _frame(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


TARGET = Target(
    _check,
    {type(message).__name__: b"\x09" + _frame(encode([message])) for message in _MESSAGES}
    | {
        "all in two frames": b"\x00" + _frame(encode(_MESSAGES)) + _frame(encode(_MESSAGES[:2])),
        "configuration": b"\x00" + encode_configuration(_CONFIGURATION),
    },
)
