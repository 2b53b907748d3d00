"""Parser for filter expressions. The module `evaluation` evaluates them.

The grammar is that of Consul's documentation. Keywords are not reserved: where a keyword cannot stand, the word is a selector or
a value. Parsing takes linear time.
"""

import re
from functools import cache
from typing import Any, Final, cast

import msgspec
lazy from lark import Lark, Transformer, UnexpectedCharacters, UnexpectedInput, UnexpectedToken
lazy from lark.lexer import PatternRE, TerminalDef

from discovery.base.errors import InvalidRequest

MAX_LENGTH: Final = 8192
MAX_DEPTH: Final = 64

_GRAMMAR: Final = r"""
    ?expression: conjunction ("or" conjunction)*   -> any_of
    ?conjunction: negation ("and" negation)*       -> all_of
    ?negation: "not" negation                      -> negated
        | "(" expression ")"
        | comparison
    ?comparison: selector EQUAL value              -> equal
        | selector NOT_EQUAL value                 -> not_equal
        | selector "contains" value                -> contains
        | selector "not" "contains" value          -> not_contains
        | selector "matches" value                 -> matches
        | selector "not" "matches" value           -> not_matches
        | selector "is" "empty"                    -> is_empty
        | selector "is" "not" "empty"              -> is_not_empty
        | (selector | literal) "in" selector       -> is_in
        | (selector | literal) "not" "in" selector -> is_not_in
    ?value: selector | literal
    literal: STRING | NUMBER
    selector: NAME ("." NAME | "[" STRING "]")*
    EQUAL: "=="
    NOT_EQUAL: "!="
    STRING: /"(?:[^"\\]|\\.)*"|`[^`]*`/
    NUMBER: /-?\d+(?:\.\d+)?(?![A-Za-z0-9_.])/
    NAME: /[A-Za-z][A-Za-z0-9_\/]*/
    %ignore /[ \t\r\n]+/
"""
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


class Comparison(msgspec.Struct, frozen=True):
    """Comparison of a field with a value.

    `operator` is Consul's name of the operator. `value` is text here: the type of the field determines how it is converted.
    """

    selector: tuple[str, ...]
    operator: str
    value: str = ""
    depth: int = 1


class Not(msgspec.Struct, frozen=True):
    part: Expression
    depth: int


class And(msgspec.Struct, frozen=True):
    parts: tuple[Expression, ...]
    depth: int


class Or(msgspec.Struct, frozen=True):
    parts: tuple[Expression, ...]
    depth: int


Expression = Comparison | Not | And | Or


def parse_filter(text: str) -> Expression:
    """Parse an expression. Raises `FilterError` with the position of the first syntax error."""
    if len(text) > MAX_LENGTH:
        raise FilterError(f"the expression is longer than {MAX_LENGTH} characters")
    try:
        # The transformer of the parser replaces lark's tree by an `Expression`.
        expression = cast(Expression, get_parser().parse(text))
    except UnexpectedInput as error:
        raise FilterError(_format_syntax_error(text, error)) from None
    if expression.depth > MAX_DEPTH:
        raise FilterError(f"the expression is nested deeper than {MAX_DEPTH} levels")
    return expression


@cache
def get_parser() -> Lark:
    """Return the parser. It is created on first use, because importing lark takes longer than most agents need to start."""

    def require_whole_word(terminal: TerminalDef) -> None:
        """Make a keyword match only as a whole word, so that `in` does not match the start of `index`.

        The keyword also gets priority over the terminal for names, which matches the same word.
        """
        if terminal.pattern.value.isalpha():
            terminal.pattern = PatternRE(terminal.pattern.value + "(?![A-Za-z0-9_/])")
            terminal.priority = 1

    class ExpressionBuilder(Transformer[Any, Expression]):
        """Builds the `Expression` during parsing. Each method handles the grammar rule of the same name."""

        def any_of(self, parts: list[Expression]) -> Expression:
            return Or(tuple(parts), _depth_above(parts)) if len(parts) > 1 else parts[0]

        def all_of(self, parts: list[Expression]) -> Expression:
            return And(tuple(parts), _depth_above(parts)) if len(parts) > 1 else parts[0]

        def negated(self, parts: list[Expression]) -> Expression:
            return Not(parts[0], _depth_above(parts))

        def selector(self, parts: list[str]) -> tuple[str, ...]:
            return tuple(_unquote(part) if part[0] in '"`' else str(part) for part in parts)

        def literal(self, parts: list[str]) -> str:
            return _unquote(parts[0]) if parts[0][0] in '"`' else str(parts[0])

        def equal(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "Equal", _value_text(parts[2]))

        def not_equal(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "Not Equal", _value_text(parts[2]))

        def contains(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "In", _value_text(parts[1]))

        def not_contains(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "Not In", _value_text(parts[1]))

        def matches(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "Matches", _value_text(parts[1]))

        def not_matches(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "Not Matches", _value_text(parts[1]))

        def is_empty(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "Is Empty")

        def is_not_empty(self, parts: list[Any]) -> Expression:
            return Comparison(parts[0], "Is Not Empty")

        def is_in(self, parts: list[Any]) -> Expression:
            return Comparison(parts[1], "In", _value_text(parts[0]))

        def is_not_in(self, parts: list[Any]) -> Expression:
            return Comparison(parts[1], "Not In", _value_text(parts[0]))

    return Lark(
        _GRAMMAR,
        start="expression",
        parser="lalr",
        lexer="contextual",
        edit_terminals=require_whole_word,
        transformer=ExpressionBuilder(),
        maybe_placeholders=False,
    )


def _depth_above(parts: list[Expression]) -> int:
    return 1 + max(part.depth for part in parts)


def _value_text(value: str | tuple[str, ...]) -> str:
    """Return the text of a value. An unquoted value such as `a.b` was parsed into parts, which are joined again."""
    return value if isinstance(value, str) else ".".join(value)


def _unquote(text: str) -> str:
    return text[1:-1] if text.startswith("`") else re.sub(r"\\(.)", r"\1", text[1:-1])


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
