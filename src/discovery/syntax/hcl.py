"""Parser for HCL 1, based on the lexer and parser of pyhcl. It reads configuration files and ACL policies.

The result is a tree of values with their offsets into the text. A table contains all entries in order, including repeated keys.

pyhcl accepts the dialects of several tools, but Consul's configuration is HCL 1. Therefore this grammar excludes
expressions, functions and `key: value`. Objects store repeated keys separately instead of merging them, and strings, heredocs
and numbers follow HCL 1. Rules that are not overridden here come from pyhcl.

PLY orders lexer rules by their line numbers, which is meaningless across two files. Therefore no two patterns match the same
text.
"""

import math
import re
import string
from collections.abc import Iterator
from copy import copy
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, ClassVar, Final, NoReturn

import msgspec
from hcl.lexer import Lexer as PyhclLexer
from hcl.parser import HclParser
from hcl.ply import lex, yacc

from .go_text import clean_text

_ESCAPES: Final = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "\\": "\\", '"': '"'}
_CODE_POINTS: Final = {"u": 4, "U": 8, "x": 2}
_BYTE_ESCAPES: Final = re.compile(r"(?:\\x[0-9a-fA-F]{2}|\\[0-3][0-7]{2})+")
MAX_DIGITS: Final = 64
"""Maximum length of a whole number. Python refuses to print much larger ones, or to convert them to a float."""
_VALUE_PREFIXES: Final = ("EQUAL", "LEFTBRACKET")
_CLOSING_BRACKETS: Final = {"{": "}", "[": "]"}
_UNQUOTED_WORD: Final = re.compile(r"[^\s,{}\[\]#=\"]+")


class Scalar(msgspec.Struct, frozen=True):
    value: str | int | float | bool | None
    offset: int


class Array(msgspec.Struct, frozen=True):
    nodes: list[Node]
    offset: int


class Entry(msgspec.Struct, frozen=True):
    key: str
    offset: int
    node: Node


class Table(msgspec.Struct, frozen=True):
    entries: list[Entry]
    offset: int


type Node = Scalar | Array | Table


class SyntaxFault(Exception):
    """Syntax error at an offset into the text."""

    def __init__(self, offset: int, message: str) -> None:
        super().__init__(message)
        self.offset = offset


def parse(text: str) -> Table:
    """Parse HCL 1. Raises `SyntaxFault`."""
    return _create_parser().parse(text)


