"""Parser for JSON sources with positions.

The standard library's decoder checks the syntax. A second pass over the valid text then records the position of each value.
"""

import json
import math
import re
from typing import Final

from discovery.config.secrets import hide_in_syntax_error
from discovery.syntax.go_text import clean_text
from discovery.syntax.hcl import MAX_DIGITS, Array, Entry, Node, Scalar, Table

from .tree import ConfigError, NestedTooDeeply, check_depth, format_location

_WHITESPACE: Final = re.compile(r"[ \t\r\n]*")
_DECODER: Final = json.JSONDecoder()


def parse(name: str, text: str) -> Table:
    """Parse a JSON source. Raises `ConfigError`."""
    try:
        root = _read_root(name, text)
    except RecursionError:
        raise NestedTooDeeply(name) from None
    check_depth(name, root)
    return root


def _read_root(name: str, text: str) -> Table:
    try:
        value = json.loads(text)
    except json.JSONDecodeError as error:
        raise ConfigError(f"failed to parse {name}: {error.msg} ({format_location(name, text, error.pos)})") from None
    except ValueError as error:
        raise ConfigError(f"failed to parse {name}: {error}") from None
    if not isinstance(value, dict):
        raise ConfigError(f"failed to parse {name}: expected an object in braces ({name}:1:1)")
    root = _Reader(name, text).read_value()
    assert isinstance(root, Table)
    return root


class _Reader:
    """Reader of text that is known to be valid JSON."""

    def __init__(self, name: str, text: str) -> None:
        self._name = name
        self._text = text
        self._position = 0

    def read_value(self) -> Node:
        start = self._skip_whitespace()
        opening = self._text[start]
        if opening == "{":
            return Table(self._read_entries(), start)
        if opening == "[":
            return Array(self._read_items(), start)
        return Scalar(self._read_scalar(), start)

    def _skip_whitespace(self) -> int:
        """Skip white space and return the position of the next token."""
        match = _WHITESPACE.match(self._text, self._position)
        assert match is not None
        self._position = match.end()
        return self._position

    def _consume_separator(self, closing: str) -> bool:
        """Skip a comma or closing bracket. Return whether the next token is `closing`."""
        start = self._skip_whitespace()
        if self._text[start] in f",{closing}":
            self._position += 1
        return self._text[start] == closing

    def _read_entries(self) -> list[Entry]:
        self._position += 1
        entries: list[Entry] = []
        while not self._consume_separator("}"):
            start = self._skip_whitespace()
            key = str(self._read_scalar())
            self._position = self._skip_whitespace() + len(":")
            entries.append(Entry(key, start, self.read_value()))
        return entries

    def _read_items(self) -> list[Node]:
        self._position += 1
        nodes: list[Node] = []
        while not self._consume_separator("]"):
            nodes.append(self.read_value())
        return nodes

    def _read_scalar(self) -> str | int | float | bool | None:
        value: str | int | float | bool | None
        start = self._position
        value, self._position = _DECODER.raw_decode(self._text, self._position)
        if isinstance(value, float) and not math.isfinite(value):
            here = format_location(self._name, self._text, start)
            message = hide_in_syntax_error(f"{self._text[start : self._position]} is not a JSON number", self._text, start)
            raise ConfigError(f"failed to parse {self._name}: {message} ({here})")
        if isinstance(value, int) and abs(value) >= 10**MAX_DIGITS:
            here = format_location(self._name, self._text, start)
            raise ConfigError(f"failed to parse {self._name}: this number has too many digits ({here})")
        return clean_text(value) if isinstance(value, str) else value
