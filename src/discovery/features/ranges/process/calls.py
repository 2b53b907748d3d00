"""Form of RPC calls to a range: the name of the method ends with the id of the range, and errors state their kind."""

from functools import lru_cache
from typing import Any, Final

from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import read_kind
from discovery.base.errors import DiscoveryError, InvalidRequest, Moved, NoLeader, OutcomeUnknown, RequestFailed
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions

PROBE: Final = Method("Range.Probe", QueryOptions, bool)
"""Tells whether a replica executes requests: as the leader, or with `allow_stale` as any voter.

It waits before it says no. It also waits while the replica knows no leader, so that callers prefer one that does."""
PROBE_WAIT_SECONDS: Final = 1.0

_SEPARATOR: Final = "@"
_MAX_ID_DIGITS: Final = 20
_CLASSES: Final[dict[str, type[DiscoveryError]]] = {
    each.__name__: each for each in (NoLeader, OutcomeUnknown, Moved, InvalidRequest, RequestFailed)
}
"""Errors that callers tell apart. Subclasses come first."""


@lru_cache(maxsize=4096)
def bind_method(method: Method[Any, Any], range_id: int) -> Method[Any, Any]:
    """Return the method under the name that selects a range, such as `KVS.Get@7`. Batches thus never mix ranges."""
    name = f"{method}{_SEPARATOR}{range_id}"
    return Method(name, method.request_type, method.reply_type, write=method.write, bulk=method.bulk, batched=method.batched)


def split_method(name: str) -> tuple[str, int | None]:
    """Return the arguments of `bind_method`. The id is None if the name has none."""
    method, _, digits = name.partition(_SEPARATOR)
    return method, int(digits) if digits.isdecimal() and len(digits) <= _MAX_ID_DIGITS else None


def encode_error(error: DiscoveryError) -> str:
    """Return class, status and text of an error. The caller needs the class, which an `ErrorKind` does not determine."""
    class_name = next((name for name, each in _CLASSES.items() if isinstance(error, each)), RequestFailed.__name__)
    return f"{class_name} {error.status} {error.reason if isinstance(error, NoLeader) else error.text}"


def wrap_error(error: DiscoveryError) -> RequestFailed:
    """Return the error that the RPC server of the ranges sends."""
    return RequestFailed(encode_error(error), kind=error.kind)


def decode_error(encoded: str, sent_kind: str) -> DiscoveryError:
    """Return the error from `encode_error`. Any other text, such as one of the RPC server itself, becomes `RequestFailed`."""
    class_name, _, rest = encoded.partition(" ")
    status, _, text = rest.partition(" ")
    if class_name not in _CLASSES or not status.isdecimal():
        return RequestFailed(encoded, kind=read_kind(sent_kind, encoded))
    error = _CLASSES[class_name](text)
    error.status = int(status)
    if error.kind is ErrorKind.OTHER:
        error.kind = read_kind(sent_kind, text, error.status)
    return error
