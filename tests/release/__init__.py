from typing import Final

PREVIOUS_COMMIT: Final = "5b090487"
"""Commit of release 0.4.0."""
