"""Encoding and decoding of TCP streams. Each side sends one message: a push/pull, a ping or ack, a user message or an error.

`0A length payload` (encryption) may contain `09 {Algo, Buf}` (compression), which may contain the message. A push/pull consists
of a header, the announced number of node maps, and the user state as raw bytes.
"""

from collections.abc import Generator, Iterator
from typing import Any, Final

import msgpack
import msgspec

from .codec import (
    MAX_STREAM_BYTES,
    UNPACK_ERRORS,
    ContainerLimit,
    MalformedMessage,
    decompress_message_in_steps,
    encode,
    pack,
    to_struct,
)
from .messages import Ack, Compressed, ErrorResponse, Kind, NodeRecord, Ping, PushPullHeader, UserMessageHeader, WireStruct
from .security import MAX_STREAM_PAYLOAD_BYTES, STREAM_HEADER_BYTES, CannotDecrypt, Protection, encode_stream_header

MAX_NODES: Final = 1 << 20
MAX_COMPRESSED_BYTES: Final = 4 << 20
MAX_USER_STATE_BYTES: Final = 20 << 20
_MIN_NODES: Final = 1024
_MIN_NODES_OF_CLUSTER: Final = 65_536
_INLINE_BYTES: Final = 4096
"""Compressed size up to which a message is decompressed at once. That takes about a millisecond."""
_NODES_PER_STEP: Final = 512
_MAX_ITEMS: Final = 64
"""Maximum number of entries in each map or list on a stream, except in the user state."""
_MAX_CONTAINERS: Final = 8
"""Maximum number of maps and lists inside one struct. memberlist's own structs contain none."""


class StreamLimits(msgspec.Struct, frozen=True):
    """Limits for received streams. `nodes` is the highest number of nodes in a push/pull. The other limits follow from it."""

    nodes: int = MAX_NODES

    @classmethod
    def for_pool(cls, members: int) -> StreamLimits:
        """Return the limits for a push/pull of a pool in which this node knows `members` members."""
        return cls(min(max(_MIN_NODES, 4 * members), MAX_NODES))

    @classmethod
    def for_unknown_pool(cls, members: int) -> StreamLimits:
        """Return the limits for the response to a join, which contains all members of the other cluster."""
        return cls(min(max(_MIN_NODES_OF_CLUSTER, 4 * members), MAX_NODES))

    @property
    def compressed_bytes(self) -> int:
        """Maximum size of a received message before decompression. Clusters need about 100 bytes for each node."""
        return min((128 << 10) + 128 * self.nodes, MAX_COMPRESSED_BYTES)

    @property
    def user_state_bytes(self) -> int:
        """Maximum size of Serf's part of a push/pull: names and times of the members, and recent user events."""
        return min((512 << 10) + 128 * self.nodes, MAX_USER_STATE_BYTES)

    @property
    def stream_bytes(self) -> int:
        """Maximum size of the whole message after decompression. A node has up to 512 bytes of metadata."""
        return min(self.user_state_bytes + 1024 * self.nodes, MAX_STREAM_BYTES)


class StreamError(ValueError):
    """Invalid or rejected content of a stream. The text is sent to the peer."""


class PushPull(msgspec.Struct, frozen=True):
    """State that one side of a push/pull sends. `join` is set while a node joins."""

    join: bool
    nodes: list[NodeRecord]
    user_state: bytes

    @property
    def is_short(self) -> bool:
        """Whether this request has only the sender's record, and possibly the receiver's. Others always have a user state."""
        return not self.join and not self.user_state and 1 <= len(self.nodes) <= 2


class UserMessage(msgspec.Struct, frozen=True):
    data: bytes


StreamMessage = PushPull | UserMessage | Ping | Ack | ErrorResponse


def encode_push_pull(push_pull: PushPull) -> bytes:
    return join_push_pull(list(map(pack, push_pull.nodes)), push_pull.user_state, join=push_pull.join)


def join_push_pull(records: list[bytes], user_state: bytes, *, join: bool) -> bytes:
    """Return a push/pull whose records are already encoded."""
    header = PushPullHeader(nodes=len(records), user_state_len=len(user_state), join=join)
    return b"".join((bytes((Kind.PUSH_PULL,)), pack(header), *records, user_state))


def encode_error(text: str) -> bytes:
    return encode(ErrorResponse(text))


