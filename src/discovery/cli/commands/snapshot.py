"""`snapshot`: snapshots of the server state as files."""

import base64
import hashlib
import io
import os
import secrets
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple

from discovery.api_client.client import Client
from discovery.base.errors import RequestFailed
from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.output import FORMAT, escape_unprintable, format_table, is_json, print_result
from discovery.cli.terminal import Progress, confirm
from discovery.cli.values import require_arguments
from discovery.model.feature import Schema, SnapshotFormat
from discovery.model.records import DirEntry
from discovery.state.snapshot import InvalidSnapshot, NewerSnapshot, read_capabilities, read_rows
from discovery.state.store import verify_backup
from discovery.storage.files import LargeFile, fsync_dir
from discovery.syntax.go_text import format_fields
from discovery.wire.archive import ArchiveMeta, read_start, read_state, verify
lazy from discovery.api_client.keys import decode_value, read_exact_key, widen_prefix
lazy from discovery.cli.bulk_keys import KeyChange, is_below, write_changes
lazy from discovery.cli.complete_reads import read_all_pairs
lazy from discovery.cli.restored_tokens import apply_changes, compare_tokens, write_temporary

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


_MISSING_FILE: Final = "Missing FILE argument"
_REVIVED: Final = (
    "Warning: tokens and permissions that were revoked after this snapshot was saved are valid again. Revoke them again:"
    " `acl token list` shows the tokens.\n"
)
_REVIVED_PERMISSIONS: Final = (
    "Warning: permissions that were revoked from policies, roles and remaining tokens after this snapshot was saved are valid"
    " again. Revoke them again.\n"
)
_REVIVED_PEERINGS: Final = (
    "Warning: peerings that were deleted after this snapshot was saved are back, and peering tokens that were used or replaced"
    " since then work again. Check `peering list`: delete unwanted peerings, and revoke tokens with `peering generate-token`.\n"
)
_GAP: Final = 6
_MAX_LISTED_KEYS: Final = 20


class _StoredKey(NamedTuple):
    """State of a key in the cluster at the time when it was compared with the snapshot."""

    digest: bytes
    modify_index: int
    is_locked: bool


_ABSENT: Final = _StoredKey(b"", 0, False)


def open_archive(path: str, progress: Progress | None = None) -> BinaryIO:
    """Open a snapshot file. `progress` counts the bytes that are read from it. Raises `CommandError`."""
    try:
        return io.BufferedReader(_CountingFile(path, progress))
    except OSError as error:
        raise CommandError(f"Error opening snapshot file: {format_file_error('open', error)}") from None


class _CountingFile(io.FileIO):
    def __init__(self, path: str, progress: Progress | None) -> None:
        super().__init__(path)
        self._progress = progress

    def readinto(self, buffer: WriteableBuffer) -> int:
        size = super().readinto(buffer)
        if self._progress is not None:
            self._progress.advance(size)
        return size


def _save(args: Arguments) -> None:
    require_arguments(1, args.positional, _MISSING_FILE)
    path = Path(args.positional[0])
    if args.text("append-filename"):
        path = path.with_name("-".join((path.stem, *_describe_agent(args))) + path.suffix)
    with error_context("Error saving snapshot"), Progress("Saving snapshot", "bytes") as progress:
        chunks = create_client(args).with_progress(progress.advance).download("/v1/snapshot")
        meta, unknown = write_verified(args.load_schema(), path, chunks, progress)
    if unknown:
        print(f"Warning: only the checksums were verified, because this binary cannot decode it: {unknown}", file=sys.stderr)
    outcome = "Saved" if unknown else "Saved and verified"
    print_result(args, f"{outcome} snapshot to index {meta.index}", {"File": str(path), "Index": meta.index})


