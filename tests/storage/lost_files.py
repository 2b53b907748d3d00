"""Combinations of deleted and emptied files. The files are read from a directory, so a new kind of file is covered too."""

import itertools
import random
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

Change = Literal["deleted", "emptied"]
Loss = dict[str, Change]
"""What happens to each file, by its relative path. The other files stay as they are."""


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
