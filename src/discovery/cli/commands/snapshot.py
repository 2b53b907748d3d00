"""`snapshot`: snapshots of the server state as files."""

import os
import secrets
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from discovery.cli.action import Action, Group
from discovery.cli.archive_file import open_archive
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_fields, print_result
from discovery.cli.terminal import Progress
from discovery.cli.values import require_arguments
from discovery.model.errors import RequestFailed
from discovery.storage.files import LargeFile, fsync_dir
from discovery.wire.archive import ArchiveMeta, is_from_consul, verify

_MISSING_FILE: Final = "Missing FILE argument"
_GAP: Final = 6


def _save(args: Arguments) -> None:
    require_arguments(1, args.positional, _MISSING_FILE)
    path = Path(args.positional[0])
    with error_context("Error saving snapshot"), Progress("Saving snapshot", "bytes") as progress:
        meta = _write_verified(path, create_client(args).with_progress(progress.advance).download("/v1/snapshot"), progress)
    print_result(args, f"Saved and verified snapshot to index {meta.index}", {"File": str(path), "Index": meta.index})


def _write_verified(path: Path, chunks: Iterable[bytes], progress: Progress) -> ArchiveMeta:
    """Write the snapshot. An earlier file with this name remains complete until the new one is on disk and verified."""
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
            meta = _verify(written)
        file.path.replace(path)
        with suppress(PermissionError):
            fsync_dir(path.parent)
    except OSError as error:
        raise CommandError(f"Error writing unverified snapshot file: write {file.path}: {error.strerror}") from None
    finally:
        file.discard()
    return meta


def _inspect(args: Arguments) -> None:
    require_arguments(1, args.positional, _MISSING_FILE)
    with Progress("Verifying snapshot", "bytes read") as progress, open_archive(args.positional[0], progress) as file:
        meta = _verify(file)
        report, text = _describe_conversion(file)
    print(text, end="", file=sys.stderr)
    fields = {"ID": meta.id, "Size": meta.size, "Index": meta.index, "Term": meta.term, "Version": meta.version}
    print_result(args, format_fields(((name, str(value)) for name, value in fields.items()), _GAP) + "\n", fields | report)


def _describe_conversion(file: BinaryIO) -> tuple[dict[str, object], str]:
    """Return what a restore takes over from an archive of Consul, as fields and as text. Empty for ours, and for pipes."""
    try:
        if not file.seekable() or not is_from_consul(file):
            return {}, ""
        from discovery.features.migration.snapshot.conversion import Conversion
        from discovery.features.migration.takeover.report import format_conversion

        conversion = Conversion(file)
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None
    text = f"Consul wrote this snapshot. Our servers convert it in a restore.\n{format_conversion(conversion)}\n\n"
    return {"TakenOver": conversion.count_rows(), "NotTakenOver": conversion.describe_losses()}, text


def _verify(archive: BinaryIO) -> ArchiveMeta:
    try:
        return verify(archive)
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None


def _restore(args: Arguments) -> None:
    require_arguments(1, args.positional, _MISSING_FILE)
    name = args.positional[0]
    if args.texts("only"):
        from discovery.cli.key_restore import restore_keys

        with error_context("Error restoring keys"):
            restore_keys(args, name)
    elif args.flag("dry-run"):
        raise CommandError('-dry-run requires -only. Use "snapshot inspect" to verify a whole snapshot.')
    else:
        _restore_all(args, name)


def _restore_all(args: Arguments, name: str) -> None:
    with open_archive(name) as archive, error_context("Error restoring snapshot"):
        with Progress("Restoring snapshot", "bytes sent", os.fstat(archive.fileno()).st_size) as progress:
            create_client(args).with_progress(progress.advance).put("/v1/snapshot", archive)
        report, text = _describe_conversion(archive)
    print(text, end="", file=sys.stderr)
    print_result(args, "Restored snapshot", {"File": name} | report)


SNAPSHOT: Final = Group(
    "snapshot",
    "Saves, restores and inspects snapshots of the server state",
    {
        "save": Action(
            "snapshot save [options] FILE",
            "Saves the state of the servers to a file",
            _save,
            (*SERVER_FLAGS, FORMAT),
            "The file is written only if the checksums of the snapshot are correct.",
        ),
        "restore": Action(
            "snapshot restore [options] FILE",
            "Replaces the state of the servers with a snapshot",
            _restore,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag(
                    "only",
                    FlagType.LIST,
                    "Prefix of the keys to restore. Keys with this prefix that the snapshot lacks are deleted. "
                    "All other data remains. May be repeated.",
                    metavar="kv/prefix",
                ),
                Flag("dry-run", FlagType.BOOL, "Whether to list the changes of -only without making them."),
            ),
        ),
        "inspect": Action(
            "snapshot inspect [options] FILE",
            "Verifies a snapshot and shows its metadata, without an agent",
            _inspect,
            (FORMAT,),
        ),
    },
    examples=("snapshot save backup.snap", "snapshot inspect backup.snap", "snapshot restore backup.snap"),
)