def _describe_agent(args: Arguments) -> list[str]:
    """Return the parts of the file name that `-append-filename` selects, in Consul's order."""
    with error_context("Error reading the agent"):
        agent = create_client(args).describe_agent()
    config = agent["Config"]
    is_leader = agent["Stats"]["consul"].get("leader") == "true"
    parts = {"version": config["Version"], "dc": config["Datacenter"], "node": config["NodeName"]}
    parts["status"] = "leader" if is_leader else "follower"
    selected = args.text("append-filename").split(",")
    if not parts.keys() >= set(selected):
        raise CommandError(f"Invalid -append-filename: expected some of {','.join(parts)}")
    return [part.replace("/", "_") for name, part in parts.items() if name in selected]


def write_verified(schema: Schema, path: Path, chunks: Iterable[bytes], progress: Progress) -> tuple[ArchiveMeta, str]:
    """Write the snapshot, and return the result of `_verify`. Raises `CommandError`.

    An earlier file with this name remains until the new one is verified.
    """
    if os.path.isdir(path):
        raise CommandError(f"Error writing snapshot file: {path} is a directory, expected the name of a file")
    try:
        file = LargeFile(path.with_name(f"{path.name}.unverified.tmp{secrets.token_hex(4)}"), 0o600)
    except OSError as error:
        raise CommandError(f"Error writing unverified snapshot file: {format_file_error('open', error)}") from None
    try:
        for chunk in chunks:
            file.write(chunk)
        file.finish()
        progress.restart("Verifying snapshot")
        with open_archive(str(file.path), progress) as written:
            result = _verify(schema, written)
        file.path.replace(path)
        with suppress(PermissionError):
            fsync_dir(path.parent)
    except OSError as error:
        raise CommandError(f"Error writing unverified snapshot file: write {file.path}: {error.strerror}") from None
    finally:
        file.discard()
    return result


def _inspect(args: Arguments) -> None:
    require_arguments(1, args.positional, _MISSING_FILE)
    with Progress("Verifying snapshot", "bytes read") as progress, open_archive(args.positional[0], progress) as file:
        conversion = _convert(args.load_schema(), file)
        meta = conversion.meta if conversion else _require_readable(args.load_schema(), file)
        report, text = _describe_conversion(args.load_schema(), file, conversion)
        table = ""
        if args.flag("kvdetails"):
            report["StatsKV"] = groups = _measure_keys(args, file, conversion)
            rows = ([group["Name"], str(group["Count"]), str(group["Sum"])] for group in groups)
            table = "\n" + format_table([["Key Name", "Count", "Bytes"], *rows])
    print(text, end="", file=sys.stderr)
    fields = {"ID": meta.id, "Size": meta.size, "Index": meta.index, "Term": meta.term, "Version": meta.version}
    print_result(
        args, format_fields(((name, str(value)) for name, value in fields.items()), _GAP) + "\n" + table, fields | report
    )


def _measure_keys(args: Arguments, file: BinaryIO, conversion: Any) -> list[dict[str, Any]]:
    """Return, for each key prefix, the number of keys and the total bytes of their names and values, largest total first."""
    if not file.seekable():
        raise CommandError("Error opening snapshot file: -kvdetails cannot read from a pipe. Save the snapshot to a file first.")
    schema = args.load_schema()
    counts: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for entry in _read_entries(schema, file, conversion):
        if entry.key.startswith(args.text("kvfilter")):
            prefix = "/".join(entry.key.split("/")[: args.number("kvdepth") or None])
            counts[prefix] += 1
            sizes[prefix] += len(entry.key.encode()) + len(entry.value or b"")
    return [{"Name": prefix, "Count": counts[prefix], "Sum": size} for prefix, size in sizes.most_common()]


def _find_format(schema: Schema, file: BinaryIO) -> SnapshotFormat | None:
    """Return the format of a snapshot that another product, such as Consul, has written.

    Return None for our own snapshots, for a pipe, and for a corrupt file, which the verification reports later.
    """
    if not file.seekable():
        return None
    try:
        return schema.find_format(read_start(file))
    except RequestFailed:
        file.seek(0)
        return None


