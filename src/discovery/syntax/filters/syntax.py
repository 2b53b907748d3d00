"""Parser for filter expressions. The module `evaluation` evaluates them.

The grammar is that of Consul's documentation. Keywords are not reserved: where a keyword cannot stand, the word is a selector or
a value. Parsing takes linear time.
"""

from functools import lru_cache
from typing import Final, cast

lazy from lark import UnexpectedCharacters, UnexpectedInput, UnexpectedToken

from discovery.base.errors import InvalidRequest

from .expressions import Expression

MAX_LENGTH: Final = 8192
_CACHED_LENGTH: Final = 256
MAX_DEPTH: Final = 64

_TERMINALS: Final = {
    "EQUAL": '"=="', "NOT_EQUAL": '"!="', "LPAR": '"("', "RPAR": '")"', "LSQB": '"["', "RSQB": '"]"', "DOT": '"."',
    "STRING": "text in quotes", "NUMBER": "number", "NAME": "selector", "$END": "end of the expression",
}  # fmt: skip
"""Names of the terminals in error texts. Keywords are not listed, because their name is the keyword."""


class FilterError(InvalidRequest):
    """Invalid filter expression. `reason` is the text without Consul's prefix."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"Failed to create boolean expression evaluator: {reason}")
        self.reason = reason


def parse_filter(text: str) -> Expression:
    """Parse an expression. Raises `FilterError` with the position of the first syntax error."""
    if len(text) > MAX_LENGTH:
        raise FilterError(f"the expression is longer than {MAX_LENGTH} characters")
    return _parse(text) if len(text) <= _CACHED_LENGTH else _parse.__wrapped__(text)


@lru_cache(maxsize=256)
def _parse(text: str) -> Expression:
    from .parser import PARSER

    try:
        # The transformer of the parser replaces lark's tree by an `Expression`.
        expression = cast(Expression, PARSER.parse(text))
    except UnexpectedInput as error:
        raise FilterError(_format_syntax_error(text, error)) from None
    if expression.depth > MAX_DEPTH:
        raise FilterError(f"the expression is nested deeper than {MAX_DEPTH} levels")
    return expression


def _format_syntax_error(text: str, error: UnexpectedInput) -> str:
    """Return line, column and offset of a syntax error, and the terminals that were expected there."""
    offset = len(text)
    allowed: set[str] = set()
    if isinstance(error, UnexpectedCharacters):
        offset = error.pos_in_stream or 0
        allowed = set(error.allowed or ())
    elif isinstance(error, UnexpectedToken):
        token = error.token
        offset = len(text) if token.type == "$END" or token.start_pos is None else token.start_pos
        allowed = set(error.accepts or error.expected)
    before = text[:offset]
    column = offset - (before.rfind("\n") + 1) + 1
    expected = sorted(_TERMINALS.get(name, f'"{name.lower()}"') for name in allowed)
    if len(expected) == 1:
        listed = expected[0]
    elif expected:
        listed = ", ".join(expected[:-1]) + f" or {expected[-1]}"
    else:
        listed = "nothing"
    return f"{before.count(chr(10)) + 1}:{column} ({offset}): no match found, expected: {listed}"
