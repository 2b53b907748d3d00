r"""Regular expressions from clients, with the syntax and the error messages of Go.

They are matched by RE2, which takes linear time, so that no text can block a server. Compiling takes up to quadratic time in
the size of the compiled program, and `a{0,1000}` alone has 2,000 instructions. So the size is limited, for each pattern and each
request.

A class such as `\pL` adds 1,200 instructions each time that it is repeated, but those take only linear time. So the strict limit
applies to a pattern's *shape*, in which each class is replaced by one character, and the full program may be larger.
"""

import re
from functools import lru_cache
from typing import Any, Final

MAX_LENGTH: Final = 512
_SHAPE_BYTES: Final = 128 * 1024
"""Maximum memory for the compiled shape of one regular expression. It allows about `_SHAPE_SIZE` instructions."""
_SHAPE_SIZE: Final = 10_000
_MAX_TOTAL_SIZE: Final = 25_000
"""Maximum total number of RE2 instructions in all regular expressions of one request."""
_CLASS_DISCOUNT: Final = 4
"""Number of instructions from character classes that count as one."""
_PROGRAM_BYTES: Final = 2 << 20
"""Maximum memory for a full program. It is enough for one that uses up the budget of a request."""
_UNICODE_CLASS_SIZE: Final = 100
r"""Number of instructions that each Unicode class such as `\pL` is counted as.

Such a class is slow to parse, even if it adds nothing to the compiled program.
"""

_CLASS: Final = re.compile(
    r"(\\Q.*?(?:\\E|\Z)|\\[^pPdDsSwW])|\\[pP](?:\{[^}]*\}|.)|\\.|\.|\[\^?+\]?+(?:\[:\^?\w+:\]|\\.|[^\]])*+\]", re.DOTALL
)
"""Pattern for a character class in a valid regular expression. Group 1 matches escaped text instead, which has no classes."""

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


class _TooLarge(InvalidPattern):
    def __init__(self) -> None:
        super().__init__("error parsing regexp: expression too large; use smaller repeat counts")


class PatternBudget:
    """Compiler for all patterns of one request, which limits their total size."""

    def __init__(self) -> None:
        self._size = 0

    def compile(self, pattern: str) -> Any:
        """Compile a regular expression, and add its size to the request's total.

        Raises `InvalidPattern` if it is invalid or too large.
        """
        compiled = compile_pattern(pattern)
        size = compiled.programsize
        unicode_classes = pattern.lower().count("\\p")
        if unicode_classes or size > _SHAPE_SIZE:
            size = _compile_shape(pattern).programsize + size // _CLASS_DISCOUNT
        self._size += size + _UNICODE_CLASS_SIZE * unicode_classes
        if self._size > _MAX_TOTAL_SIZE:
            raise InvalidPattern("the regular expressions are too large together; use fewer, or smaller repeat counts")
        return compiled


def compile_pattern(pattern: str, *, ignore_case: bool = False, is_stored: bool = False) -> Any:
    """Compile a regular expression to an object with `search(text)` and `groups`. Raises `InvalidPattern`.

    Set `is_stored` for a pattern from the Raft log or the state, which disables our memory limit. Stored patterns may be
    older than that limit, and all servers must get the same result for them.
    """
    if len(pattern) > MAX_LENGTH:
        raise InvalidPattern(f"error parsing regexp: longer than {MAX_LENGTH} characters")
    if is_stored:
        return _compile(pattern, None, ignore_case=ignore_case)
    try:
        return _compile(pattern, _SHAPE_BYTES, ignore_case=ignore_case)
    except _TooLarge:
        return _compile_large(pattern, ignore_case=ignore_case)


@lru_cache(maxsize=8)
def _compile_large(pattern: str, *, ignore_case: bool) -> Any:
    import re2

    _compile_shape(pattern)
    compiled = _compile(pattern, _PROGRAM_BYTES, ignore_case=ignore_case)
    # The library would cache 128 such programs, which have about a megabyte each.
    re2.purge()
    return compiled


def _compile_shape(pattern: str) -> Any:
    return _compile(_CLASS.sub(lambda found: found[1] or "_", pattern), _SHAPE_BYTES, ignore_case=False)


def _compile(pattern: str, max_bytes: int | None, *, ignore_case: bool) -> Any:
    import re2

    options = re2.Options()
    options.log_errors = False
    options.case_sensitive = not ignore_case
    if max_bytes is not None:
        options.max_mem = max_bytes
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        message = error.args[0]
        text = message.decode("utf-8", "replace") if isinstance(message, bytes) else str(message)
        if text.startswith("pattern too large"):
            raise _TooLarge from None
        raise InvalidPattern(f"error parsing regexp: {_to_go_message(text)}") from None


def _to_go_message(text: str) -> str:
    if text.startswith("trailing \\"):
        return "trailing backslash at end of expression: ``"
    problem, _, expression = text.partition(": ")
    return f"{_GO_MESSAGES.get(problem, problem)}: `{expression}`"
