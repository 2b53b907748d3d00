"""Comparison of names and ids, as Consul does it."""

import re
from collections.abc import Iterator
from string import hexdigits
from typing import Final

from discovery.base.errors import InvalidRequest, RequestFailed

_UUID_LENGTH: Final = 36
_UUID_DASHES: Final = (8, 13, 18, 23)
_UUID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}", re.IGNORECASE)


def require_uuid(text: str, noun: str) -> None:
    """Raise `InvalidRequest` if `text` does not have the length of a UUID. The error has the same text as Consul's."""
    if len(text) != _UUID_LENGTH:
        raise InvalidRequest(f"failed {noun} lookup: index error: UUID must be 36 characters")


def validate_node_id(node_id: str) -> None:
    """Reject an id that is not a UUID, with Consul's errors. An empty id is valid. Raises `InvalidRequest`."""
    if node_id and len(node_id) != _UUID_LENGTH:
        raise InvalidRequest("Bad node ID: uuid string is wrong length")
    if node_id and not is_uuid(node_id):
        raise InvalidRequest(f"Bad node ID: {_uuid_problem(node_id)}")


def is_uuid(text: str) -> bool:
    return _UUID.fullmatch(text) is not None


def _uuid_problem(text: str) -> str:
    if any(text[position] != "-" for position in _UUID_DASHES):
        return "uuid is improperly formatted"
    bad = next(character for character in text.replace("-", "") if character not in hexdigits)
    return f"encoding/hex: invalid byte: U+{ord(bad):04X} '{bad}'"


class PrefixLengths:
    """The lengths that occur in a collection of prefixes.

    To find the prefixes that match a key, a caller then cuts the key only at these lengths, not at every length.
    """

    __slots__ = ("_counts",)

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}

    def add(self, prefix: str) -> None:
        length = len(prefix)
        self._counts[length] = self._counts.get(length, 0) + 1

    def remove(self, prefix: str) -> None:
        length = len(prefix)
        left = self._counts.pop(length) - 1
        if left:
            self._counts[length] = left

    def possible_prefixes(self, key: str) -> Iterator[str]:
        """Yield the prefixes of `key` that have the length of a prefix in the collection."""
        size = len(key)
        return (key[:length] for length in tuple(self._counts) if length <= size)


class error_context:
    """Context manager that adds text before and after the text of a `RequestFailed`."""

    __slots__ = ("_after", "_before")

    def __init__(self, before: str, after: str = "") -> None:
        self._before = before
        self._after = after

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, RequestFailed):
            raise RequestFailed(f"{self._before}{error.text}{self._after}", status=error.status, kind=error.kind) from None
