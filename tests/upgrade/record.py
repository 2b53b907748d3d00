"""Replacement of the files in `previous/` by those of this checkout (`scripts/support/record-release`)."""

import itertools
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cluster.agents import BackEnd, use_back_end

from . import complete_data, sample_data
from .releases import (
    BACKUP,
    COMPLETE,
    CURRENT,
    DATA_DIR,
    EARLIER,
    FILES,
    FREQUENT_SNAPSHOTS,
    RESPONSES,
    Release,
    save_data_dirs,
    stop,
    unpack_previous,
    wait_for_snapshot,
)

_ROOT = Path(__file__).parents[2]
_numbers = itertools.count(1)


class _RecordingBackEnd(BackEnd):
    """Processes at addresses that no test uses, because an agent contacts the peers that its data directory names."""

    def create_address(self) -> str:
        return f"127.15.0.{next(_numbers)}"


def build_wheel(folder: Path) -> Path:
    """Build in a copy, so that no files of earlier builds enter the wheel."""
    shutil.copytree(_ROOT / "src", folder / "src", ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(_ROOT / name, folder)
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "."], cwd=folder, check=True
    )
    return next(folder.glob("*.whl"))


def record_data(release: Release, folder: Path) -> None:
    """Let the wheel write a data directory with objects in a snapshot, and others in the log only."""
    first, second = sample_data.create_server(folder, FREQUENT_SNAPSHOTS), sample_data.create_server(folder)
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


def keep_samples() -> None:
    """Move the data of the previous release to `earlier/`, and delete its wheel. Drop an earlier recording of this release."""
    [wheel] = FILES.glob("*.whl")
    wheel.unlink()
    if (version := wheel.name.split("-")[1]) == CURRENT.version:
        shutil.rmtree(FILES)
    else:
        FILES.rename(EARLIER / version)


def main() -> None:
    if "dev" in CURRENT.version:
        sys.exit(f"{CURRENT.version} is not a release. Set the version in src/discovery/__init__.py first.")
    with tempfile.TemporaryDirectory() as folder, use_back_end(_RecordingBackEnd()):
        wheel = build_wheel(Path(folder, "source"))
        keep_samples()
        FILES.mkdir()
        shutil.copy(wheel, FILES)
        release = unpack_previous(Path(folder, "release"))
        record_data(release, Path(folder))
        complete_data.record(release, Path(folder), COMPLETE)


if __name__ == "__main__":
    main()
