"""The `kv history` command, which lists a key's recorded values, newest first."""

from itertools import chain, islice
from typing import Final

from discovery.cli.action import Action
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments

from .reader import LIST_FLAGS, Reader, Row
from .timeline import count_needed_rows, print_timeline, shorten, with_type
from .versions import Content, describe_unrecorded, parse_key


def _show_key(args: Arguments) -> None:
    key = parse_key(args)
    reader = Reader(args)
    versions = with_type("key", reader.read("kv", {"key": key}, count_needed_rows(args)))
    newest = list(islice(versions, 1))
    if not reader.is_key_recorded:
        raise CommandError(describe_unrecorded(reader, key))
    print_timeline(args, reader, chain(newest, versions), ("Index", "Action", "Flags", "Value"), _format_version, is_one_key=True)


def _format_version(row: Row) -> tuple[str, ...]:
    return str(row["Index"]), row["Action"], str(row["Flags"]), shorten(Content.of(row).to_text())


KV_HISTORY: Final = Action(
    "kv history [options] KEY",
    "Shows a key's previous values",
    _show_key,
    LIST_FLAGS,
    "Long values are truncated. Use -format=json to get the full values in base64.",
    examples=("app/port",),
)
