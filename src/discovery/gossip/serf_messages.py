"""Messages of Serf.

memberlist transports them as user messages: a type byte and a msgpack map. The tags of a node are part of its metadata.
"""

from enum import IntEnum
from typing import Annotated, Final

import msgspec

from .codec import MalformedMessage, pack, pack_value, unpack_value
from .messages import U8, U16, U32, WireStruct

LTime = Annotated[int, msgspec.Meta(ge=0, le=(1 << 64) - 1)]
"""Lamport time. The receiver must compare it with `lamport.find_max_time`."""
Nanoseconds = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]

MAX_META_BYTES: Final = 512
_TAGS_PREFIX: Final = b"\xff"
_MAX_TAGS: Final = MAX_META_BYTES // 2


class SerfKind(IntEnum):
    LEAVE = 0
    JOIN = 1
    PUSH_PULL = 2
    USER_EVENT = 3
    QUERY = 4
    QUERY_RESPONSE = 5
    CONFLICT_RESPONSE = 6
    KEY_REQUEST = 7
    KEY_RESPONSE = 8
    RELAY = 9


class LeaveIntent(WireStruct, frozen=True):
    """Message that `node` is leaving, or is forced into the left state. `prune` also removes it."""

    l_time: LTime = 0
    node: str = ""
    prune: bool = False


class JoinIntent(WireStruct, frozen=True):
    l_time: LTime = 0
    node: str = ""


class RecentEvent(WireStruct, frozen=True):
    name: str = ""
    payload: bytes | None = None


class EventsAt(WireStruct, frozen=True):
    """User events of one Lamport time."""

    l_time: LTime = 0
    events: list[RecentEvent] = msgspec.field(default_factory=list)


class SerfState(WireStruct, frozen=True):
    """Serf's part of a push/pull.

    `events` is the ring buffer of recent user events, in which most slots are nil. The Lamport times are the next ones that the
    sender will use.
    """

    l_time: LTime = 0
    status_l_times: dict[str, LTime] = msgspec.field(default_factory=dict)
    left_members: list[str] = msgspec.field(default_factory=list)
    event_l_time: LTime = 0
    events: list[EventsAt | None] = msgspec.field(default_factory=list)
    query_l_time: LTime = 0
    pruned_members: dict[str, LTime] = msgspec.field(default_factory=dict)
    """Members that were recently removed by a leave intent with `prune`, each with that intent's Lamport time.

    This field is our addition, which Serf ignores.
    """


class UserEventMessage(WireStruct, frozen=True):
    l_time: LTime = 0
    name: str = ""
    payload: bytes | None = None
    coalesce: bool = msgspec.field(name="CC", default=False)


class Query(WireStruct, frozen=True):
    """Request to all nodes that match the filters. They respond directly to `addr`."""

    l_time: LTime = 0
    id: U32 = msgspec.field(name="ID", default=0)
    addr: bytes = b""
    port: U16 = 0
    source_node: str = ""
    filters: list[bytes] | None = None
    flags: U32 = 0
    relay_factor: U8 = 0
    timeout: Nanoseconds = 0
    name: str = ""
    payload: bytes | None = None


class QueryResponse(WireStruct, frozen=True):
    l_time: LTime = 0
    id: U32 = msgspec.field(name="ID", default=0)
    from_: str = msgspec.field(name="From", default="")
    flags: U32 = 0
    payload: bytes | None = None


class TagFilter(WireStruct, frozen=True):
    tag: str = ""
    expr: str = ""


class KeyRequest(WireStruct, frozen=True):
    key: bytes = b""


class KeyResponse(WireStruct, frozen=True):
    """Response to a key request. The keys are base64 text here, but raw bytes in the request."""

    result: bool = False
    message: str = ""
    keys: list[str] | None = None
    primary_key: str = ""


class ConflictResponse(WireStruct, frozen=True):
    """Response to a query about a name conflict: the member that has this name, as the responding node knows it."""

    name: str = ""
    addr: bytes = b""
    port: U16 = 0
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    status: U8 = 0
    protocol_min: U8 = 0
    protocol_max: U8 = 0
    protocol_cur: U8 = 0
    delegate_min: U8 = 0
    delegate_max: U8 = 0
    delegate_cur: U8 = 0


class RelayAddress(WireStruct, frozen=True):
    ip: bytes = msgspec.field(name="IP", default=b"")
    port: U16 = 0
    zone: str = ""


class RelayHeader(WireStruct, frozen=True):
    """Header of a message that the receiver forwards to `dest_addr`."""

    dest_addr: RelayAddress = RelayAddress()
    dest_name: str = ""


SerfMessage = (
    LeaveIntent | JoinIntent | SerfState | UserEventMessage | Query | QueryResponse | KeyRequest | KeyResponse | ConflictResponse
)

_KINDS: Final[dict[type[WireStruct], SerfKind]] = {
    LeaveIntent: SerfKind.LEAVE,
    JoinIntent: SerfKind.JOIN,
    SerfState: SerfKind.PUSH_PULL,
    UserEventMessage: SerfKind.USER_EVENT,
    Query: SerfKind.QUERY,
    QueryResponse: SerfKind.QUERY_RESPONSE,
    ConflictResponse: SerfKind.CONFLICT_RESPONSE,
    KeyRequest: SerfKind.KEY_REQUEST,
    KeyResponse: SerfKind.KEY_RESPONSE,
}


def encode(message: SerfMessage) -> bytes:
    return bytes((_KINDS[type(message)],)) + pack(message)


def encode_relayed(header: RelayHeader, message: bytes) -> bytes:
    """Encode a message that the receiver forwards."""
    return bytes((SerfKind.RELAY,)) + pack(header) + message


class TagsTooLarge(ValueError):
    """The encoded tags exceed the limit for the metadata of a node."""


def measure_tags(tags: dict[str, str]) -> int:
    """Return the size of encoded tags in bytes, which may exceed the limit."""
    return len(_TAGS_PREFIX + pack_value(tags))


def encode_tags(tags: dict[str, str]) -> bytes:
    """Encode tags as node metadata. Raises `TagsTooLarge`."""
    meta = _TAGS_PREFIX + pack_value(tags)
    if len(meta) > MAX_META_BYTES:
        raise TagsTooLarge(f"Encoded length of tags exceeds limit of {MAX_META_BYTES} bytes")
    return meta


def decode_tags(meta: bytes) -> dict[str, str]:
    """Decode the tags in node metadata. Raises `MalformedMessage`.

    Very old nodes send no prefix. Their metadata is only the value of the tag `role`.
    """
    if meta[:1] != _TAGS_PREFIX:
        return {"role": _decode_tag(meta)} if meta else {}
    tags = unpack_value(meta[1:], _MAX_TAGS)
    if tags is None:
        return {}
    if type(tags) is not dict:
        raise MalformedMessage(f"expected a map of tags, got {type(tags).__name__}")
    return {_decode_tag(name): _decode_tag(value) for name, value in tags.items()}


def _decode_tag(text: object) -> str:
    """Decode a name or value, and replace invalid UTF-8 and control characters.

    Tags are only displayed and compared, so this is safe.
    """
    if text is None:
        return ""
    if type(text) is not bytes:
        raise MalformedMessage(f"expected text in a tag, got {type(text).__name__}")
    decoded = text.decode(errors="replace")
    if decoded.isprintable():
        return decoded
    return "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in decoded)
