"""Text of a change. It has names, but no values unless the user asks for them."""

import codecs
import difflib
import json
from collections.abc import Iterator
from typing import Any

from discovery.cli.output import escape_unprintable

from .kinds import KEYS, KINDS
from .plan import Change, Effect


def describe(change: Change) -> str:
    return escape_unprintable(f"{KINDS[change.kind].noun} {change.name}")


def format_change(change: Change, *, shows_values: bool) -> Iterator[str]:
    before = dict(_flatten(change.before))
    after = dict(_flatten(change.new or {}))
    fields = [path for path in sorted(before.keys() | after.keys()) if before.get(path) != after.get(path)]
    note = ""
    if change.old and change.new:
        note = ", ".join(dict.fromkeys(".".join(path[:2]) for path in fields))
    if change.kind == KEYS.name and change.new:
        note = _explain_value(change.before.get("Value"), change.new["Value"]) or note
    if change.old and change.effect is Effect.SKIP:
        note = f"skipped, because {change.old.protection}"
    yield f"{change.effect.value} {describe(change)}" + (f" ({escape_unprintable(note)})" if note else "")
    for path in fields if shows_values else ():
        yield f"    {escape_unprintable('.'.join(path))}:"
        lines = list(difflib.unified_diff(_split_lines(before.get(path)), _split_lines(after.get(path)), n=2))
        yield from (f"      {escape_unprintable(line)}" for line in lines[2:] if not line.startswith("@@"))


def _explain_value(old: bytes | None, new: bytes) -> str:
    """Name the bytes that an editor may have added. They are part of the value, but invisible in a review."""
    before, plain = (each.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n") for each in (old or b"", new))
    if old not in (None, new) and before.rstrip(b"\n") == plain.rstrip(b"\n"):
        return "only line ends or a byte order mark differ"
    is_marked = plain != new or new.startswith(codecs.BOM_UTF16_LE)
    return "the value has CRLF line ends or a byte order mark" if is_marked and old != new else ""


def _flatten(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    if isinstance(value, dict) and (value or len(path) < 2):
        for name, item in value.items():
            yield from _flatten(item, (*path, name))
    else:
        yield path, value


def _split_lines(value: Any) -> list[str]:
    if isinstance(value, bytes):
        value = value.decode(errors="backslashreplace")
    if isinstance(value, str):
        return value.split("\n")
    items = value if isinstance(value, list) else [value]
    return [json.dumps(item, ensure_ascii=False) for item in items if item is not None]
