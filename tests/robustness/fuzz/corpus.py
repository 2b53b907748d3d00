"""Regression cases: small inputs that once violated a property, in files below `corpus/`, and the examples of the targets."""

from pathlib import Path
from typing import Final

from tests.robustness.fuzz.target import Target

DIRECTORY: Final = Path(__file__).parent / "corpus"


OPEN_FAULTS: Final[dict[str, str]] = {}
"""Cases that still fail, as `target/case`, and what is needed to correct them. Remove a case as soon as it passes."""


def read_cases(name: str, target: Target) -> dict[str, bytes]:
    """Return the examples and regression cases of a target."""
    return {**target.examples, **{path.name: path.read_bytes() for path in sorted((DIRECTORY / name).glob("*"))}}
