"""Versions of a key, and the difference between two of them."""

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
        """Return the content of a row of the history, or of an entry of `/v1/kv/`."""
        return cls() if row is None or row.get("Action") == "deleted" else cls(decode_value(row), row["Flags"])

    def to_text(self) -> str:
        """Return the value, or the size and the hash of one that is not text."""
        value = self.value or b""
        try:
            if b"\0" not in value:
                return value.decode()
        except UnicodeDecodeError:
            pass
        return f"({len(value)} bytes of binary data, SHA-256 {hashlib.sha256(value).hexdigest()[:16]})"


def parse_key(args: Arguments) -> str:
    """Return the only argument. Raises `CommandError`."""
    require_arguments(1, args.positional, _MISSING_KEY)
    if not (key := args.positional[0].removeprefix("/")):
        raise CommandError(_MISSING_KEY)
    return key


def describe_unrecorded(reader: Reader, key: str) -> str:
    """Return a message that says that the agent of `reader` does not record `key`, and what the operator can do."""
    problem = f"This key is not under history.kv_prefixes of {escape_unprintable(reader.agent)}."
    if other := reader.find_recorder(key):
        return f"{problem} Another server records it. To use that history, add -agent={escape_unprintable(other)}."
    return (
        f"{problem} If another server records it, name that one with -agent. Otherwise add a prefix and restart the agent,"
        " which also shows the values that it has recorded earlier."
    )


def format_difference(old: Content, new: Content, old_name: str, new_name: str) -> list[str]:
    """Return the lines of a unified diff, with escaped control characters."""
    lines = [f"--- {old_name}", f"+++ {new_name}"]
    if old.flags != new.flags and new.value is not None:
        lines.append(f"Flags: {old.flags} -> {new.flags}")
    lines += list(difflib.unified_diff(_split_lines(old), _split_lines(new), lineterm=""))[2:]
    return [escape_unprintable(line) for line in lines]


def _split_lines(content: Content) -> list[str]:
    # `splitlines` would hide a difference in the kind of line break, or in the final one.
    return content.to_text().split("\n") if content.value else []
