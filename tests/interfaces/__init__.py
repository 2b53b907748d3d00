"""Checks of the interfaces between components. mypy does most of the work, in `scripts/dev/check`."""