def _convert(schema: Schema, file: BinaryIO) -> Any:
    """Return the `Conversion` of another product's snapshot, or None. Raises `CommandError`."""
    foreign = _find_format(schema, file)
    try:
        return import_module(foreign.module).Conversion(file) if foreign else None
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None


def _describe_conversion(schema: Schema, file: BinaryIO, conversion: Any) -> tuple[dict[str, object], str]:
    """Describe which data a restore keeps and loses if another product, such as Consul, has written the snapshot.

    Return the description as fields for JSON and as text. Both are empty for our own snapshots.
    """
    if not (foreign := _find_format(schema, file)):
        return {}, ""
    text = f"{foreign.program} wrote this snapshot. It will be converted when you restore it.\n{conversion.describe()}\n\n"
    return {"TakenOver": conversion.count_rows(), "NotTakenOver": conversion.describe_losses()}, text


def _verify(schema: Schema, archive: BinaryIO) -> tuple[ArchiveMeta, str]:
    """Check the checksums, and decode the state as a restore does, unless another product wrote it. Raises `CommandError`.

    Return the metadata and a text. The text is empty, unless it explains that only a later release can decode the state.
    """
    unknown = ""

    def check_state(state: Iterator[bytes]) -> None:
        nonlocal unknown
        try:
            if not schema.find_format(start := next(state, b"")):
                verify_backup(schema, chain([start], state), os.fstat(archive.fileno()).st_size)
        except NewerSnapshot as error:
            unknown = error.reason

    try:
        meta = verify(archive, check_state)
    except InvalidSnapshot as error:
        raise CommandError(f"Error verifying snapshot: its state cannot be restored: {error.reason}") from None
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None
    return meta, unknown


def _require_readable(schema: Schema, archive: BinaryIO) -> ArchiveMeta:
    meta, unknown = _verify(schema, archive)
    if unknown:
        raise CommandError(f"Error verifying snapshot: {unknown}")
    return meta


def _restore(args: Arguments) -> None:
    require_arguments(1, args.positional, _MISSING_FILE)
    name = args.positional[0]
    if args.texts("only") or args.texts("key"):
        with error_context("Error restoring keys"):
            _restore_keys(args, name)
    elif args.flag("dry-run"):
        raise CommandError('-dry-run requires -only or -key. Use "snapshot inspect" to verify a whole snapshot.')
    else:
        _restore_all(args, name)


def _asks(args: Arguments) -> bool:
    """Return whether to ask the user for a confirmation.

    This needs a terminal. It never happens with `-yes`, with JSON output, or under the name `consul`, whose scripts expect no
    question.
    """
    is_terminal = bool(sys.stdin and sys.stdin.isatty() and sys.stdout.isatty())
    return is_terminal and not (args.flag("yes") or is_json(args) or program_name() == "consul")


def _confirm(args: Arguments, effect: str) -> None:
    if _asks(args):
        endpoint = create_client(args).endpoint
        confirm(f"{effect} in {args.text('datacenter') or f'the datacenter of {endpoint.socket_path or endpoint.authority}'}")


def _restore_all(args: Arguments, name: str) -> None:
    with ExitStack() as files, error_context("Error restoring snapshot"):
        sent = archive = files.enter_context(open_archive(name))
        _confirm(args, "replace all keys, services, sessions and tokens")
        schema = args.load_schema()
        changes = conversion = None
        if not args.flag("revive-tokens"):
            with Progress("Comparing tokens with the snapshot", "bytes"):
                if not archive.seekable():
                    sent = archive = files.enter_context(write_temporary(iter(partial(archive.read, 1 << 20), b"")))
                conversion = _convert(schema, archive)
                changes = compare_tokens(create_client(args)._replace(stale=False), schema, archive, conversion)
                if changes and (changes.deleted or changes.added):
                    sent = files.enter_context(write_temporary(apply_changes(schema, archive, changes)))
            archive.seek(0)
        with Progress("Restoring snapshot", "bytes sent", os.fstat(sent.fileno()).st_size) as progress:
            create_client(args).with_progress(progress.advance).put("/v1/snapshot", sent)
        conversion = conversion or _convert(schema, archive)
        report, text = _describe_conversion(schema, archive, conversion)
        # Without tokens in the snapshot, the leader creates those of its files again. Other formats may leave ACLs unchanged.
        replaces_acls = conversion is None and create_client(args).endpoint.token
        if changes is not None:
            text += changes.describe() + _REVIVED_PERMISSIONS
        elif replaces_acls or (archive.seekable() and _has_tokens(schema, archive, conversion)):
            text += _REVIVED
        if conversion is None and archive.seekable() and _has_peerings(schema, archive):
            text += _REVIVED_PEERINGS
    print(text, end="", file=sys.stderr)
    print_result(args, "Restored snapshot", {"File": name} | report)


