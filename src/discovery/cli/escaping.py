"""Protection of the terminal from text that another party has chosen, such as a description, a key or an error.

Control characters in such a text could rewrite the screen, and bidirectional ones could reorder a line. So commands print to an
`EscapingStream`, and need no precaution of their own. Its escapes are also those of JSON, so a document keeps its meaning.
"""

import os
import re
from typing import Any, Final, TextIO

_CONTROL: Final = r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
_UNSAFE: Final = re.compile(rf"(?!\r\n){_CONTROL}")
_MARK: Final = os.urandom(16).hex()
"""Delimiter of the CLI's own control sequences. It is random, so that no text from the cluster can contain it."""


def escape_controls(text: str) -> str:
    """Escape control and bidirectional characters, except tabs and the ends of lines."""
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


class EscapingStream:
    """Text stream that applies `escape_controls`. All other attributes are those of `stream`."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        parts = text.split(_MARK)
        parts[::2] = map(escape_controls, parts[::2])
        self._stream.write("".join(parts))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def mark_sequence(sequence: str, stream: object) -> str:
    """Mark one of the CLI's own control sequences, such as a colour, so that `stream` writes it without escaping it."""
    return f"{_MARK}{sequence}{_MARK}" if isinstance(stream, EscapingStream) else sequence
