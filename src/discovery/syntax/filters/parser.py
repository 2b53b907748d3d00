"""Grammar of filter expressions, and the parser for it. `syntax.parse_filter` imports this module on first use.

Importing lark takes longer than most agents need to start. The parser is built during the import, so Python's import lock makes
all threads share one build. With `functools.cache`, each would start its own, and lark's builds share state without a lock.
"""

import re
from typing import Any, Final

from lark import Lark, Transformer
from lark.lexer import PatternRE, TerminalDef

from .expressions import And, Comparison, Expression, Not, Or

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


def _depth_above(parts: list[Expression]) -> int:
    return 1 + max(part.depth for part in parts)


def _value_text(value: str | tuple[str, ...]) -> str:
    """Return the text of a value. An unquoted value such as `a.b` was parsed into parts, which are joined again."""
    return value if isinstance(value, str) else ".".join(value)


def _unquote(text: str) -> str:
    return text[1:-1] if text.startswith("`") else re.sub(r"\\(.)", r"\1", text[1:-1])


def _require_whole_word(terminal: TerminalDef) -> None:
    """Make a keyword match only as a whole word, so that `in` does not match the start of `index`.

    The keyword also gets priority over the terminal for names, which matches the same word.
    """
    if terminal.pattern.value.isalpha():
        terminal.pattern = PatternRE(terminal.pattern.value + "(?![A-Za-z0-9_/])")
        terminal.priority = 1


class _ExpressionBuilder(Transformer[Any, Expression]):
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


PARSER: Final = Lark(
    _GRAMMAR,
    start="expression",
    parser="lalr",
    lexer="contextual",
    edit_terminals=_require_whole_word,
    transformer=_ExpressionBuilder(),
    maybe_placeholders=False,
)
