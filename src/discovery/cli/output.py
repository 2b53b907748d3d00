"""Output of results: aligned columns for people, JSON for programs."""

import json
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Final

from .errors import CommandError
from .escaping import escape_controls
from .flags import Arguments, Flag

_STATUSES: Final = ("none", "alive", "leaving", "left", "failed")
_TYPES: Final = {"consul": "server", "node": "client"}
FORMAT: Final = Flag(
    "format",
    help='Output format: "pretty" for people, "json" for programs.',
    default="pretty",
    metavar="pretty|json",
)

JSON_FORMAT: Final = Flag(FORMAT.name, FORMAT.type, "Output format. The result is always JSON.", FORMAT.default, FORMAT.metavar)
"""Replacement for `FORMAT` in commands that always print JSON, like Consul."""

_COLUMN_GAP: Final = "  "
_MAX_NAMES: Final = 3
_TIME_UNITS: Final = (("d", 86_400), ("h", 3600), ("min", 60))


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


def write_bytes(data: bytes) -> None:
    """Write data to stdout, after the text that was printed before. A file or a pipe receives it unchanged."""
    if sys.stdout.isatty():
        data = escape_controls(data.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def format_pairs(pairs: dict[str, Any] | None) -> str:
    return ", ".join(f"{key}={value}" for key, value in sorted((pairs or {}).items()))


def format_names(names: Sequence[str]) -> str:
    """Return a text such as `a and b`, or `a, b, c and 2 more`."""
    if len(names) > _MAX_NAMES:
        return f"{', '.join(names[:_MAX_NAMES])} and {len(names) - _MAX_NAMES} more"
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def format_seconds(seconds: float) -> str:
    """Return a length of time, rounded down to one unit, such as `5 min`."""
    whole = max(0, int(seconds))
    return next((f"{whole // size} {unit}" for unit, size in _TIME_UNITS if whole >= 2 * size), f"{whole} s")


def get_status(member: dict[str, Any]) -> str:
    """Return the name for the status of a member of `/v1/agent/members`."""
    number: int = member["Status"]
    return _STATUSES[number] if number < len(_STATUSES) else _STATUSES[0]


def get_type(member: dict[str, Any]) -> str:
    """Return `server`, `client` or `unknown`."""
    return _TYPES.get(member["Tags"].get("role", ""), "unknown")


def escape_unprintable(text: str) -> str:
    """Escape all invisible characters, including line breaks, for data that must stay in its line or column."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)
