"""Messages of memberlist.

The field names on the wire are the names here in PascalCase. The default of every field is Go's zero value.
"""

from enum import IntEnum
from typing import Annotated

import msgspec

U8 = Annotated[int, msgspec.Meta(ge=0, le=0xFF)]
U16 = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
U32 = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF_FFFF)]
Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 31)]


class Kind(IntEnum):
    """Message type, the first byte of a message."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    CRC = 12
    ERROR = 13


class WireStruct(msgspec.Struct, frozen=True, rename="pascal"):
    """Struct that is encoded as a msgpack map with field names as in Go."""


class Ping(WireStruct, frozen=True):
    """Request to `node` for an ack. The ack goes to the source fields or, if they are missing, to the UDP source address."""

    seq_no: U32 = 0
    node: str = ""
    source_addr: bytes = b""
    source_port: U16 = 0
    source_node: str = ""


class IndirectPing(WireStruct, frozen=True):
    """Request to ping `target` for the sender. With `nack`, the receiver sends a nack if `target` does not respond."""

    seq_no: U32 = 0
    target: bytes = b""
    port: U16 = 0
    node: str = ""
    nack: bool = False
    source_addr: bytes = b""
    source_port: U16 = 0
    source_node: str = ""


class Ack(WireStruct, frozen=True):
    """Response to a ping.

    A ping without a node name also gets the sender's clock and `Replica.describe_problem`. `doctor` reads them here, because
    gossip still works if TLS, tokens or the leader do not. Consul neither sends nor reads these two fields.
    """

    seq_no: U32 = 0
    payload: bytes | None = None
    unix_seconds: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)] = 0
    problem: str = ""


class Nack(WireStruct, frozen=True):
    seq_no: U32 = 0


class Suspect(WireStruct, frozen=True):
    """Message that `from_` suspects `node` at this incarnation."""

    incarnation: U32 = 0
    node: str = ""
    from_: str = msgspec.field(name="From", default="")


class Alive(WireStruct, frozen=True):
    """Address and tags of `node`, sent by the node itself. `vsn` contains six version numbers."""

    incarnation: U32 = 0
    node: str = ""
    addr: bytes = b""
    port: U16 = 0
    meta: bytes = b""
    vsn: bytes = b""


class Dead(WireStruct, frozen=True):
    """Message that `node` is dead, or that it has left if `from_` is the node itself."""

    incarnation: U32 = 0
    node: str = ""
    from_: str = msgspec.field(name="From", default="")


class PushPullHeader(WireStruct, frozen=True):
    nodes: Size = 0
    user_state_len: Size = 0
    join: bool = False


class NodeState(IntEnum):
    """State of a node in SWIM. The numbers are used on the wire."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class NodeRecord(WireStruct, frozen=True):
    """State of one node in a push/pull."""

    name: str = ""
    addr: bytes = b""
    port: U16 = 0
    meta: bytes = b""
    incarnation: U32 = 0
    state: U8 = 0
    vsn: bytes = b""


class UserMessageHeader(WireStruct, frozen=True):
    user_msg_len: Size = 0


class Compressed(WireStruct, frozen=True):
    """Compressed message. The only algorithm is LZW (0)."""

    algo: U8 = 0
    buf: bytes = b""


class ErrorResponse(WireStruct, frozen=True):
    error: str = ""


Message = Ping | IndirectPing | Ack | Nack | Suspect | Alive | Dead | Compressed | ErrorResponse

KINDS: dict[type[WireStruct], Kind] = {
    Ping: Kind.PING,
    IndirectPing: Kind.INDIRECT_PING,
    Ack: Kind.ACK,
    Nack: Kind.NACK,
    Suspect: Kind.SUSPECT,
    Alive: Kind.ALIVE,
    Dead: Kind.DEAD,
    Compressed: Kind.COMPRESS,
    ErrorResponse: Kind.ERROR,
}