# mypy rejects base classes without types, and pyhcl ships none. Inheriting is how its token rules are reused.
class Lexer(PyhclLexer):  # type: ignore[misc]
    """Token rules of HCL 1. The docstrings of the methods are their patterns. They raise `SyntaxFault`."""

    unused_rules: ClassVar = {"t_EPLUS", "t_EMINUS", "t_tabbedheredoc"}
    t_DIVIDE = r"/(?!\*)"

    def __dir__(self) -> list[str]:
        """Return the names of the attributes, from which PLY reads the rules."""
        return [name for name in super().__dir__() if name not in self.unused_rules]

    def t_BOOL(self, t: Any) -> Any:
        r"(?:true|false)(?![\w.-])"
        t.value = t.value == "true"
        return t

    def t_IDENTIFIER(self, t: Any) -> Any:
        r"(?!(?:true|false)(?![\w.-]))[^\W\d][\w.-]*"
        return t

    def t_FLOAT(self, t: Any) -> Any:
        r"-?(?:\d+\.\d*|\.\d+|\d+(?=[eE]))(?:[eE][+-]?\d+)?(?![\w.])"
        number = float(t.value)
        if math.isinf(number):
            raise SyntaxFault(t.lexpos, "this number is too large")
        t.value = number
        return t

    def t_hexnumber(self, t: Any) -> Any:
        r"-?0[xX][0-9a-fA-F]+(?![\w.])"
        t.value = _read_integer(t, base=16)
        t.type = "NUMBER"
        return t

    def t_intnumber(self, t: Any) -> Any:
        r"-?\d+(?![\w.])"
        digits = t.value.lstrip("-")
        octal = len(digits) > 1 and digits.startswith("0")
        if octal and not set(digits) <= set(string.octdigits):
            raise SyntaxFault(t.lexpos, f"{t.value} is octal because it starts with 0, but it has digits above 7")
        t.value = _read_integer(t, base=8 if octal else 10)
        t.type = "NUMBER"
        return t

    def t_string(self, t: Any) -> Any:
        r'"'
        t.type = "STRING"
        t.value, t.lexer.lexpos = _read_string(t.lexer.lexdata, t.lexpos)
        return t

    def t_heredoc(self, t: Any) -> Any:
        r"<<-?[^\W_]\w*[ \t]*\r?\n"
        t.type = "STRING"
        t.value, t.lexer.lexpos = _read_heredoc(t.lexer.lexdata, t.lexpos, t.value)
        return t

    def t_COMMENT(self, t: Any) -> Any:
        r"(?:\#|//).*"

    def t_MULTICOMMENT(self, t: Any) -> Any:
        r"/\*(?:.|\n)*?\*/"

    def t_error(self, t: Any) -> NoReturn:
        word = _UNQUOTED_WORD.match(t.value)
        if t.value.startswith("/*"):
            raise SyntaxFault(t.lexpos, "this comment has no closing '*/'")
        if t.value.startswith("<<"):
            raise SyntaxFault(t.lexpos, "a heredoc starts with '<<', a word of letters and digits, and a line break")
        if word and word[0][0].isalnum():
            raise SyntaxFault(t.lexpos, f'{word[0]} is not a number; put text and durations in quotes: "{word[0]}"')
        raise SyntaxFault(t.lexpos, f"unexpected character {t.value[0]!r}")


def _read_integer(token: Any, base: int) -> int:
    """Return the value of a token. Its size is limited in every base. Raises `SyntaxFault`."""
    if len(token.value.lstrip("-")) > MAX_DIGITS or abs(value := int(token.value, base)) >= 10**MAX_DIGITS:
        raise SyntaxFault(token.lexpos, "this number has too many digits")
    return value


def _read_string(text: str, start: int) -> tuple[str, int]:
    """Return the string that starts with the quote at `start`, and its end. `${...}` is copied unchanged, including quotes."""
    parts: list[str] = []
    position = start + 1
    while position < len(text):
        character = text[position]
        if character == '"':
            return "".join(parts), position + 1
        if character == "\n":
            break
        if character == "\\":
            part, position = _read_escape(text, position)
        elif text.startswith("${", position):
            end = _find_interpolation_end(text, position)
            part = text[position:end]
            position = end
        else:
            part = character
            position = position + 1
        parts.append(part)
    raise SyntaxFault(start, "this text has no closing quote on its line")


def _read_escape(text: str, position: int) -> tuple[str, int]:
    letter = text[position + 1 : position + 2]
    if letter in _ESCAPES and letter:
        return _ESCAPES[letter], position + 2
    if run := _BYTE_ESCAPES.match(text, position):
        # As in Go, these escapes stand for bytes, so that a character can take several of them.
        try:
            return run[0].encode().decode("unicode_escape").encode("latin-1").decode(), run.end()
        except UnicodeDecodeError:
            raise SyntaxFault(position, "these escapes are bytes that are not UTF-8; write a character as '\\u00fc'") from None
    start = position + 2
    length = _CODE_POINTS.get(letter, 0)
    digits = text[start : start + length]
    if not length or len(digits) < length:
        raise SyntaxFault(position, f"unknown escape '\\{letter}'; write a backslash as '\\\\'")
    try:
        return clean_text(chr(int(digits, 16))), start + length
    except ValueError, OverflowError:
        raise SyntaxFault(position, f"'\\{letter}' needs a character code of {length} digits, not {digits!r}") from None


def _find_interpolation_end(text: str, start: int) -> int:
    depth = 0
    for position in range(start + 1, len(text)):
        depth += {"{": 1, "}": -1}.get(text[position], 0)
        if not depth:
            return position + 1
    raise SyntaxFault(start, "'${' has no closing brace")


