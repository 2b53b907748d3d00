"""Combinations of deleted and emptied files. The files are read from a directory, so a new kind of file is covered too."""

import itertools
import random
import signal
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.core import Options, Raft
from discovery.storage.recovery import RecoveredState

Change = Literal["deleted", "emptied"]
Loss = dict[str, Change]
"""What happens to each file, by its relative path. The other files stay as they are."""
ENDS = pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])


def list_files(directory: Path, *patterns: str) -> list[str]:
    """Return the relative paths of the files that match one of the patterns, or of all files below `directory`."""
    paths = {path for pattern in patterns or ["**/*"] for path in directory.glob(pattern) if path.is_file()}
    return sorted(str(path.relative_to(directory)) for path in paths)


def list_losses(files: Sequence[str]) -> list[Loss]:
    """Return all 3 ** len(files) combinations. The first one loses nothing."""
    choices: list[list[Loss]] = [[{}, {file: "deleted"}, {file: "emptied"}] for file in files]
    return [_merge(parts) for parts in itertools.product(*choices)]


def draw_loss(files: Sequence[str], rng: random.Random) -> Loss:
    """Return a random combination, in which about half of the files stay."""
    return _merge(rng.choice(list_losses([file])[1:]) for file in files if rng.random() < 0.5)


def apply_loss(directory: Path, loss: Loss) -> None:
    for file, change in loss.items():
        if change == "deleted":
            (directory / file).unlink()
        else:
            (directory / file).write_bytes(b"")


def _merge(parts: Iterable[Loss]) -> Loss:
    return {file: change for part in parts for file, change in part.items()}


def takes_part_in_elections(server_id: ServerId, state: RecoveredState) -> bool:
    options, rng = Options(), random.Random(0)
    raft = Raft(
        server_id=server_id,
        options=options,
        hard_state=state.hard_state,
        snapshot=state.snapshot,
        entries=state.entries,
        rng=rng,
        now=0,
    )
    return not raft.is_rebuilding
