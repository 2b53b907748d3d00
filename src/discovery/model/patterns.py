"""Regular expressions from clients, with the syntax and the error messages of Go.

They are matched by RE2, which takes linear time, so that no expression can block a server.
"""

from typing import Any, Final

MAX_LENGTH: Final = 512

_GO_MESSAGES: Final = {
    "missing ]": "missing closing ]",
    "missing )": "missing closing )",
    "no argument for repetition operator": "missing argument to repetition operator",
    "bad repetition operator": "invalid nested repetition operator",
    "invalid repetition size": "invalid repeat count",
    "invalid named capture group": "invalid named capture",
    "invalid perl operator": "invalid or unsupported Perl syntax",
}
"""Go's error messages by those of the library, where they differ."""


class InvalidPattern(ValueError):
    """Text that is not a valid regular expression. The message is Go's."""


def compile_pattern(pattern: str, *, ignore_case: bool = False) -> Any:
    """Return a compiled expression with `search(text)` and `groups`. Raises `InvalidPattern`."""
    import re2

    if len(pattern) > MAX_LENGTH:
        raise InvalidPattern(f"error parsing regexp: longer than {MAX_LENGTH} characters")
    options = re2.Options()
    options.log_errors = False
    options.case_sensitive = not ignore_case
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        raise InvalidPattern(f"error parsing regexp: {_to_go_message(error)}") from None


def _to_go_message(error: Exception) -> str:
    message = error.args[0]
    text = message.decode("utf-8", "replace") if isinstance(message, bytes) else str(message)
    if text.startswith("trailing \\"):
        return "trailing backslash at end of expression: ``"
    problem, _, expression = text.partition(": ")
    return f"{_GO_MESSAGES.get(problem, problem)}: `{expression}`"