def _read_heredoc(text: str, start: int, opening: str) -> tuple[str, int]:
    """Return the text of a heredoc, and its end. `opening` is its first line.

    `<<-` removes the indentation of the closing word from all lines, if all lines have it.
    """
    indented = opening.startswith("<<-")
    word = opening.strip().removeprefix("<<-" if indented else "<<")
    begin = start + len(opening)
    closing = re.compile(rf"^([ \t]*){re.escape(word)}[ \t]*\r?$", re.MULTILINE).search(text, begin)
    if closing is None:
        raise SyntaxFault(start, f"this heredoc has no closing line {word}")
    body = text[begin : closing.start()]
    indent = closing[1]
    lines = body.splitlines(keepends=True)
    if indented and all(line.startswith(indent) for line in lines):
        body = "".join(line.removeprefix(indent) for line in lines)
    return body, closing.end()


# mypy rejects base classes without types, and pyhcl ships none. Inheriting is how its grammar is reused.
class Parser(HclParser):  # type: ignore[misc]
    """Parser of HCL 1. The docstrings of the methods `p_...` are the grammar. Several threads may use it at the same time."""

    def __init__(self, lexer: Lexer) -> None:
        """Compute the tables of PLY, which takes about 10 ms."""
        self._lexer = lexer.lex
        self._tables = yacc.yacc(module=self, start="top", debug=False, optimize=True, errorlog=lex.NullLogger())

    def __dir__(self) -> list[str]:
        """Return the names of the attributes. PLY reads the grammar rules from them, so pyhcl's other rules are left out."""
        return [name for name in super().__dir__() if not name.startswith("p_") or name in _RULES]

    def parse(self, text: str) -> Table:
        """Return the content of `text`. Raises `SyntaxFault`."""
        lexer = self._lexer.clone()
        parser = copy(self._tables)
        lexer.input(text)
        brackets: list[int] = []
        parser.errorfunc = lambda token: _refuse(token, text, parser.symstack, brackets)
        tokens = _match_brackets(self.read_tokens(lexer, brackets), text, brackets)
        try:
            return Table(parser.parse(lexer=SimpleNamespace(token=partial(next, tokens, None))), 0)
        finally:
            # This reference cycle would keep the whole tree in memory until a full garbage collection.
            del parser.errorfunc

    def read_tokens(self, lexer: Any, brackets: list[int]) -> Iterator[Any]:
        """Yield the lexer's tokens to the parser. A subclass can override this to change them.

        Whenever the next token is requested, `brackets` has the offsets of the brackets that are still open.
        """
        return iter(lexer.token, None)

    def p_top(self, p: Any) -> None:
        """
        top : empty
            | objectlist
            | objectlist COMMA
        """
        p[0] = p[1]

    # pyhcl copies the list for each entry, which takes quadratic time.
    def p_objectlist_1(self, p: Any) -> None:
        """
        objectlist : objectlist objectitem
                   | objectlist COMMA objectitem
        """
        p[0] = p[1]
        p[0].append(p[len(p) - 1])

    def p_object_0(self, p: Any) -> None:
        """
        object : LEFTBRACE objectlist RIGHTBRACE
               | LEFTBRACE objectlist COMMA RIGHTBRACE
        """
        p[0] = Table(p[2], p.lexpos(1))

    def p_object_2(self, p: Any) -> None:
        "object : LEFTBRACE RIGHTBRACE"
        p[0] = Table([], p.lexpos(1))

    def p_objectkey_0(self, p: Any) -> None:
        """
        objectkey : IDENTIFIER
                  | STRING
        """
        p[0] = p[1], p.lexpos(1)

    def p_objectitem_0(self, p: Any) -> None:
        """
        objectitem : objectkey EQUAL value
        block : objectkey object
        """
        key, offset = p[1]
        p[0] = Entry(key, offset, p[len(p) - 1])

    def p_block_1(self, p: Any) -> None:
        "block : objectkey block"
        key, offset = p[1]
        p[0] = Entry(key, offset, Table([p[2]], p[2].offset))

    def p_value(self, p: Any) -> None:
        """
        value : object
              | list
        """
        p[0] = p[1]

    def p_scalar(self, p: Any) -> None:
        """
        value : NUMBER
              | FLOAT
              | BOOL
              | STRING
        """
        p[0] = Scalar(p[1], p.lexpos(1))

    def p_list_0(self, p: Any) -> None:
        """
        list : LEFTBRACKET listitems RIGHTBRACKET
             | LEFTBRACKET listitems COMMA RIGHTBRACKET
        """
        p[0] = Array(p[2], p.lexpos(1))

    def p_list_1(self, p: Any) -> None:
        "list : LEFTBRACKET RIGHTBRACKET"
        p[0] = Array([], p.lexpos(1))

    def p_listitems_0(self, p: Any) -> None:
        "listitems : value"
        p[0] = [p[1]]

    def p_listitems_1(self, p: Any) -> None:
        "listitems : listitems COMMA value"
        p[0] = p[1]
        p[0].append(p[3])


