"""Commands of the replicated log. Each Raft entry contains one block of commands.

Commands that arrive together form one block, which is encoded, written, sent and applied as a unit. Each command in a block gets
its own state index. Applying a block must give the same result on every server. The leader therefore chooses all values that
depend on a clock or on randomness (IDs, times, expiries) before it creates the block.

A new command needs a `Capability`. A new field goes to the end of its command, and has a default. `GroupContext.propose` sets the
field `author` of each command that has one.

`is_admitted` says that the leader has checked the rules about what users may write, so the store checks none. A command without
it comes from release 0.4.0 or earlier, and `replication.log_conversion` replaces it.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain
from typing import Any, Final, Generic, NewType, Self, TypeVar

import msgspec

from .acl import AclPolicy, AclRole, AuthMethod, BindingRule, TokenRow
from .authors import Author
from .records import AutopilotConfig, Coordinate
from .rpc import requests as r
from .rpc.datacenter_replication import Origin

AclRow = TokenRow | AclPolicy | AclRole | AuthMethod | BindingRule
Handler = NewType("Handler", tuple[type, Callable[[Any], object]])
"""Type of a command, and the function that executes it. Create it with `Command.handled_by`, so that mypy compares the two."""

FIRST_DISPOSABLE: Final = 128
"""Lowest command tag and lowest snapshot section number for disposable data, which the cluster can afford to lose.

A server skips an unknown command or section from this number on. An unknown lower number is an error.
"""


class UnknownCommand(msgspec.ValidationError):
    """Error for a command in the log that only a later release knows, and that this server must not skip."""


R = TypeVar("R", covariant=True)


class Command(msgspec.Struct, Generic[R], array_like=True, frozen=True):  # noqa: UP046 - mypy would not infer covariance
    """Base of the commands of the core and of features. Each has its own tag. `R` is the type of its result."""

    @classmethod
    def handled_by(cls, apply: Callable[[Self], R | Generator[None, None, R]]) -> Handler:
        """Pair this command with the function that executes it, at once or in steps. The function may raise `RequestFailed`."""
        return Handler((cls, apply))

    @property
    def is_essential(self) -> bool:
        """Whether a server that is short of memory accepts this command for longer than others that add data."""
        return False


class KV(Command[bool], tag=1, frozen=True, gc=False):
    """KV operation. `op` is the same as in `KVSRequest`, `index` is the expected modify index of a check-and-set."""

    op: str
    key: str
    value: bytes | None = None
    flags: int = 0
    index: int = 0
    session: str = ""
    author: Author | None = None


class Register(Command[None], tag=2, frozen=True):
    """Command that registers a node, and optionally a service and checks.

    `time` is the leader's time (RFC 3339), which is recorded for checks whose status changes. Other commands use `time` in the
    same way.
    """

    request: r.RegisterRequest
    time: str = ""
    author: Author | None = None
    is_admitted: bool = False


class Deregister(Command[None], tag=3, frozen=True):
    request: r.DeregisterRequest
    author: Author | None = None


class SessionChange(Command[str], tag=4, frozen=True):
    request: r.SessionRequest
    author: Author | None = None

    @property
    def is_essential(self) -> bool:
        return True


class TxnOutcome(msgspec.Struct, frozen=True):
    """Errors of a transaction, or its results if there are none. Only the server that answers the client reads the results."""

    errors: list[r.TxnError]
    results: Iterator[list[r.TxnResult]]

    def to_response(self) -> r.TxnResponse:
        return (
            r.TxnResponse(errors=self.errors) if self.errors else r.TxnResponse(results=list(chain.from_iterable(self.results)))
        )


class Txn(Command[TxnOutcome], tag=5, frozen=True):
    request: r.TxnRequest
    time: str = ""
    author: Author | None = None
    is_admitted: bool = False


class PreparedQueryChange(Command[str], tag=6, frozen=True):
    request: r.PreparedQueryRequest
    author: Author | None = None


class SplitQueryChange(PreparedQueryChange, tag=95, frozen=True):
    """Change of a prepared query that has splits. An older server would drop them, so it must not apply this command."""


class CoordinateBatch(Command[None], tag=9, frozen=True):
    """Command that stores the network coordinates of several nodes, as tuples of node name, segment and coordinate."""

    updates: list[tuple[str, str, Coordinate]]


class AutopilotChange(Command[bool], tag=10, frozen=True):
    config: AutopilotConfig
    cas: bool = False


class ReapTombstones(Command[None], tag=11, frozen=True):
    """Command that removes the tombstones of all deletions up to and including the state index `index`."""

    index: int


class RestoreChunk(Command[None], tag=12, frozen=True):
    """Chunk of a snapshot that replaces the whole state when its `last` chunk is applied.

    A restore goes through the log so that all servers apply it at the same position between other writes. A chunk with a new
    `restore_id` starts another restore.
    """

    restore_id: str
    data: bytes
    last: bool = False
    unix_seconds: float = 0.0
    """The leader's time when it wrote the last chunk. It is 0 in old entries, which a log may still have."""


