"""Raft connections of an attacker, who knows everything that servers publish, but not the cluster id."""

import contextlib
import hashlib
import socket
import struct
import zlib
from collections.abc import Iterator, Sequence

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
    encode,
    encode_configuration,
)
from discovery.transport.connection_types import RAFT
from discovery.transport.raft.hello import FORMAT
from tests.framework.agents import SERVER_PORT, Agent


def encode_frame(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def encode_hello(server_id: str, **changes: object) -> bytes:
    """Return the first frame of a server that knows no cluster id."""
    hello = {"format": FORMAT, "cluster": "dc1", "server_id": server_id, "snapshot": False, "receiver": "", **changes}
    return encode_frame(msgspec.msgpack.encode(hello))


def forge_messages(sender: str, target: str, term: int, last_index: int) -> Iterator[tuple[str, Message]]:
    """Yield messages of all kinds, with a name for each."""
    members = encode_configuration(Configuration((Server(ServerId(sender), Address("127.0.0.1:1")),)))
    for later in (0, 1, 1 << 40):
        at = term + later
        position = last_index, term
        yield "heartbeat", Heartbeat(ServerId(sender), ServerId(target), at, 0, 1)
        yield "heartbeat with commit", Heartbeat(ServerId(sender), ServerId(target), at, last_index + 100, 1)
        yield (
            "garbage",
            AppendEntries(
                ServerId(sender),
                ServerId(target),
                at,
                *position,
                last_index + 1,
                (Entry(last_index + 1, at, EntryKind.COMMAND, b"garbage"),),
            ),
        )
        yield (
            "members",
            AppendEntries(
                ServerId(sender),
                ServerId(target),
                at,
                *position,
                last_index + 1,
                (Entry(last_index + 1, at, EntryKind.CONFIGURATION, members),),
            ),
        )
        yield "vote", RequestVote(ServerId(sender), ServerId(target), at, last_index + 9, at, transfer=True)
        yield "vote reply", VoteReply(ServerId(sender), ServerId(target), at, granted=True)
        yield "reply", AppendReply(ServerId(sender), ServerId(target), at, True, last_index + 9)
        yield "heartbeat reply", HeartbeatReply(ServerId(sender), ServerId(target), at, 1 << 40)
        yield "timeout", TimeoutNow(ServerId(sender), ServerId(target), at)
        yield "progress", SnapshotProgress(ServerId(sender), ServerId(target), at)
        yield (
            "snapshot",
            InstallSnapshot(ServerId(sender), ServerId(target), at, forge_snapshot(sender, at, last_index + 1000, b"")),
        )


def forge_snapshot(sender: str, term: int, index: int, state: bytes) -> SnapshotMeta:
    configuration = Configuration((Server(ServerId(sender), Address("127.0.0.1:1")),))
    return SnapshotMeta(index, term, configuration, 1, len(state), hashlib.sha256(state).hexdigest())


def snapshot_frames(header: InstallSnapshot, state: bytes) -> list[bytes]:
    """Return the frames that transfer a snapshot."""
    checksum = zlib.crc32(state)
    return [
        encode_frame(b"\0" + msgspec.msgpack.encode(header)),
        encode_frame(struct.pack(">BQI", 1, 0, checksum) + state),
        encode_frame(struct.pack(">BQI", 2, len(state), checksum)),
    ]


def send(agent: Agent, data: bytes, *, source: str = "") -> None:
    """Connect to the server port, optionally from `source`, send `data`, and wait until the server closes the connection."""
    port = (agent.address, SERVER_PORT)
    with (
        socket.create_connection(port, timeout=10, source_address=(source, 0)) as connection,
        contextlib.suppress(ConnectionError),
    ):
        connection.sendall(bytes([RAFT]) + data)
        while connection.recv(65536):
            pass


def send_messages(agent: Agent, hello: bytes, messages: Sequence[Message], *, source: str = "") -> None:
    send(agent, hello + encode_frame(encode(messages)), source=source)


def raft_state(agent: Agent) -> tuple[str, int, int]:
    """Return what an agent publishes: its server id, its term and the last index of its log."""
    document = agent.http("GET", "/v1/agent/self")
    raft = document["Stats"]["raft"]
    return document["Config"]["NodeID"], int(raft["term"]), int(raft["last_log_index"])
