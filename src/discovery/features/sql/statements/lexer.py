"""Tokens of SQL text, to split it into statements and to read session commands.

sqlglot's tokenizer returns the arguments of `LISTEN` or `SHOW` as one string. Source: PostgreSQL 15, "Lexical Structure".
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from ..errors import SqlError, State

MAX_TOKENS: Final = 100_000
"""For one text, including comments. sqlglot cannot be interrupted while it finds them, and needs hundreds of bytes for each."""
_TOKEN: Final = re.compile(
    r"""
      (?P<space>\s+|--[^\n\r]*)
    | (?P<comment>/\*)
    | (?P<escaped>[eE]'(?:[^'\\]++|\\.|'')*+')
    | (?P<string>'(?:[^']++|'')*+')
    | (?P<name>"(?:[^"]++|"")*+")
    | (?P<dollar>\$(?:[^\W\d]\w*+)?\$)
    | (?P<unterminated>[eE]?'|")
    | (?P<word>[^\W\d][\w$]*)
    | (?P<number>-?\d+(?:\.\d*)?)
    | (?P<symbol>.)
    """,
    re.VERBOSE | re.DOTALL,
)
_COMMENT_MARK: Final = re.compile(r"/\*|\*/")


class Token(NamedTuple):
    kind: str
    """`word`, `name` (in double quotes), `string`, `escaped` (a string with backslashes), `number` or `symbol`."""
    text: str
    """Without quotes. Words are in lower case."""
    start: int
    end: int


def tokenize(text: str) -> Iterator[Token]:
    """Yield the tokens without spaces and comments. Raises `SqlError` for an open quote or comment, or too many tokens."""
    end = count = 0
    while match := _TOKEN.match(text, end):
        kind = match.lastgroup or ""
        content = match[0]
        (start, end) = match.span()
        count += not content.isspace()
        if count > MAX_TOKENS:
            message = f"the statement has more than {MAX_TOKENS} words, values and symbols"
            raise SqlError(State.STATEMENT_TOO_COMPLEX, message, "Pass a long list as one array, as in key = ANY($1).")
        if kind == "comment":
            end = _find_comment_end(text, start)
        elif kind == "dollar" and (closing := text.find(content, end)) >= 0:
            body = text[end:closing]
            end = closing + len(content)
            yield Token("string", body, start, end)
        elif kind in ("dollar", "unterminated"):
            raise SqlError(State.SYNTAX_ERROR, "unterminated quoted string or identifier")
        elif kind in ("string", "name"):
            yield Token(kind, content[1:-1].replace(content[0] * 2, content[0]), start, end)
        elif kind == "escaped":
            yield Token(kind if "\\" in content else "string", content[2:-1].replace("''", "'"), start, end)
        elif kind != "space":
            yield Token(kind, content.lower(), start, end)


def _find_comment_end(text: str, start: int) -> int:
    depth = 0
    for mark in _COMMENT_MARK.finditer(text, start):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    raise SqlError(State.SYNTAX_ERROR, "unterminated /* comment")


def split_statements(text: str) -> list[str]:
    """Return the statements that are not empty, without their semicolons. Raises `SqlError` like `tokenize`."""
    spans: list[tuple[int, int]] = []
    is_open = False
    for token in tokenize(text):
        if (token.kind, token.text) == ("symbol", ";"):
            is_open = False
        else:
            spans.append((spans.pop()[0] if is_open else token.start, token.end))
            is_open = True
    return [text[start:end] for start, end in spans]