class RegisterMany(Command[r.RegisterManyResponse], tag=13, frozen=True):
    """Command that applies many registrations atomically: if one is invalid, none is applied.

    There may be thousands, so each is decoded only when it is applied (`decode_registration`).
    """

    requests: list[msgspec.Raw]
    time: str = ""
    author: Author | None = None
    is_admitted: bool = False


class AclSet(Command[tuple[AclRow, ...]], tag=14, frozen=True):
    """Command that creates or replaces ACL objects, either all of them or none.

    The leader writes `AclSet`, `AclDelete` and `AclBootstrap` only when all servers have ACLs enabled (`server.leader.access`).
    """

    tokens: list[TokenRow] = []
    policies: list[AclPolicy] = []
    roles: list[AclRole] = []
    auth_methods: list[AuthMethod] = []
    binding_rules: list[BindingRule] = []
    author: Author | None = None


class AclDelete(Command[bool], tag=15, frozen=True):
    """Command that deletes ACL objects: tokens by accessor ID, auth methods by name, and the others by id.

    It ignores unknown objects.
    """

    tokens: list[str] = []
    policies: list[str] = []
    roles: list[str] = []
    auth_methods: list[str] = []
    binding_rules: list[str] = []
    author: Author | None = None


class AclBootstrap(Command[tuple[TokenRow]], tag=16, frozen=True):
    """Command that creates the first management token.

    It succeeds a second time only if `reset_index` is the state index of the previous bootstrap.
    """

    token: TokenRow
    reset_index: int = 0
    author: Author | None = None


class OriginChange(Command[None], tag=132, frozen=True):
    """Command that stores a new `Origin`: the identity of the primary datacenter's cluster.

    A secondary datacenter uses it to notice that the primary was replaced by another cluster.
    """

    origin: Origin


class UseNewRules(Command[None], tag=21, frozen=True):
    """Command that changes no data. It keeps releases before 0.5.0 from opening the log (`server.leader.old_releases`)."""


class UseExclusiveNames(Command[None], tag=29, frozen=True):
    """Command from which on the store decides the holders of exclusive names (`state.catalog.claims`)."""


class Skipped(Command[None], tag=0, frozen=True):
    """Placeholder for an unknown command of a later release that may be skipped, or for a write that an old release rejected.

    It changes nothing, but uses up one state index, so that this server's indexes match those of the other servers.
    """


CORE_COMMANDS: Final[tuple[type[Command[object]], ...]] = (
    KV,
    Skipped,
    Register,
    Deregister,
    SessionChange,
    Txn,
    PreparedQueryChange,
    SplitQueryChange,
    CoordinateBatch,
    AutopilotChange,
    ReapTombstones,
    RestoreChunk,
    RegisterMany,
    AclSet,
    AclDelete,
    AclBootstrap,
    OriginChange,
    UseNewRules,
    UseExclusiveNames,
)


_LARGE_VALUE_BYTES: Final = 65_536


def convert_field(field_type: Any, value: Any) -> Any:
    """Convert a decoded value to a custom type such as `Duration`, as a `dec_hook` of msgspec.

    If the field's type is `object`, return the value unchanged.
    """
    return value if field_type is object else field_type(value)


_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int)
_registration_decoder: Final = msgspec.msgpack.Decoder(r.RegisterRequest, dec_hook=convert_field)


def encode_registration(request: r.RegisterRequest) -> msgspec.Raw:
    """Encode a registration for `RegisterMany`."""
    return msgspec.Raw(_encoder.encode(request))


def decode_registration(encoded: msgspec.Raw) -> r.RegisterRequest:
    return _registration_decoder.decode(encoded)


def encode_command(command: Command[object]) -> bytes:
    """Encode a command for `join_block`. Raises `ValueError` or `OverflowError` if a value cannot be encoded."""
    if type(command) is KV and command.value is not None and len(command.value) > _LARGE_VALUE_BYTES:
        # `encode` is faster, but it ends the process by a segmentation fault if there is no memory for its result.
        buffer = bytearray()
        _encoder.encode_into(command, buffer)
        return bytes(buffer)
    return _encoder.encode(command)


def join_block(encoded: Sequence[bytes]) -> bytes:
    """Return a block (a MessagePack array) of commands that are already encoded."""
    return encode_array_header(len(encoded)) + b"".join(encoded)


def encode_array_header(length: int) -> bytes:
    """Return the bytes that precede the elements of a MessagePack array."""
    if length < 16:
        return bytes((0x90 | length,))
    return b"\xdc" + length.to_bytes(2, "big") if length < 1 << 16 else b"\xdd" + length.to_bytes(4, "big")


def encode_block(commands: Sequence[Command[object]]) -> bytes:
    return join_block(list(map(encode_command, commands)))
