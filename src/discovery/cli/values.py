"""Helpers for command arguments: checking their number, compiling patterns, and reading values from `@FILE` or stdin."""

import os
import re
import sys
from pathlib import Path
from typing import Any, Final

from discovery.syntax.user_files import decode_json, decode_text

from .errors import CommandError, format_file_error

_GO_MESSAGES: Final = {
    "unterminated character set": "missing closing ]: `{rest}`",
    "missing ), unterminated subpattern": "missing closing ): `{whole}`",
    "unbalanced parenthesis": "unexpected ): `{whole}`",
    "nothing to repeat": "missing argument to repetition operator: `{rest}`",
}


def read_value(argument: str) -> bytes:
    """Return the content of stdin for `-`, the content of a file for `@FILE`, and otherwise `argument` itself.

    Raise `CommandError` with Consul's text if the file cannot be read.
    """
    if argument == "-":
        return sys.stdin.buffer.read()
    if argument.startswith("@"):
        return read_file(argument[1:], "Error! Failed to read file")
    return argument.encode(errors="surrogateescape")


def read_file(path: str, error_text: str) -> bytes:
    """Return the content of a file. Raises `CommandError`, whose text begins with `error_text`."""
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise CommandError(f"{error_text}: {format_file_error('open', error)}") from None


def read_text(path: str, error_text: str) -> str:
    """Return the text of a file. Raises `InvalidFile`, and the errors of `read_file`."""
    return decode_text(path, read_file(path, error_text))


def read_text_value(argument: str) -> str:
    """Return the result of `read_value` as text. Raises `InvalidFile` and `CommandError`."""
    return decode_text(_name_source(argument), read_value(argument))


def read_json_value(argument: str) -> Any:
    """Return the value of the JSON that `read_value` returns. Raises `InvalidFile` and `CommandError`."""
    if not argument.startswith(("@", "-")) and os.path.isfile(argument):
        raise CommandError(f"Error! Expected JSON, got the name of a file. To read the file, write @{argument}")
    return decode_json(_name_source(argument), read_value(argument))


def _name_source(argument: str) -> str:
    return argument[1:] if argument.startswith("@") else {"-": "stdin"}.get(argument, "argument")


def compile_pattern(name: str, text: str) -> re.Pattern[str]:
    """Compile the regular expression `text`. Raise `CommandError` if it is invalid.

    The error calls the pattern `name`, and uses Go's wording for the mistakes whose wording we know.
    """
    try:
        return re.compile(text)
    except re.error as error:
        message = _GO_MESSAGES.get(error.msg.partition(" at ")[0], f"{error.msg}: `{{whole}}`")
        reason = message.format(rest=text[error.pos or 0 :], whole=text)
        raise CommandError(f"Failed to compile {name} regexp: error parsing regexp: {reason}") from None


def require_arguments(count: int, arguments: tuple[str, ...], missing: str = "") -> None:
    """Raise `CommandError` unless there are exactly `count` arguments. `missing` is the error text if there are too few."""
    if len(arguments) > count:
        raise CommandError(f"Too many arguments (expected {count}, got {len(arguments)})")
    if len(arguments) < count:
        raise CommandError(missing)
