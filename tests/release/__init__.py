"""Tests of the packages and the documentation, and the runner of the release checks."""

from typing import Final

PREVIOUS_COMMIT: Final = "2c3eeeb9"
"""Commit of release 0.6.0."""