_RULES: Final = {"p_empty_0", "p_objectlist_0", "p_objectitem_1", *(name for name in vars(Parser) if name.startswith("p_"))}


@cache
def _create_parser() -> Parser:
    return Parser(Lexer())


def _match_brackets(tokens: Iterator[Any], text: str, brackets: list[int]) -> Iterator[Any]:
    for token in tokens:
        if token.type in ("LEFTBRACE", "LEFTBRACKET"):
            brackets.append(token.lexpos)
        elif token.type in ("RIGHTBRACE", "RIGHTBRACKET"):
            if not brackets:
                raise SyntaxFault(token.lexpos, f"'{token.value}' has no matching opening bracket")
            opened = brackets.pop()
            if _CLOSING_BRACKETS[text[opened]] != token.value:
                line = text.count("\n", 0, opened) + 1
                raise SyntaxFault(token.lexpos, f"'{token.value}' does not match the '{text[opened]}' of line {line}")
        yield token


def _refuse(token: Any, text: str, stack: list[Any], brackets: list[int]) -> NoReturn:
    """Raise `SyntaxFault` for a token that the grammar does not expect. `token` is None if the text ends too early."""
    keys = _find_keys_without_value(list(stack))
    if keys and (token is None or token.type != "COLON"):
        name, offset = keys[0]
        raise SyntaxFault(offset, f"{name} needs '=' and a value, or a block in braces")
    if token is not None:
        in_list = bool(brackets) and text[brackets[-1]] == "["
        raise SyntaxFault(token.lexpos, f"unexpected {_describe_token(token, text, in_list=in_list)}")
    if not brackets:
        raise SyntaxFault(len(text.rstrip()), "the file ends, but a value is expected")
    raise SyntaxFault(brackets[-1], f"this '{text[brackets[-1]]}' is never closed")


def _find_keys_without_value(stack: list[Any]) -> list[tuple[str, int]]:
    """Return the keys directly before the syntax error, which are on top of the parser's stack."""
    keys: list[tuple[str, int]] = []
    while stack[-1].type in ("IDENTIFIER", "STRING", "objectkey"):
        symbol = stack.pop()
        keys.append(symbol.value if symbol.type == "objectkey" else (symbol.value, symbol.lexpos))
    is_value = stack[-1].type in _VALUE_PREFIXES or [symbol.type for symbol in stack[-2:]] == ["listitems", "COMMA"]
    return [] if is_value else keys[::-1]


def _describe_token(token: Any, text: str, *, in_list: bool) -> str:
    if token.type == "IDENTIFIER" and token.value.lower() in ("true", "false"):
        return f"{token.value}; write {token.value.lower()}"
    if token.type == "IDENTIFIER" and text[: token.lexpos].rstrip().endswith(("=", "[", ",")):
        return f'{token.value}; put text in quotes: "{token.value}"'
    if token.type == "COLON":
        return "':'; write key = value"
    shown = str(token.value).lower() if token.type == "BOOL" else repr(token.value)
    return f"{shown}; separate list items with commas" if in_list else shown
