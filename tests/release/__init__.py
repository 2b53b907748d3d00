"""Tests of the packages and the documentation, and the runner of the release checks."""

from typing import Final

PREVIOUS_COMMIT: Final = "847c8c30"
"""Commit of release 0.5.0."""
