"""Order in which registration files are written, so that they survive a power failure.

A file is safe only after three steps: fsync of a temporary file with the new content, its rename, and fsync of the directory
(Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014).

A service is healthy if it has no checks. So no crash may leave the file of a service without the files of its checks. A batch
therefore runs in three phases, and syncs the directories after each:

1. It replaces all files other than those of services.
2. It replaces and removes the files of services.
3. It removes all other files.

Each change names its *owners*: the service or check that it belongs to. The file of a service's check has both. If a change
fails, the later changes of its owners wait with it, which preserves this order. The changes of all other owners are made.

To rename at once and sync later would be simpler. But a power failure could then leave an empty file under the final name, even
in place of a registration that was acknowledged long ago.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from discovery.storage.files import fsync_dir, fsync_file, write_temporary_file
from discovery.storage.pending_files import FileChange, Owner


def write_in_order(services: Path | None, changes: Sequence[FileChange]) -> None:
    """Make the changes durable, and set the `error` of those that fail or must wait. This function blocks.

    `services` is the directory with the service files.
    """
    errors: dict[Owner, OSError] = {}
    temporaries: dict[Path, str] = {}
    try:
        # If all files are written before the first fsync, a journaling file system commits them together.
        for change in changes:
            if change.data is not None:
                with _recording_failure([change], errors):
                    temporaries[change.path] = write_temporary_file(change.path, change.data)
        for change in changes:
            if change.path in temporaries:
                with _recording_failure([change], errors):
                    fsync_file(temporaries[change.path])
        others = [change for change in changes if change.path.parent != services]
        _run_phase([change for change in others if change.data is not None], temporaries, errors)
        _run_phase([change for change in changes if change.path.parent == services], temporaries, errors)
        _run_phase([change for change in others if change.data is None], temporaries, errors)
    finally:
        # After a failed fsync, Linux may report success for the same data. So another attempt must write it again.
        for temporary in temporaries.values():
            with suppress(OSError):
                os.unlink(temporary)


def _run_phase(changes: Sequence[FileChange], temporaries: dict[Path, str], errors: dict[Owner, OSError]) -> None:
    directories: dict[Path, list[FileChange]] = {}
    for change in changes:
        with _recording_failure([change], errors):
            if earlier := next((errors[owner] for owner in change.owners if owner in errors), None):
                raise earlier
            if change.data is None:
                change.path.unlink(missing_ok=True)
            else:
                os.replace(temporaries[change.path], change.path)
                del temporaries[change.path]
            directories.setdefault(change.path.parent, []).append(change)
    for directory, applied in directories.items():
        with _recording_failure(applied, errors):
            fsync_dir(directory)


@contextmanager
def _recording_failure(changes: Collection[FileChange], errors: dict[Owner, OSError]) -> Iterator[None]:
    """Catch an `OSError`, and record it for the changes and their owners."""
    try:
        yield
    except OSError as error:
        for change in changes:
            change.error = error.with_traceback(None)
            errors.update(dict.fromkeys(change.owners, change.error))
