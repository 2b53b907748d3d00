"""Regular expressions from clients, with the syntax and the error messages of Go.

They are matched by RE2, which takes linear time, so that no text can block a server. Compiling takes up to quadratic time in
the size of the compiled program, and `a{0,1000}` alone has 2,000 instructions. So the size is limited, for each pattern and each
request.
"""

from typing import Any, Final

MAX_LENGTH: Final = 512
_MAX_MEMORY_BYTES: Final = 128 * 1024
"""Maximum memory for one compiled regular expression. It allows about 10,000 instructions."""
_MAX_TOTAL_SIZE: Final = 25_000
"""Maximum total number of RE2 instructions in all regular expressions of one request."""
_UNICODE_CLASS_SIZE: Final = 100
r"""Number of instructions that each Unicode class such as `\pL` is counted as.

Such a class is slow to parse, even if it adds nothing to the compiled program.
"""

_GO_MESSAGES: Final = {
    "missing ]": "missing closing ]",
    "missing )": "missing closing )",
    "no argument for repetition operator": "missing argument to repetition operator",
    "bad repetition operator": "invalid nested repetition operator",
    "invalid repetition size": "invalid repeat count",
    "invalid named capture group": "invalid named capture",
    "invalid perl operator": "invalid or unsupported Perl syntax",
}
"""Go's error message for each message of the RE2 library that is worded differently."""


class InvalidPattern(ValueError):
    """Text that is not a valid regular expression. The message is Go's."""


class PatternBudget:
    """Compiler for all patterns of one request, which limits their total size."""

    def __init__(self) -> None:
        self._size = 0

    def compile(self, pattern: str) -> Any:
        """Compile a regular expression, and add its size to the request's total.

        Raises `InvalidPattern` if it is invalid or too large.
        """
        compiled = compile_pattern(pattern)
        self._size += compiled.programsize + _UNICODE_CLASS_SIZE * pattern.lower().count("\\p")
        if self._size > _MAX_TOTAL_SIZE:
            raise InvalidPattern("the regular expressions are too large together; use fewer, or smaller repeat counts")
        return compiled


def compile_pattern(pattern: str, *, ignore_case: bool = False, is_stored: bool = False) -> Any:
    """Compile a regular expression to an object with `search(text)` and `groups`. Raises `InvalidPattern`.

    Set `is_stored` for a pattern from the Raft log or the state, which disables our memory limit. Stored patterns may be
    older than that limit, and all servers must get the same result for them.
    """
    import re2

    if len(pattern) > MAX_LENGTH:
        raise InvalidPattern(f"error parsing regexp: longer than {MAX_LENGTH} characters")
    options = re2.Options()
    options.log_errors = False
    options.case_sensitive = not ignore_case
    if not is_stored:
        options.max_mem = _MAX_MEMORY_BYTES
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        raise InvalidPattern(f"error parsing regexp: {_to_go_message(error)}") from None


def _to_go_message(error: Exception) -> str:
    message = error.args[0]
    text = message.decode("utf-8", "replace") if isinstance(message, bytes) else str(message)
    if text.startswith("trailing \\"):
        return "trailing backslash at end of expression: ``"
    if text.startswith("pattern too large"):
        return "expression too large; use smaller repeat counts"
    problem, _, expression = text.partition(": ")
    return f"{_GO_MESSAGES.get(problem, problem)}: `{expression}`"
