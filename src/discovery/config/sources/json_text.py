"""Parser for JSON sources with positions.

The standard library's decoder checks the syntax. A second pass over the valid text then records the position of each value.
"""

import json
import math
import re
from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from discovery.config.secrets import hide_in_syntax_error
from discovery.syntax.go_text import clean_text
from discovery.syntax.hcl import MAX_DIGITS, Array, Entry, Node, Scalar, Table

from .tree import ConfigError, NestedTooDeeply, check_depth, format_location

_TOKEN: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|[][{}]|[^][{}\s,:]+')
"""String, bracket or other scalar. In valid JSON, commas and colons add no information."""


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
    tokens = _TOKEN.finditer(text)
    root = _read_node(name, next(tokens), tokens)
    assert isinstance(root, Table)
    return root


def _read_node(name: str, first: re.Match[str], tokens: Iterator[re.Match[str]]) -> Node:
    """Return the value that starts with the token `first`, and consume its other tokens."""
    inner = takewhile(lambda token: token[0] not in ("]", "}"), tokens)
    if first[0] == "{":
        entries = [Entry(clean_text(json.loads(key[0])), key.start(), _read_node(name, next(tokens), tokens)) for key in inner]
        return Table(entries, first.start())
    if first[0] == "[":
        return Array([_read_node(name, token, tokens) for token in inner], first.start())
    value = json.loads(first[0])
    if isinstance(value, float) and not math.isfinite(value):
        message = hide_in_syntax_error(f"{first[0]} is not a JSON number", first.string, first.start())
    elif isinstance(value, int) and abs(value) >= 10**MAX_DIGITS:
        message = "this number has too many digits"
    else:
        return Scalar(clean_text(value) if isinstance(value, str) else value, first.start())
    raise ConfigError(f"failed to parse {name}: {message} ({format_location(name, first.string, first.start())})")
