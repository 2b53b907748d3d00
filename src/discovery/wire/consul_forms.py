"""Differences between our RPC bodies and Consul's, for the methods of the service mesh and of autopilot.

Our bodies have times and some durations as text, because the log and the HTTP API use the same records. Consul has Go's binary
times and nanoseconds, sends all zero values, and wraps config entries in blobs. A blob is one MessagePack string whose
content is a sequence of MessagePack values. The functions work on documents: dicts with Go's field names.

Source: the messages of Consul 1.8.7 and 1.16.4.
"""

import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Final, get_args, get_origin

import msgpack
import msgspec

from discovery.base.errors import InvalidRequest
from discovery.model.mesh.config_entries import round_weight
from discovery.model.server_members import STATUS_NAMES
from discovery.syntax.duration import Duration
from discovery.syntax.timestamp import Timestamp

from . import go_msgpack
from .go_msgpack import Buffer, DecodeError

type Document = dict[str, Any]

SUBSCRIBE_PATH: Final = "/subscribe.StateChangeSubscription/Subscribe"
TRANSFER_LEADER_PATH: Final = "/hashicorp.consul.internal.operator.OperatorService/TransferLeader"
"""Path of Consul's method that transfers leadership, which it offers only over gRPC.

Field 1 of the request is the ID of the target server. Field 1 of the reply tells whether the transfer succeeded.
"""

_TIMES: Final = ("CreatedAt", "UpdatedAt", "LegacyCreateTime", "LegacyUpdateTime", "StableSince", "LastTransitionTime")
_DURATIONS: Final = ("ConnectTimeout", "RequestTimeout", "IdleTimeout", "LastContact")
_STATUS_NUMBERS: Final = {name: number for number, name in STATUS_NAMES.items()}

_TEXT_TO_GO: Final[dict[str, Callable[[str], object]]] = {
    **dict.fromkeys(_TIMES, lambda text: (Timestamp.parse(text) if text else Timestamp()).to_go()),
    **dict.fromkeys(_DURATIONS, lambda text: int(Duration.parse(text or "0"))),
    "SerfStatus": lambda text: _STATUS_NUMBERS.get(text, 0),
}
_FROM_GO: Final[dict[str, Callable[[Any], object]]] = {
    **dict.fromkeys(_TIMES, lambda data: str(Timestamp.from_go(data) or "")),
    "SerfStatus": lambda number: STATUS_NAMES.get(number, "none"),
    "Weight": round_weight,
    "Hash": lambda value: value,
}
"""Functions that convert a value from Consul's form to ours. The key is the field name.

Durations need no conversion, because our records of config entries also accept them as numbers.
"""

_FREE_FORM: Final = frozenset({"Meta", "LegacyMeta", "ServiceMeta", "Config", "ProxyConfig", "Arguments", "Add", "Set"})
"""Fields whose keys and values the user has chosen. Nothing in them is converted, and empty values remain."""
_POINTERS: Final = {
    "Limits": ("MaxConnections", "MaxPendingRequests", "MaxConcurrentRequests"),
    "PassiveHealthCheck": ("EnforcingConsecutive5xx", "MaxEjectionPercent", "BaseEjectionTime"),
}
"""Fields in which 0 means something different from a missing value. The key is the name of their parent field."""

_AUTOPILOT_GROUPS: Final = {
    "Server": ("ID", "Name", "Address", "NodeStatus", "NodeType", "Version", "Meta"),
    "Stats": ("LastContact", "LastTerm", "LastIndex"),
    "Health": ("Healthy", "StableSince"),
}


# --- Fields that our servers cannot apply ---

