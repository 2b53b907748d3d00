"""Wire format of RPC calls to a range: the method name ends with the range id, and errors include their class."""

from functools import lru_cache
from typing import Any, Final

from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import read_kind
from discovery.base.errors import DiscoveryError, InvalidRequest, Moved, NoLeader, OutcomeUnknown, RequestFailed
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions

PROBE: Final = Method("Range.Probe", QueryOptions, bool)
"""Returns whether a replica can execute requests: as the leader, or as any voter if `allow_stale` is set.

The replica waits a while before it returns False. It also delays its reply while it knows no leader, so that callers prefer a
replica that knows one.
"""
PROBE_WAIT_SECONDS: Final = 1.0

_SEPARATOR: Final = "@"
_MAX_ID_DIGITS: Final = 20
_CLASSES: Final[dict[str, type[DiscoveryError]]] = {
    each.__name__: each for each in (NoLeader, OutcomeUnknown, Moved, InvalidRequest, RequestFailed)
}
"""Error classes that callers need to distinguish. Subclasses come first."""


@lru_cache(maxsize=4096)
def bind_method(method: Method[Any, Any], range_id: int) -> Method[Any, Any]:
    """Return the method with the range id appended to its name, such as `KVS.Get@7`. This keeps batches from mixing ranges."""
    name = f"{method}{_SEPARATOR}{range_id}"
    return Method(name, method.request_type, method.reply_type, write=method.write, bulk=method.bulk, batched=method.batched)


def split_method(name: str) -> tuple[str, int | None]:
    """Split a name from `bind_method` into the method name and the range id, which is None if the name has no id."""
    method, _, digits = name.partition(_SEPARATOR)
    return method, int(digits) if digits.isdecimal() and len(digits) <= _MAX_ID_DIGITS else None


def encode_error(error: DiscoveryError) -> str:
    """Encode an error's class, status and text. The caller needs the class, and cannot derive it from the `ErrorKind`."""
    class_name = next((name for name, each in _CLASSES.items() if isinstance(error, each)), RequestFailed.__name__)
    return f"{class_name} {error.status} {error.reason if isinstance(error, NoLeader) else error.text}"


def wrap_error(error: DiscoveryError) -> RequestFailed:
    """Wrap an error so that a range's RPC server sends it in encoded form."""
    return RequestFailed(encode_error(error), kind=error.kind)


def decode_error(encoded: str, sent_kind: str) -> DiscoveryError:
    """Decode the result of `encode_error`.

    Any other text, such as an error from the RPC server itself, becomes `RequestFailed`.
    """
    class_name, _, rest = encoded.partition(" ")
    status, _, text = rest.partition(" ")
    if class_name not in _CLASSES or not status.isdecimal():
        return RequestFailed(encoded, kind=read_kind(sent_kind, encoded))
    error = _CLASSES[class_name](text)
    error.status = int(status)
    if error.kind is ErrorKind.OTHER:
        error.kind = read_kind(sent_kind, text, error.status)
    return error
