"""Sharing of equal values between the rows of a snapshot.

In a running store, a row and its topics refer to the same name, and the instances of a service may refer to the same tags. A
snapshot repeats these values. If each copy became an object, a state that fits into memory might not fit after a restart.
"""

from collections.abc import Iterable
from typing import Any, Final, cast

import msgspec
from msgspec.structs import force_setattr

from discovery.base.identifiers import fold

_encode: Final = msgspec.msgpack.Encoder(enc_hook=int).encode


class ValuePool:
    """Values that a loader has seen so far."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}
        self._by_hash: dict[int, Any] = {}

    def share[T](self, value: T) -> T:
        """Return the first value that was equal to this one."""
        if isinstance(value, str):
            return cast(T, self._names.setdefault(value, value))
        first: T = self._by_hash.setdefault(hash(_encode(value)), value)
        return first if first == value else value

    def fold(self, name: str) -> str:
        folded = fold(name)
        return self._names.setdefault(folded, folded)

    def share_fields(self, rows: Iterable[msgspec.Struct], *fields: str) -> None:
        """Replace these fields by shared values. This changes the rows in place, so they must have just been decoded."""
        for row in rows:
            for name in fields:
                if value := getattr(row, name):
                    force_setattr(row, name, self.share(value))
