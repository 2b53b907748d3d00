"""The `kv rollback` command, which restores an earlier version of a key with a check-and-set write."""

import shlex
import time
from collections.abc import Iterator
from itertools import chain
from typing import Final, NamedTuple

from discovery.api_client.client import Client
from discovery.api_client.errors import EndpointError
from discovery.api_client.keys import read_exact_key
from discovery.cli.action import Action
from discovery.cli.bulk_keys import KeyChange, write_change
from discovery.cli.client import error_context
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import escape_unprintable, is_json, print_result
from discovery.cli.terminal import confirm
from discovery.features.history.records import Reason

from .reader import SOURCE_FLAGS, Reader, Row
from .timeline import describe_gap, format_time, note
from .versions import Content, describe_unrecorded, format_difference, parse_key

_CATCH_UP_SECONDS: Final = 3.0
"""Time to wait for the history to record the current value."""
_POLL_SECONDS: Final = 0.1
_PAGE_ROWS: Final = 20
_SHOWN_BY_VERSIONS: Final = (Reason.OVERWRITTEN, Reason.SIZE_LIMIT)
"""Gap reasons that a rollback can ignore, because a key that lost versions in such a gap has `AfterGap` on its next version."""
_SHOWN_BY_INDEX: Final = (Reason.TOO_MANY_CHANGES, Reason.KEYS_MOVED, Reason.PREFIXES_CHANGED)
"""Gap reasons that a rollback can ignore if the key's current index matches its newest recorded version.

For any other reason, a matching index proves nothing, because the gap could hide a restore that brought back an old index.
"""


class Target(NamedTuple):
    """Version to restore. A `state_index` of 0 stands for the state before the key was created.

    `doubts` lists reasons why this may not be the version immediately before the current one.
    """

    content: Content
    state_index: int
    name: str
    doubts: tuple[str, ...] = ()


def _roll_back(args: Arguments) -> None:
    key = parse_key(args)
    reader = Reader(args)
    if is_json(args) and not (args.flag("yes") or args.flag("dry-run")):
        raise CommandError("Error! -format=json cannot prompt for confirmation, so -yes or -dry-run is required")
    try:
        if "index" in args.explicit:
            (entry, _) = _read_entry(reader.client, key)
            target = _find_version(reader, key, args.number("index"))
        else:
            entry, target = _find_previous(reader, key)
    except (CommandError, EndpointError) as error:
        advice = f'If a backup has the key, "snapshot restore -key={escape_unprintable(shlex.quote(key))} FILE" can restore it.'
        raise CommandError(f"{error}\n{advice}") from None
    present = Content.of(entry)
    present_name = f"current: index {entry['ModifyIndex']}" if entry else "current: the key does not exist"
    difference = format_difference(present, target.content, present_name, target.name)
    result = {"Key": key, "Index": target.state_index, "Exists": target.content.value is not None, "Difference": difference}
    if present == target.content:
        print_result(args, "The key already matches this version. Nothing was changed.", {**result, "Changed": False})
        return
    if not is_json(args):
        print(*difference, sep="\n", flush=True)
    for doubt in target.doubts:
        note(f"Warning: {doubt}.")
    if args.flag("dry-run"):
        print_result(args, "", {**result, "Changed": False})
        return
    _confirm(args, entry, target)
    _write(reader.client, key, entry["ModifyIndex"] if entry else 0, target.content)
    outcome = "Deleted key" if target.content.value is None else f"Restored the version of index {target.state_index}"
    print_result(args, f"Success! {outcome}: {escape_unprintable(key)}", {**result, "Changed": True})


# --- Version selection ----------------------------------------------------------------------------------------------


def _read_entry(client: Client, key: str) -> tuple[Row | None, int]:
    """Return the key's entry (None if it does not exist), and the index at which it was last changed or deleted."""
    with error_context("Error reading the key"):
        return read_exact_key(client, key)


def _to_target(row: Row) -> Target:
    deleted = ", the key does not exist" if row["Action"] == "deleted" else ""
    return Target(Content.of(row), row["Index"], f"restored: index {row['Index']} of {format_time(row['Time'])}{deleted}")