def _has_tokens(schema: Schema, file: BinaryIO, conversion: Any) -> bool:
    """Return whether a snapshot contains ACL tokens.

    Return False if this binary cannot read it, because the servers may still be able to.
    """
    try:
        return any(section == "acl_tokens" for section, _ in _read_sections(schema, file, conversion))
    except RequestFailed:
        return False


def _has_peerings(schema: Schema, file: BinaryIO) -> bool:
    """Return whether the cluster of a snapshot has ever had a peering, or False if this binary cannot read the snapshot."""
    file.seek(0)
    try:
        return "peering" in read_capabilities(schema, read_state(file))
    except RequestFailed:
        return False


def _restore_keys(args: Arguments, path: str) -> None:
    """Make the keys that `-key` and `-only` select equal to those in the archive. Raises `CommandError` and `RequestError`.

    The changes are shown first. Each is written with check-and-set, so it cannot replace a value that was not compared.
    A locked key is left alone, because its value describes the current holder, and its deletion would end the lock.
    """
    keys = {key.removeprefix("/") for key in args.texts("key")}
    prefixes = tuple(map(_parse_prefix, args.texts("only")))
    # A comparison with stale values could skip keys that have changed.
    client = create_client(args)._replace(stale=False)
    comparing = Progress("Comparing keys with the snapshot", "bytes read")
    with open_archive(path, comparing) as file:
        with comparing:
            read_entries = _open_entries(args.load_schema(), file)
            saved = _digest_saved_keys(read_entries(), keys, prefixes)
            current = _read_current_keys(client.with_progress(comparing.advance), keys, prefixes)
        different = {key for key in saved.keys() | current.keys() if current.get(key, _ABSENT).digest != saved.get(key)}
        locked = {key for key in different if current.get(key, _ABSENT).is_locked}
        written = sorted((different - locked) & saved.keys())
        deleted = sorted(different - locked - saved.keys())
        unchanged = len(saved.keys() - different)
        is_done = not args.flag("dry-run")
        print(_list_keys("Skipped (locked by a session)", sorted(locked), None), end="", file=sys.stderr)
        if is_done and (written or deleted):
            print(_list_keys("Will write", written), _list_keys("Will delete", deleted), sep="", end="", file=sys.stderr)
            _confirm(args, f"write {len(written)} and delete {len(deleted)} keys")
            _write(client, read_entries(), set(written), deleted, current)
    if is_done:
        text = f"Restored keys: {len(written)} written, {len(deleted)} deleted, {unchanged} unchanged"
        text += f", {len(locked)} locked and skipped" if locked else ""
    else:
        text = _list_keys("Would write", written, None) + _list_keys("Would delete", deleted, None) + "Nothing was changed"
    result = {"Written": written, "Deleted": deleted, "Locked": sorted(locked), "Unchanged": unchanged, "Done": is_done}
    print_result(args, text, result)


def _list_keys(label: str, keys: Sequence[str], limit: int | None = _MAX_LISTED_KEYS) -> str:
    lines = [f"{label}: {escape_unprintable(key)}\n" for key in keys[:limit]]
    if len(keys) > len(lines):
        lines.append(f"  and {len(keys) - len(lines)} more, use -dry-run to list them\n")
    return "".join(lines)