_SCOPES: Final = (
    "Namespace", "Partition", "SourcePartition", "DestinationPartition", "EvaluateInNamespace", "EvaluateInPartition",
)  # fmt: skip
_UNSUPPORTED: Final = {
    **dict.fromkeys(_SCOPES, "this cluster has no namespaces and no partitions"),
    **dict.fromkeys(("Peer", "PeerName"), "this request cannot name a cluster peer"),
    "SamenessGroup": "this cluster has no sameness groups",
}
"""Fields of Consul's requests that would change the result but that we do not support.

Each has the explanation for the caller's error.
"""
_ANY_SCOPE: Final = ("default", "*")
_PEER_NAME: Final = go_msgpack.encode("PeerName")
_USES: Final = {
    (key := go_msgpack.encode(name)): re.compile(key + rb"(?![\xa0\xc0\xc2]" + (rb"|\xa7default)" if name in _SCOPES else b")"))
    for name in _UNSUPPORTED
}
"""Regular expressions that find the unsupported fields in an encoded request. The key is the encoded field name.

An expression does not match if the field's value is an empty text, nil, false, or the default namespace or partition.
"""


def may_be_unsupported(body: bytes, *, reads_peers: bool = False) -> bool:
    """Return whether an encoded request may set an unsupported field, so that `refuse_unsupported` must check it.

    This test costs much less than decoding the request again. `reads_peers` says that the method supports `PeerName`.
    """
    used = [key for key in filter(body.__contains__, _USES) if _USES[key].search(body)]
    return bool(used) and not (reads_peers and used == [_PEER_NAME])


def refuse_unsupported(value: object, record_type: object) -> None:
    """Raise `InvalidRequest` if decoding `value` as `record_type` would drop a field that changes the result.

    `value` is a document, or a result of `go_msgpack.unpack`.
    """
    if isinstance(value, list):
        for item in value:
            refuse_unsupported(item, record_type)
    if not isinstance(value, dict) or (declared := _list_declared(record_type)) is None:
        return
    for name, item in ((_to_text(key), _to_text(item)) for key, item in value.items()):
        if name in declared:
            refuse_unsupported(item, declared[name])
        else:
            check_field(name, item)


def check_field(name: str, value: object) -> None:
    """Raise `InvalidRequest` if a field of Consul's requests has a value that our servers cannot apply."""
    if value and name in _UNSUPPORTED and not (name in _SCOPES and value in _ANY_SCOPE):
        raise InvalidRequest(f"{name} {value!r:.100} is not supported: {_UNSUPPORTED[name]}")


def _to_text(value: Any) -> Any:
    return value.decode(errors="replace") if isinstance(value, bytes) else value


@cache
def _list_declared(kind: Any) -> dict[str, Any] | None:
    """Return the type of each field of a record type, or of the record type in a list type.

    Return None if `kind` contains no record type.
    """
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return {field.encode_name: field.type for field in msgspec.structs.fields(kind)}
    parts = () if get_origin(kind) is dict else get_args(kind)
    return next((found for part in parts if (found := _list_declared(part)) is not None), None)


# --- Documents ---


def to_document(record: object) -> Any:
    """Convert a record to a document: a dict with Go's field names, and with the values in our form."""
    return msgspec.msgpack.decode(go_msgpack.encode(record))


def to_record[T](document: object, record_type: type[T]) -> T:
    """Convert a document, a dict with Go's field names and values in our form, to a record. Raises `DecodeError`."""
    return go_msgpack.decode(go_msgpack.encode(document), record_type)