def _find_version(reader: Reader, key: str, index: int) -> Target:
    for row in reader.read("kv", {"key": key}):
        if row["Index"] == index:
            return _to_target(row)
    advice = 'List the versions with "kv history".' if reader.is_key_recorded else describe_unrecorded(reader, key)
    raise CommandError(f"Error! The history has no version of this key with index {index}. {advice}")


def _find_previous(reader: Reader, key: str) -> tuple[Row | None, Target]:
    """Return the current entry, and the newest version that differs from it. Raises `CommandError` if there is none.

    The target has `doubts` if the history may have missed a change to the key, either just before its newest version or since.
    """
    deadline = time.monotonic() + _CATCH_UP_SECONDS
    while True:
        (entry, index) = _read_entry(reader.client, key)
        versions = reader.read("kv", {"key": key}, _PAGE_ROWS)
        newest = next(versions, None)
        if not reader.is_key_recorded:
            raise CommandError(f"Error! {describe_unrecorded(reader, key)}")
        is_same_write = bool(entry and newest and newest["Index"] == index)
        # Matching content is not enough, because the key may have changed and then changed back.
        is_current = Content.of(entry) == Content.of(newest) and (is_same_write or reader.recorded_index >= index)
        if is_current or time.monotonic() >= deadline:
            break
        time.sleep(_POLL_SECONDS)
    if newest is None or (target := _select_previous(Content.of(entry), chain([newest], versions))) is None:
        start = f"It begins at {format_time(reader.start)}, or when the key was last erased."
        raise CommandError(f"Error! The history has no earlier version of this key. {start}")
    doubts = [] if is_current else ["the history has not recorded the current value, so other versions may be missing too"]
    if newest["AfterGap"]:
        doubts.append(f"the history has a gap: versions of this key before index {newest['Index']} may be missing")
    harmless = (*_SHOWN_BY_VERSIONS, *(_SHOWN_BY_INDEX if is_same_write else ()))
    gaps = reader.list_gaps({"since": newest["Time"]})
    doubts += [f"the history has a {describe_gap(gap)}" for gap in gaps if gap["Reason"] not in harmless]
    return entry, target._replace(doubts=tuple(doubts))


def _select_previous(present: Content, versions: Iterator[Row]) -> Target | None:
    """Return the newest version that differs from `present`."""
    for row in versions:
        if Content.of(row) != present:
            return _to_target(row)
        if row["Action"] == "created":
            return Target(Content(), 0, f"restored: before {format_time(row['Time'])}, the key does not exist")
    return None


# --- Confirmation and write -----------------------------------------------------------------------------------------


def _confirm(args: Arguments, entry: Row | None, target: Target) -> None:
    """Check for a lock and ask for confirmation. Raise `CommandError` if the rollback must not proceed."""
    if entry and entry.get("Session") and not args.flag("force"):
        raise CommandError(f"Error! Session {entry['Session']} has locked this key. Release the lock, or set -force.")
    if not args.flag("yes"):
        confirm("delete the key" if target.content.value is None else "restore this version")
    elif target.doubts:
        choice = f"Choose it with -index={target.state_index}, or omit -yes" if target.state_index else "Omit -yes"
        raise CommandError(f"Error! This may not be the previous version. {choice} and confirm it. Nothing was changed.")


def _write(client: Client, key: str, modify_index: int, content: Content) -> None:
    with error_context("Error! Failed writing data"):
        if not write_change(client, KeyChange(key, content.flags, content.value, modify_index)):
            raise CommandError("Error! Another client changed the key after it was read. Nothing was written. Try again.")


ROLLBACK: Final = Action(
    "kv rollback [options] KEY",
    "Rolls a key back to a previous value",
    _roll_back,
    (
        *SOURCE_FLAGS,
        Flag("index", FlagType.UINT, 'Index of the version to restore, from "kv history". Default: the previous version.'),
        Flag("dry-run", FlagType.BOOL, "Show the diff without changing anything."),
        Flag("force", FlagType.BOOL, "Roll back the key even if a session has locked it."),
        Flag("yes", FlagType.BOOL, "Skip the confirmation prompt."),
    ),
    "Shows a diff and asks for confirmation. The key is written only if it has not changed since it was shown. History must be "
    'enabled for the key. Otherwise, use a backup: "snapshot restore -key=KEY FILE".',
    examples=("app/port",),
)
