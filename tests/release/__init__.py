"""Tests of the packages and the documentation, and the runner of the release checks."""

from typing import Final

PREVIOUS_COMMIT: Final = "2aa64d054"
"""Commit of release 0.7.0."""
