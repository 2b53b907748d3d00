"""Checks of the interfaces between components. The ordinary mypy run does most of the work."""
