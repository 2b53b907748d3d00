"""Helpers for displaying and diffing versions of a key."""

import difflib
import hashlib
from typing import Final, NamedTuple, Self

from discovery.api_client.keys import decode_value
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.cli.output import escape_unprintable
from discovery.cli.values import require_arguments

from .reader import Reader, Row

_MISSING_KEY: Final = "Error! Missing KEY argument"


class Content(NamedTuple):
    """Value and flags of a key. `value` is None if the key does not exist."""

    value: bytes | None = None
    flags: int = 0

    @classmethod
    def of(cls, row: Row | None) -> Self:
        """Return the content of a history row or a `/v1/kv/` entry."""
        return cls() if row is None or row.get("Action") == "deleted" else cls(decode_value(row), row["Flags"])

    def to_text(self) -> str:
        """Return the value as text, or its size and hash if it is binary."""
        value = self.value or b""
        try:
            if b"\0" not in value:
                return value.decode()
        except UnicodeDecodeError:
            pass
        return f"({len(value)} bytes of binary data, SHA-256 {hashlib.sha256(value).hexdigest()[:16]})"


def parse_key(args: Arguments) -> str:
    """Return the KEY argument without a leading slash. Raises `CommandError` unless it is the only argument and is not empty."""
    require_arguments(1, args.positional, _MISSING_KEY)
    if not (key := args.positional[0].removeprefix("/")):
        raise CommandError(_MISSING_KEY)
    return key


def describe_unrecorded(reader: Reader, key: str) -> str:
    """Return an error message that explains that the reader's agent does not record `key`, and what to do about it."""
    problem = f"This key is not under history.kv_prefixes of {escape_unprintable(reader.agent)}."
    if other := reader.find_recorder(key):
        return f"{problem} Another server records it. To use that history, add -agent={escape_unprintable(other)}."
    return (
        f"{problem} If another server records it, select it with -agent. Otherwise add a prefix and restart the agent,"
        " which also makes any previously recorded values visible again."
    )


def format_difference(old: Content, new: Content, old_name: str, new_name: str) -> list[str]:
    """Return the lines of a unified diff, with control characters escaped."""
    lines = [f"--- {old_name}", f"+++ {new_name}"]
    if old.flags != new.flags and new.value is not None:
        lines.append(f"Flags: {old.flags} -> {new.flags}")
    lines += list(difflib.unified_diff(_split_lines(old), _split_lines(new), lineterm=""))[2:]
    return [escape_unprintable(line) for line in lines]


def _split_lines(content: Content) -> list[str]:
    # `splitlines` would hide differences in line endings and in the trailing newline.
    return content.to_text().split("\n") if content.value else []
