"""Replacement of the files in `previous/` by data that `PREVIOUS_COMMIT` writes (`scripts/support/record-release`)."""

import itertools
import json
import shutil
import sys
import tempfile
from pathlib import Path

from tests.framework.agents import BackEnd, use_back_end
from tests.release import PREVIOUS_COMMIT

from . import complete_data, sample_data
from .releases import (
    BACKUP,
    COMPLETE,
    DATA_DIR,
    EARLIER,
    FILES,
    FREQUENT_SNAPSHOTS,
    RESPONSES,
    VERSION,
    Release,
    build_release,
    save_data_dirs,
    stop,
    wait_for_snapshot,
)

_numbers = itertools.count(1)


class _RecordingBackEnd(BackEnd):
    """Processes at addresses that no test uses, because an agent contacts the peers that its data directory names."""

    def create_address(self) -> str:
        return f"127.15.0.{next(_numbers)}"


def record_data(release: Release, directory: Path) -> None:
    """Let the wheel write a data directory with objects in a snapshot, and others in the log only."""
    first, second = sample_data.create_server(directory, FREQUENT_SNAPSHOTS), sample_data.create_server(directory)
    try:
        responses = sample_data.write(release.start(first), "in-snapshot")
        wait_for_snapshot(first)
        stop(first)
        responses |= sample_data.write(release.start(second), "in-log")
        BACKUP.write_bytes(second.exchange("GET", "/v1/snapshot")[2])
        stop(second)
    finally:
        first.kill()
        second.kill()
    RESPONSES.write_text(json.dumps(responses, indent=2) + "\n")
    save_data_dirs(DATA_DIR, second)


def keep_samples(release: Release) -> None:
    """Move the existing data to `earlier/`, or delete it if `release` wrote it too."""
    version = VERSION.read_text().strip()
    VERSION.unlink()
    if version == release.version:
        shutil.rmtree(FILES)
    else:
        FILES.rename(EARLIER / version)


def main() -> None:
    release = build_release(PREVIOUS_COMMIT)
    if "dev" in release.version:
        sys.exit(f"{release.version} is not a release. Set PREVIOUS_COMMIT in tests/release/__init__.py to a release's commit.")
    keep_samples(release)
    FILES.mkdir()
    VERSION.write_text(f"{release.version}\n")
    with tempfile.TemporaryDirectory() as directory, use_back_end(_RecordingBackEnd()):
        record_data(release, Path(directory))
        complete_data.record(release, Path(directory), COMPLETE)


if __name__ == "__main__":
    main()
