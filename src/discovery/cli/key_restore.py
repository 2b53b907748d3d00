"""`snapshot restore -only`: reads keys from an archive, and writes those that differ through the key-value API."""

import hashlib
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any, BinaryIO

from discovery.features.migration.snapshot.conversion import Conversion
from discovery.model.errors import RequestFailed
from discovery.model.feature import Schema
from discovery.model.records import DirEntry
from discovery.state.snapshot import read_rows
from discovery.wire import archive

from .archive_file import open_archive
from .bulk_keys import KeyChange, decode_value, read_pairs, write_changes
from .client import Client, create_client
from .errors import CommandError
from .flags import Arguments
from .output import escape_unprintable, print_result
from .terminal import Progress


def restore_keys(args: Arguments, path: str) -> None:
    """Make the keys that `-only` selects equal to those in the archive. Raises `CommandError` and `RequestError`."""
    prefixes = tuple(map(_parse_prefix, args.texts("only")))
    # A comparison with stale values could skip keys that have changed.
    client = create_client(args)._replace(stale=False)
    comparing = Progress("Comparing keys with the snapshot", "bytes read")
    with open_archive(path, comparing) as file:
        with comparing:
            read_entries, saved = _read_saved_keys(args.load_schema(), file, prefixes)
            current = _read_current_keys(client.with_progress(comparing.advance), prefixes)
        written = [key for key, digest in saved.items() if current.get(key) != digest]
        deleted = sorted(current.keys() - saved.keys())
        if not args.flag("dry-run"):
            _write(client, read_entries(), set(written), deleted)
    result = {"Written": written, "Deleted": deleted, "Unchanged": len(saved) - len(written), "Done": not args.flag("dry-run")}
    print_result(args, _format_result(result), result)


def _parse_prefix(part: str) -> str:
    section, _, prefix = part.partition("/")
    if section != "kv":
        raise CommandError(f'Invalid -only "{part}": expected kv/PREFIX, such as kv/app/ for the keys that begin with app/')
    return prefix


def _read_saved_keys(
    schema: Schema, file: BinaryIO, prefixes: tuple[str, ...]
) -> tuple[Callable[[], Iterator[DirEntry]], dict[str, bytes]]:
    """Verify the archive. Return a function that reads all its keys again, and the digests of the selected ones."""
    if not file.seekable():
        raise CommandError("Error opening snapshot file: -only cannot read from a pipe. Save the snapshot to a file first.")
    try:
        archive.verify(file)
        read_entries = partial(_read_entries, schema, file, Conversion(file) if archive.is_from_consul(file) else None)
        saved = {each.key: _digest(each.flags, each.value or b"") for each in read_entries() if each.key.startswith(prefixes)}
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None
    for prefix in prefixes:
        if not any(key.startswith(prefix) for key in saved):
            raise CommandError(f'The snapshot has no keys that begin with "{prefix}". Check the prefix. Nothing was changed.')
    return read_entries, saved


def _read_entries(schema: Schema, file: BinaryIO, conversion: Conversion | None) -> Iterator[DirEntry]:
    file.seek(0)
    state = conversion.encode() if conversion else archive.read_state(file)
    return (row for section, rows in read_rows(schema, state) if section == "kv" for row in rows)


def _read_current_keys(client: Client, prefixes: tuple[str, ...]) -> dict[str, bytes]:
    pairs = (pair for prefix in prefixes for pair in read_pairs(client, prefix))
    return {pair["Key"]: _digest(pair["Flags"], decode_value(pair)) for pair in pairs}


def _digest(flags: int, value: bytes) -> bytes:
    """Return a digest of the content of a key. The values may not fit into memory."""
    return hashlib.sha256(b"%d %b" % (flags, value)).digest()


def _write(client: Client, entries: Iterator[DirEntry], written: set[str], deleted: list[str]) -> None:
    changes = (KeyChange(entry.key, entry.flags, entry.value or b"") for entry in entries if entry.key in written)
    with Progress("Restoring keys", "keys", len(written) + len(deleted)) as progress:
        for batch in write_changes(client, chain(islice(changes, len(written)), map(KeyChange, deleted))):
            progress.advance(len(batch))


def _format_result(result: dict[str, Any]) -> str:
    written, deleted = result["Written"], result["Deleted"]
    if result["Done"]:
        return f"Restored keys: {len(written)} written, {len(deleted)} deleted, {result['Unchanged']} unchanged"
    lines = [*(f"Would write: {key}" for key in written), *(f"Would delete: {key}" for key in deleted), "Nothing was changed"]
    return "\n".join(map(escape_unprintable, lines))
