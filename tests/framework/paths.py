"""Locations in the repository, so that no test depends on the depth of its own directory."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
SOURCE: Final = ROOT / "src/discovery"
