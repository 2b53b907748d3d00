"""Text as Go's standard library reads and writes it, where Consul's clients can see the difference."""

import json
import re
from collections.abc import Iterable
from typing import Final

_TRUE: Final = frozenset({"1", "t", "T", "true", "TRUE", "True"})
_FALSE: Final = frozenset({"0", "f", "F", "false", "FALSE", "False"})
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


def parse_bool(text: str) -> bool:
    """Return the boolean that `strconv.ParseBool` reads from `text`. Raises `ValueError` with Go's message."""
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise ValueError(f"strconv.ParseBool: parsing {go_quote(text)}: invalid syntax")


def parse_int(text: str, base: int = 0) -> int:
    """Return the whole number in `text`. With the base 0, a prefix such as `0x` chooses the base. Raises `ValueError`.

    As in Go, the number may have at most 64 bits. Python refuses to print much larger ones, or to convert them to a float.
    """
    number = int(text, base)
    if number.bit_length() > 64:
        raise ValueError(f"the number {text} has more than 64 bits")
    return number


def clean_text(text: str) -> str:
    """Replace lone surrogates by U+FFFD, as Go's JSON decoder does."""
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)


def go_quote(text: str) -> str:
    """Return `text` in double quotes with escapes, as the `%q` verb prints it."""
    return json.dumps(clean_text(text), ensure_ascii=False)


def format_fields(rows: Iterable[tuple[str, str]], gap: int) -> str:
    """Return one line for each name and value. The values begin `gap` columns after the longest name."""
    pairs = list(rows)
    width = max(len(name) for name, _ in pairs) + gap
    return "\n".join(f"{name.ljust(width)}{value}".rstrip() for name, value in pairs)