def _is_selected(key: str, keys: set[str], prefixes: tuple[str, ...]) -> bool:
    return key in keys or any(is_below(key, prefix) for prefix in prefixes)


def _parse_prefix(part: str) -> str:
    section, _, prefix = part.partition("/")
    if section != "kv":
        raise CommandError(
            f'Invalid -only "{part}": expected kv/PREFIX, such as kv/app/ for all keys under app/. For one key, use -key.'
        )
    return prefix


def read_saved_pairs(args: Arguments, prefix: str, progress: Progress | None = None) -> Iterator[dict[str, Any]]:
    """Yield the entries below `prefix` in the file of `-snapshot`, as the HTTP API has them. Raises `CommandError`.

    The keys of ranges follow those of the main group, so the entries may not be sorted.
    """
    with open_archive(args.text("snapshot"), progress) as file:
        for entry in _open_entries(args.load_schema(), file)():
            if entry.key.startswith(prefix):
                yield {
                    "LockIndex": entry.lock_index,
                    "Key": entry.key,
                    "Flags": entry.flags,
                    "Value": base64.b64encode(entry.value or b"").decode() or None,
                    **({"Session": entry.session} if entry.session else {}),
                    "CreateIndex": entry.create_index,
                    "ModifyIndex": entry.modify_index,
                }


def _open_entries(schema: Schema, file: BinaryIO) -> Callable[[], Iterator[DirEntry]]:
    """Verify the archive, and return a function that reads all its keys.

    Raises `CommandError`, and so does the returned function.
    """
    if not file.seekable():
        raise CommandError("Error opening snapshot file: keys cannot be read from a pipe. Save the snapshot to a file first.")
    if not (conversion := _convert(schema, file)):
        _require_readable(schema, file)
    return partial(_read_entries, schema, file, conversion)


def _digest_saved_keys(entries: Iterable[DirEntry], keys: set[str], prefixes: tuple[str, ...]) -> dict[str, bytes]:
    """Return the digests of the selected keys. Raises `CommandError` if a key or prefix selects none."""
    selected = (each for each in entries if _is_selected(each.key, keys, prefixes))
    saved = {each.key: _digest(each.flags, each.value or b"") for each in selected}
    if missing := keys - saved.keys():
        raise CommandError(
            f'The snapshot has no key "{min(missing)}". List its keys with "kv get -snapshot=FILE -keys -recurse", '
            "or use another backup. Nothing was changed."
        )
    for prefix in prefixes:
        if not any(is_below(key, prefix) for key in saved):
            raise CommandError(
                f'The snapshot has no keys that begin with "{prefix}" as whole path segments. Check the prefix. '
                "Nothing was changed."
            )
    return saved


def _read_sections(schema: Schema, file: BinaryIO, conversion: Any) -> Iterator[tuple[str, list[Any]]]:
    file.seek(0)
    return read_rows(schema, conversion.encode() if conversion else read_state(file))


def _read_entries(schema: Schema, file: BinaryIO, conversion: Any) -> Iterator[DirEntry]:
    try:
        yield from (row for section, rows in _read_sections(schema, file, conversion) if section == "kv" for row in rows)
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None


def _read_current_keys(client: Client, keys: set[str], prefixes: tuple[str, ...]) -> dict[str, _StoredKey]:
    pairs = chain(
        (pair for key in keys if (pair := read_exact_key(client, key)[0])),
        (pair for prefix in prefixes for pair in read_all_pairs(client, widen_prefix(prefix))),
    )
    return {
        pair["Key"]: _StoredKey(_digest(pair["Flags"], decode_value(pair)), pair["ModifyIndex"], bool(pair.get("Session")))
        for pair in pairs
        if _is_selected(pair["Key"], keys, prefixes)
    }


def _digest(flags: int, value: bytes) -> bytes:
    """Return a digest of a key's flags and value. Keys are compared by digest, because all values may not fit into memory."""
    return hashlib.sha256(b"%d %b" % (flags, value)).digest()


