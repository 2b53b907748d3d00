"""Output of results: aligned columns for people, JSON for scripts."""

import json
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Final

from .errors import CommandError
from .escaping import escape_controls
from .flags import Arguments, Flag

FORMAT: Final = Flag(
    "format",
    help='Output format: "pretty" or "json".',
    default="pretty",
    metavar="pretty|json",
)

JSON_FORMAT: Final = Flag(FORMAT.name, FORMAT.type, "Output format. The result is always JSON.", FORMAT.default, FORMAT.metavar)
"""Replacement for `FORMAT` in commands that always print JSON, like Consul."""

_COLUMN_GAP: Final = "  "


def validate_format(args: Arguments, flags: Iterable[Flag]) -> None:
    """Raise `CommandError` if the value of `-format` is not one of the choices that the flag lists in its `metavar`."""
    if any(flag.name == FORMAT.name and args.text(flag.name) not in flag.metavar.split("|") for flag in flags):
        raise CommandError(f"Unknown format: {args.text('format')}")


def is_json(args: Arguments) -> bool:
    return args.text("format") == "json"


def print_result(args: Arguments, text: str, document: object) -> None:
    """Print `text`, or `document` if `-format=json` is set."""
    if is_json(args):
        print_json(document)
    elif text:
        print(text)


def print_json(document: object) -> None:
    print(format_json(document))


def format_json(document: object, indent: int = 4) -> str:
    return json.dumps(document, indent=indent, ensure_ascii=False)


def format_table(rows: Iterable[Sequence[str]]) -> str:
    """Return rows as aligned columns with two spaces between them. The last column is not padded."""
    lines = [list(map(escape_unprintable, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(_COLUMN_GAP.join([*map(str.ljust, line[:-1], widths), line[-1]]) for line in lines)


def format_lines(lines: Iterable[str]) -> str:
    """Return one item per line. Line breaks in an item are escaped, so that a name cannot forge another item."""
    return "\n".join(map(escape_unprintable, lines))


def write_bytes(data: bytes) -> None:
    """Write data to stdout, after the text that was printed before. A file or a pipe receives it unchanged."""
    if sys.stdout.isatty():
        data = escape_controls(data.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def format_pairs(pairs: dict[str, Any] | None) -> str:
    return ", ".join(f"{key}={value}" for key, value in sorted((pairs or {}).items()))


def escape_unprintable(text: str) -> str:
    """Escape all invisible characters, including line breaks, for data that must stay in its line or column."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)
