"""The four conversions of one type."""

from collections.abc import Callable
from typing import Any, NamedTuple


class Codec(NamedTuple):
    """`parse` and `unpack` raise `ValueError` or `struct.error` for invalid data, and `ArithmeticError` if it is out of range."""

    name: str
    """Name in PostgreSQL's error messages."""
    format: Callable[[Any], str]
    parse: Callable[[str], object]
    pack: Callable[[Any], bytes]
    unpack: Callable[[bytes], object]