def _write(
    client: Client, entries: Iterator[DirEntry], written: set[str], deleted: list[str], current: dict[str, _StoredKey]
) -> None:
    """Write and delete the selected keys, but only those that are unchanged since `current` was read.

    If any key was skipped, raise `CommandError` at the end.
    """
    writes = (KeyChange(entry.key, entry.flags, entry.value or b"") for entry in entries if entry.key in written)
    changes = chain(islice(writes, len(written)), map(KeyChange, deleted))
    remaining = {*written, *deleted}
    with Progress("Restoring keys", "keys", total := len(remaining)) as progress:
        for batch in write_changes(
            client, (each._replace(if_index=current.get(each.key, _ABSENT).modify_index) for each in changes)
        ):
            remaining.difference_update(change.key for change in batch)
            progress.advance(len(batch))
    if remaining:
        print(_list_keys("Not restored", sorted(remaining)), end="", file=sys.stderr)
        raise CommandError(
            f"Error! These keys changed after the comparison and were not restored. {total - len(remaining)} of {total} "
            "changes were made. To restore these keys too, run the command again."
        )


SNAPSHOT: Final = Group(
    "snapshot",
    "Saves, restores and inspects snapshots of server state",
    {
        "save": Action(
            "snapshot save [options] FILE",
            "Saves a snapshot of server state to a file",
            _save,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("append-filename", help="Comma-separated fields to append to the filename: version, dc, node or status."),
            ),
            "The file is written only if its checksums are correct and its contents can be decoded.",
            examples=("backup.snap",),
        ),
        "restore": Action(
            "snapshot restore [options] FILE",
            "Restores selected keys or the entire cluster state from a snapshot",
            _restore,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag(
                    "key",
                    FlagType.LIST,
                    "Exact name of a key to restore. All other data is left unchanged. May be repeated.",
                    metavar="key",
                ),
                Flag(
                    "only",
                    FlagType.LIST,
                    "Path of the keys to restore: kv/app selects app and app/port, but not apple. Selected keys that are not in "
                    "the snapshot are deleted. All other data is left unchanged. May be repeated.",
                    metavar="kv/prefix",
                ),
                Flag(
                    "revive-tokens",
                    FlagType.BOOL,
                    "Restore exactly the tokens of the snapshot, including those that this cluster has deleted since.",
                ),
                Flag("dry-run", FlagType.BOOL, "List the changes that -key or -only would make, without applying them."),
                Flag(
                    "yes",
                    FlagType.BOOL,
                    "Skip the confirmation prompt. There is no prompt if stdin is not a terminal.",
                ),
            ),
            "To restore one deleted key, use -key. With -key or -only, the command first lists the keys it will change. "
            "Otherwise, it replaces all server state, so any users and permissions revoked after the snapshot was saved become "
            "valid again. Tokens that this cluster has deleted stay deleted, and your token and the agents' tokens remain.",
            examples=("backup.snap", "-key=app/port backup.snap", "-only=kv/app/ -dry-run backup.snap"),
        ),
        "inspect": Action(
            "snapshot inspect [options] FILE",
            "Verifies a snapshot and shows its metadata, without an agent",
            _inspect,
            (
                FORMAT,
                Flag("kvdetails", FlagType.BOOL, "Show key counts and sizes by prefix."),
                Flag(
                    "kvdepth",
                    FlagType.UINT,
                    "Number of path segments to group keys by. 0 means whole keys.",
                    default=2,
                    needs=("kvdetails",),
                    is_dispensable=True,
                ),
                Flag("kvfilter", help="Count only keys under this prefix.", needs=("kvdetails",), is_dispensable=True),
            ),
            'To read its keys and values, use "kv get -snapshot=FILE" or "kv export -snapshot=FILE".',
            examples=("backup.snap",),
        ),
    },
    examples=("snapshot save backup.snap", "snapshot inspect backup.snap", "snapshot restore backup.snap"),
)
