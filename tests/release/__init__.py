from typing import Final

PREVIOUS_COMMIT: Final = "847c8c30"
"""Commit of release 0.5.0."""

COMMIT_0_4: Final = "5b090487"
"""Commit of release 0.4.0, for the tests of the frozen rules and the other code that exists only for that release."""
