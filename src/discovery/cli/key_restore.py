"""`snapshot restore -only`: reads keys from an archive, and writes those that differ through the key-value API."""

from collections.abc import Iterator
from typing import Any, BinaryIO

from discovery.consul_snapshot.conversion import Conversion
from discovery.model.errors import RequestFailed
from discovery.model.records import DirEntry
from discovery.state.snapshot import read_rows
from discovery.wire import archive

from .bulk_keys import KeyChange, decode_value, read_pairs, write_changes
from .client import Client, create_client
from .errors import CommandError
from .flags import Arguments
from .output import escape_unprintable, print_result
from .terminal import Progress


def restore_keys(args: Arguments, file: BinaryIO) -> None:
    """Make the keys that `-only` selects equal to those in the archive. Raises `CommandError` and `RequestError`."""
    prefixes = tuple(map(_parse_prefix, args.texts("only")))
    # A comparison with stale values could skip keys that have changed.
    client = create_client(args)._replace(stale=False)
    with Progress("Comparing keys with the snapshot"):
        saved = _read_saved_keys(file, prefixes)
        current = _read_current_keys(client, prefixes)
    written = [key for key, change in saved.items() if current.get(key) != change]
    deleted = sorted(current.keys() - saved.keys())
    if not args.flag("dry-run"):
        changes = [saved[key] for key in written] + [KeyChange(key) for key in deleted]
        with Progress("Restoring keys", "keys", len(changes)) as progress:
            for batch in write_changes(client, changes):
                progress.advance(len(batch))
    result = {"Written": written, "Deleted": deleted, "Unchanged": len(saved) - len(written), "Done": not args.flag("dry-run")}
    print_result(args, _format_result(result), result)


def _parse_prefix(part: str) -> str:
    section, _, prefix = part.partition("/")
    if section != "kv":
        raise CommandError(f'Invalid -only "{part}": expected kv/PREFIX, such as kv/app/ for the keys that begin with app/')
    return prefix


def _read_saved_keys(file: BinaryIO, prefixes: tuple[str, ...]) -> dict[str, KeyChange]:
    if not file.seekable():
        raise CommandError("Error opening snapshot file: -only cannot read from a pipe. Save the snapshot to a file first.")
    try:
        entries = [entry for entry in _read_entries(file) if entry.key.startswith(prefixes)]
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None
    for prefix in prefixes:
        if not any(entry.key.startswith(prefix) for entry in entries):
            raise CommandError(f'The snapshot has no keys that begin with "{prefix}". Check the prefix. Nothing was changed.')
    return {entry.key: KeyChange(entry.key, entry.flags, entry.value or b"") for entry in entries}


def _read_entries(file: BinaryIO) -> Iterator[DirEntry]:
    archive.verify(file)
    state = Conversion(file).encode() if archive.is_from_consul(file) else archive.read_state(file)
    return (row for section, rows in read_rows(state) if section == "kv" for row in rows)


def _read_current_keys(client: Client, prefixes: tuple[str, ...]) -> dict[str, KeyChange]:
    pairs = (pair for prefix in prefixes for pair in read_pairs(client, prefix))
    return {pair["Key"]: KeyChange(pair["Key"], pair["Flags"], decode_value(pair)) for pair in pairs}


def _format_result(result: dict[str, Any]) -> str:
    written, deleted = result["Written"], result["Deleted"]
    if result["Done"]:
        return f"Restored keys: {len(written)} written, {len(deleted)} deleted, {result['Unchanged']} unchanged"
    lines = [*(f"Would write: {key}" for key in written), *(f"Would delete: {key}" for key in deleted), "Nothing was changed"]
    return "\n".join(map(escape_unprintable, lines))