def to_go(value: Any, field: str = "") -> Any:
    """Return a copy of a document in which times and durations are converted from our text form to Consul's form."""
    if field in _FREE_FORM:
        return remove_nulls(value)
    if isinstance(value, dict):
        return {name: to_go(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return [to_go(item) for item in value]
    return _TEXT_TO_GO[field](value) if field in _TEXT_TO_GO and isinstance(value, str) else value


def remove_nulls(value: Any) -> Any:
    """Return free-form settings with all nulls removed from their maps and lists.

    Consul 1.8 cannot decode some structs that contain such a null.
    """
    if isinstance(value, dict):
        return {name: remove_nulls(item) for name, item in value.items() if item is not None}
    return [remove_nulls(item) for item in value if item is not None] if isinstance(value, list) else value


def read_document(data: Buffer) -> Document:
    """Decode one of Consul's structs into our form, without its zero values. Raises `DecodeError`."""
    value = go_msgpack.unpack(data)
    if not isinstance(value, dict):
        raise DecodeError(f"expected map, got {type(value).__name__}")
    try:
        document: Document = _from_go(value, "", is_free=False)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise DecodeError(f"invalid message: {error}") from None
    return document


def _from_go(value: Any, field: str, *, is_free: bool) -> Any:
    if value is not None and not is_free and field in _FROM_GO:
        return _FROM_GO[field](value)
    is_free = is_free or field in _FREE_FORM
    if isinstance(value, bytes):
        # An entry is a blob if it is not a map.
        is_blob = not is_free and field in ("Entry", "Entries")
        return value if is_blob else value.decode(errors="replace")
    if isinstance(value, list):
        return [_from_go(item, field, is_free=is_free) for item in value]
    if not isinstance(value, dict):
        if not isinstance(value, int | float | None):
            raise TypeError(f"{type(value).__name__} is not a value that JSON can express")
        return value
    document = {}
    pointers = _POINTERS.get(field, ())
    for key, item in value.items():
        name = str(key, errors="replace")
        converted = _from_go(item, name, is_free=is_free)
        if is_free or converted or isinstance(converted, dict | list) or (converted == 0 and name in pointers):
            document[name] = converted
    return document


# --- Blobs ---


def is_blob(body: Buffer) -> bool:
    return 0xA0 <= body[0] <= 0xBF or body[0] in (0xC4, 0xC5, 0xC6, 0xD9, 0xDA, 0xDB)


def encode_blob(*values: object) -> bytes:
    """Return the encoded values one after another.

    When these bytes are encoded as a MessagePack string, they form a blob, as Consul uses it for config entries.
    """
    return b"".join(map(go_msgpack.encode, values))


def split_blob(content: bytes) -> Iterator[bytes]:
    """Yield the encoded values in the content of a blob. Raises `DecodeError` if the caller reads past the last value."""
    scanner = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=max(len(content), 1))
    scanner.feed(content)
    while True:
        start = scanner.tell()
        try:
            scanner.skip()
        except (ValueError, msgpack.UnpackException) as error:
            raise DecodeError(f"invalid blob: {str(error) or type(error).__name__}") from None
        yield content[start : scanner.tell()]


def open_blob(body: Buffer) -> Iterator[bytes]:
    """Yield the encoded values of an encoded blob, like `split_blob`. Raises `DecodeError`."""
    if not is_blob(body):
        raise DecodeError("expected a string that contains encoded values")
    return split_blob(go_msgpack.unpack(body))


# --- Config entries ---


def entry_to_go(entry: Document) -> Document | bytes:
    converted: Document = to_go(entry)
    return encode_blob(converted) if entry["Kind"] == "proxy-defaults" else converted


def entry_from_go(kind: str, entry: Document | bytes) -> Document:
    """Convert a config entry from Consul's form to ours. Raises `DecodeError`.

    The result always has a kind and a name, although Consul's struct for the kind `mesh` does not have them.
    """
    fields = read_document(next(split_blob(entry))) if isinstance(entry, bytes) else entry
    if not isinstance(fields, dict):
        raise DecodeError(f"expected a config entry, got {type(fields).__name__}")
    return {"Name": "mesh" if kind == "mesh" else "", **fields, "Kind": kind or fields.get("Kind", "")}


# --- Autopilot ---


def autopilot_server_to_go(server: Document) -> Document:
    """Convert a server of `Operator.AutopilotState` to Consul's form, which nests its fields in three groups."""
    grouped = {group: {name: server[name] for name in names} for group, names in _AUTOPILOT_GROUPS.items()}
    grouped["Server"] |= {"RaftVersion": 3, "IsLeader": server["Status"] == "leader"}
    return {**grouped, "State": server["Status"]}


def autopilot_server_from_go(server: Document) -> Document:
    """Return a server of `Operator.AutopilotState` or `Operator.ServerHealth` in our form."""
    fields = {**server, **{name: value for group in _AUTOPILOT_GROUPS for name, value in server.get(group, {}).items()}}
    return {
        **fields,
        "Status": fields.get("State", ""),
        "LastContact": str(Duration(fields.get("LastContact", 0))),
        "StableSince": fields.get("StableSince", str(Timestamp())),
    }
