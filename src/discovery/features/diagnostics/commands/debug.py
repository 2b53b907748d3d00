"""`debug`: bundle for a bug report. The flags are those of Consul's command."""

import io
import os
import sys
import tarfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from discovery.cli import subprocesses
from discovery.cli.action import Action
from discovery.cli.certificates import SECRET_MODE, write_new_file
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, print_result
from discovery.cli.terminal import Progress
from discovery.features.diagnostics.bundle.recording import CAPTURES, Recording
from discovery.features.diagnostics.doctor.target import TARGET_FLAGS, Target
from discovery.syntax.duration import Duration

_EXTENSION: Final = ".tar.gz"


def _create_bundle(args: Arguments) -> None:
    captures = _read_captures(args)
    path = _choose_path(args)
    seconds = _read_seconds(args, "duration")
    interval_seconds = _read_seconds(args, "interval")
    recording = Recording(Target(args), captures, seconds, interval_seconds)
    try:
        with subprocesses.raise_on_interrupt(), Progress("Recording"):
            with subprocesses.defer_interrupts():
                recording.start()
            print(f"Recording for {args.duration('duration')}. Press Ctrl-C to stop early.", file=sys.stderr)
            recording.wait()
    except KeyboardInterrupt:
        print("Recording interrupted.", file=sys.stderr)
    files = recording.encode_files()
    errors = recording.list_errors()
    if args.flag("archive"):
        _write_archive(path, files)
    else:
        _write_directory(path, files)
    for file, error in sorted(errors.items()):
        print(f"{file} is {'incomplete' if file in files else 'missing'}: {escape_unprintable(error)}", file=sys.stderr)
    print_result(args, f"Saved debug archive: {path}", {"Path": str(path), "Files": sorted(files), "Errors": errors})


def _read_captures(args: Arguments) -> list[str]:
    # Older releases of Consul call the members "cluster".
    captures = ["members" if name == "cluster" else name for name in args.texts("capture") or CAPTURES]
    for name in captures:
        if name not in CAPTURES:
            raise CommandError(f'-capture is "{name}", expected one of: {", ".join(CAPTURES)}')
    return captures


def _read_seconds(args: Arguments, flag: str) -> float:
    duration = args.duration(flag)
    if duration.seconds < 1:
        raise CommandError(f"-{flag} is {duration}, expected at least 1s")
    return duration.seconds


def _choose_path(args: Arguments) -> Path:
    """Return the path of the bundle. Reject an unusable one now, because the problem may not occur in a second recording."""
    name = args.text("output") or time.strftime("discovery-debug-%Y-%m-%dT%H-%M-%SZ", time.gmtime())
    path = Path(name.rstrip("/").removesuffix(_EXTENSION) + _EXTENSION if args.flag("archive") else name)
    if os.path.lexists(path):
        raise CommandError(f"{path} already exists. Choose a different -output.")
    if not os.access(path.parent, os.W_OK | os.X_OK):
        raise CommandError(f"{path.parent} is not a writable directory. Choose a different -output.")
    return path


def _write_archive(path: Path, files: Mapping[str, bytes]) -> None:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, content in sorted(files.items()):
            entry = tarfile.TarInfo(str(Path(path.name.removesuffix(_EXTENSION), name)))
            entry.size = len(content)
            entry.mtime = int(time.time())
            entry.mode = SECRET_MODE
            archive.addfile(entry, io.BytesIO(content))
    write_new_file(path, buffer.getvalue(), SECRET_MODE)


def _write_directory(path: Path, files: Mapping[str, bytes]) -> None:
    try:
        path.mkdir()
    except OSError as error:
        raise CommandError(f"Error saving the bundle: {format_file_error('mkdir', error)}") from None
    for name, content in files.items():
        write_new_file(path / name, content, SECRET_MODE)


DEBUG: Final = Action(
    "debug [options] [options of the agent]",
    "Collects a debug bundle for a bug report, with secrets removed",
    _create_bundle,
    (
        *TARGET_FLAGS,
        FORMAT,
        Flag("archive", FlagType.BOOL, "Whether to write a compressed archive instead of a directory. Default: true.", True),
        Flag("capture", FlagType.LIST, f"Data to capture: {', '.join(CAPTURES)}. Default: all. May be repeated."),
        Flag(
            "duration",
            FlagType.DURATION,
            "How long to record logs and metrics. Default: 30s.",
            Duration.from_seconds(30),
        ),
        Flag("interval", FlagType.DURATION, "Interval between metrics samples. Default: 10s.", Duration.from_seconds(10)),
        Flag("output", help="Output path, without the .tar.gz extension. Default: a timestamped name."),
    ),
    "The bundle contains addresses and names. Anything that could not be collected is listed in the bundle's index.json.",
    examples=("-config-dir=/etc/discovery",),
)