class StreamParser:
    """Incremental parser for the message of a stream.

    Large compressed messages take long to process. `has_work` is set then: run `work`, which may happen in another thread, and
    call `feed` again afterwards, without data.
    """

    def __init__(self, protection: Protection, limits: StreamLimits | None = None) -> None:
        self._protection = protection
        self._limits = limits or StreamLimits()
        self._container_limit = ContainerLimit(_MAX_CONTAINERS)
        self._unpacker = self._create_unpacker()
        self._is_complete = False
        self._received_bytes = 0
        self._message: StreamMessage | None = None
        self._error: str | None = None
        """Text of the parse error, if any.

        The exception is not stored, because its traceback would keep the received data in memory.
        """
        self.has_work = False
        self._steps = self._parse()
        next(self._steps)

    def feed(self, data: bytes) -> StreamMessage | None:
        """Parse more bytes. Return the message once it is complete. Raises `StreamError`."""
        if self.has_work:
            return None
        if self._message is None and self._error is None:
            self._received_bytes += len(data)
            if self._received_bytes > self._limits.stream_bytes:
                raise StreamError(f"stream exceeds {self._limits.stream_bytes} bytes")
            self._unpacker.feed(data)
            self._advance()
        if self._error is not None:
            raise StreamError(self._error)
        return self._message

    def work(self) -> Iterator[None]:
        """Process a large message in steps of about a millisecond."""
        while self.has_work:
            self._advance()
            yield

    def close(self) -> None:
        """Release the received data of an unfinished stream. Otherwise it remains until the next garbage collection."""
        self.has_work = False
        self._steps.close()

    def _advance(self) -> None:
        """Parse until more data is needed, or for one step of a large message."""
        try:
            self.has_work = next(self._steps)
            return
        except StopIteration as result:
            self._message = result.value
        except (MalformedMessage, CannotDecrypt, StreamError) as error:
            self._error = str(error)
        self.has_work = False

    def _parse(self) -> Generator[bool, None, StreamMessage]:
        """Parse the message. Yield True after a step of a large message, and False if more data is needed."""
        yield False
        kind = yield from self._read_kind()
        kind = yield from self._decrypt(kind)
        if kind == Kind.COMPRESS:
            compressed = yield from self._read_struct(Compressed)
            yield from self._decompress(compressed)
            kind = yield from self._read_kind()
        return (yield from self._read_message(kind))

    def _decompress(self, compressed: Compressed) -> Generator[bool]:
        size = len(compressed.buf)
        limit = self._limits.compressed_bytes
        if size > limit:
            raise StreamError(f"stream has {size} compressed bytes, the limit is {limit} for a pool of this size")
        if size > _INLINE_BYTES:
            yield True
        steps = decompress_message_in_steps(compressed, self._limits.stream_bytes)
        self._replace_input((yield from steps))

    def _decrypt(self, kind: int) -> Generator[bool, None, int]:
        keyring = self._protection.keyring
        if kind != Kind.ENCRYPT:
            if keyring is not None and self._protection.verify_incoming:
                raise StreamError("Encryption is configured but remote state is not encrypted")
            return kind
        if keyring is None:
            raise StreamError("Remote state is encrypted and encryption is not configured")
        length = int.from_bytes((yield from self._read_bytes(STREAM_HEADER_BYTES - 1)), "big")
        if length > min(MAX_STREAM_PAYLOAD_BYTES, self._limits.stream_bytes):
            raise StreamError(f"Remote node state is larger than limit ({length})")
        payload = yield from self._read_bytes(length)
        self._replace_input(keyring.decrypt_stream(encode_stream_header(length), payload))
        return (yield from self._read_kind())

    def _read_message(self, kind: int) -> Generator[bool, None, StreamMessage]:
        if kind == Kind.PUSH_PULL:
            return (yield from self._read_push_pull())
        if kind == Kind.USER:
            header = yield from self._read_struct(UserMessageHeader)
            return UserMessage((yield from self._read_user_bytes(header.user_msg_len)))
        if kind == Kind.PING:
            return (yield from self._read_struct(Ping))
        if kind == Kind.ACK:
            return (yield from self._read_struct(Ack))
        if kind == Kind.ERROR:
            return (yield from self._read_struct(ErrorResponse))
        raise StreamError(f"Received invalid msgType ({kind})")

    def _read_push_pull(self) -> Generator[bool, None, PushPull]:
        header = yield from self._read_struct(PushPullHeader)
        if header.nodes > self._limits.nodes:
            raise StreamError(
                f"push/pull has {header.nodes} nodes, the limit is {self._limits.nodes} for a pool of this size; "
                "let the members of the smaller pool join the larger one"
            )
        nodes = []
        for count in range(1, header.nodes + 1):
            nodes.append((yield from self._read_struct(NodeRecord)))
            if self._is_complete and count % _NODES_PER_STEP == 0:
                yield True
        return PushPull(header.join, nodes, (yield from self._read_user_bytes(header.user_state_len)))

    def _read_user_bytes(self, length: int) -> Generator[bool, None, bytes]:
        if length > self._limits.user_state_bytes:
            raise StreamError(f"user data has {length} bytes, the limit is {self._limits.user_state_bytes}")
        return (yield from self._read_bytes(length))

    def _replace_input(self, content: bytes) -> None:
        """Continue with the decrypted or decompressed content, which is complete."""
        self._unpacker = self._create_unpacker()
        self._unpacker.feed(content)
        self._is_complete = True

    def _wait_for_data(self) -> Generator[bool]:
        if self._is_complete:
            raise MalformedMessage("message is truncated")
        yield False

    def _read_kind(self) -> Generator[bool, None, int]:
        return (yield from self._read_bytes(1))[0]

    def _read_bytes(self, count: int) -> Generator[bool, None, bytes]:
        parts: list[bytes] = []
        while True:
            part: bytes = self._unpacker.read_bytes(count)
            parts.append(part)
            count -= len(part)
            if not count:
                return b"".join(parts)
            yield from self._wait_for_data()

    def _read_struct[W: WireStruct](self, struct_type: type[W]) -> Generator[bool, None, W]:
        self._container_limit.found = 0
        while True:
            try:
                value: Any = self._unpacker.unpack()
            except msgpack.OutOfData:
                yield from self._wait_for_data()
                continue
            except UNPACK_ERRORS as error:
                raise MalformedMessage(f"invalid msgpack: {str(error) or type(error).__name__}") from error
            return to_struct(value, struct_type)

    def _create_unpacker(self) -> Any:
        return msgpack.Unpacker(
            raw=True,
            strict_map_key=False,
            max_buffer_size=MAX_STREAM_BYTES,
            max_array_len=_MAX_ITEMS,
            max_map_len=_MAX_ITEMS,
            list_hook=self._container_limit.count,
            object_hook=self._container_limit.count,
        )
