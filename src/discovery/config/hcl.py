"""Parser for HCL 1 sources with positions, based on the lexer and parser of pyhcl.

pyhcl accepts the dialects of several programs, but Consul's configuration is HCL 1. Therefore this grammar excludes
expressions, functions and `key: value`. Objects store repeated keys separately instead of merging them, and strings, heredocs
and numbers follow HCL 1. Rules that are not overridden here come from pyhcl.

PLY orders lexer rules by their line numbers, which is meaningless across two files. Therefore no two patterns match the same
text.
"""

import math
import re
import string
import threading
from functools import cache
from typing import Any, Final, NoReturn

from hcl.lexer import Lexer
from hcl.parser import HclParser
from hcl.ply import lex, yacc

from discovery.model.go_text import clean_text

from .secrets import hide_in_syntax_error
from .tree import Array, ConfigError, Entry, Node, Scalar, Table, format_location

_ESCAPES: Final = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "\\": "\\", '"': '"'}
_CODE_POINTS: Final = {"u": 4, "U": 8, "x": 2}
_OCTAL_DIGITS: Final = 3
_MAX_DIGITS: Final = 64
_BOM: Final = "\ufeff"
_TOKEN_TEXTS: Final = {"EQUAL": "'='", "COMMA": "','", "COLON": "':'", "PERIOD": "'.'"}
_VALUE_PREFIXES: Final = ("EQUAL", "LEFTBRACKET")
_CLOSING_BRACKETS: Final = {"{": "}", "[": "]"}
_UNQUOTED_WORD: Final = re.compile(r"[^\s,{}\[\]#=\"]+")
_parser_lock: Final = threading.Lock()
"""Lock for the only parser. A reload reads the configuration in another thread."""


class _SyntaxError(Exception):
    """Syntax error at an offset. `parse` adds the file's name."""

    def __init__(self, offset: int, message: str) -> None:
        super().__init__(message)
        self.offset = offset


def parse(name: str, text: str) -> Table:
    """Parse an HCL source. Raise `ConfigError`."""
    try:
        return _parse(text)
    except _SyntaxError as error:
        message = hide_in_syntax_error(str(error), text, error.offset)
        raise ConfigError(f"failed to parse {name}: {message} ({format_location(name, text, error.offset)})") from None


def _parse(text: str) -> Table:
    if text.startswith(_BOM):
        raise _SyntaxError(0, "the file begins with a byte order mark; save it as UTF-8 without one")
    with _parser_lock:
        return Table(_create_parser().parse(text), 0)


# mypy refuses base classes without types, and pyhcl ships none. Inheriting is how its token rules are reused.
class _Lexer(Lexer):  # type: ignore[misc]
    """Lexer of HCL 1. `open_brackets` contains the offsets of brackets that are not yet closed."""

    def __init__(self) -> None:
        super().__init__()
        self.open_brackets: list[int] = []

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
            raise _SyntaxError(t.lexpos, "this number is too large")
        t.value = number
        return t

    def t_hexnumber(self, t: Any) -> Any:
        r"-?0[xX][0-9a-fA-F]+(?![\w.])"
        t.value = int(t.value, base=16)
        t.type = "NUMBER"
        return t

    def t_intnumber(self, t: Any) -> Any:
        r"-?\d+(?![\w.])"
        digits = t.value.lstrip("-")
        octal = len(digits) > 1 and digits.startswith("0")
        if len(digits) > _MAX_DIGITS:
            raise _SyntaxError(t.lexpos, "this number has too many digits")
        if octal and not set(digits) <= set(string.octdigits):
            raise _SyntaxError(t.lexpos, f"{t.value} is octal because it starts with 0, but it has digits above 7")
        t.value = int(t.value, base=8 if octal else 10)
        t.type = "NUMBER"
        return t

    def t_EPLUS(self, t: Any) -> Any:
        r"(?!)"

    def t_EMINUS(self, t: Any) -> Any:
        r"(?!)"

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

    def t_tabbedheredoc(self, t: Any) -> Any:
        r"(?!)"

    def t_LEFTBRACE(self, t: Any) -> Any:
        r"\{"
        return self._open_bracket(t)

    def t_LEFTBRACKET(self, t: Any) -> Any:
        r"\["
        return self._open_bracket(t)

    def t_RIGHTBRACE(self, t: Any) -> Any:
        r"\}"
        return self._close_bracket(t)

    def t_RIGHTBRACKET(self, t: Any) -> Any:
        r"\]"
        return self._close_bracket(t)

    def _open_bracket(self, t: Any) -> Any:
        self.open_brackets.append(t.lexpos)
        return t

    def _close_bracket(self, t: Any) -> Any:
        if not self.open_brackets:
            raise _SyntaxError(t.lexpos, f"'{t.value}' has no matching opening bracket")
        opened = self.open_brackets.pop()
        if _CLOSING_BRACKETS[t.lexer.lexdata[opened]] != t.value:
            line = t.lexer.lexdata.count("\n", 0, opened) + 1
            raise _SyntaxError(t.lexpos, f"'{t.value}' does not match the '{t.lexer.lexdata[opened]}' of line {line}")
        return t

    t_DIVIDE = r"/(?!\*)"

    def t_COMMENT(self, t: Any) -> Any:
        r"(?:\#|//).*"

    def t_MULTICOMMENT(self, t: Any) -> Any:
        r"/\*(?:.|\n)*?\*/"

    def t_error(self, t: Any) -> NoReturn:
        word = _UNQUOTED_WORD.match(t.value)
        if t.value.startswith("/*"):
            raise _SyntaxError(t.lexpos, "this comment has no closing '*/'")
        if t.value.startswith("<<"):
            raise _SyntaxError(t.lexpos, "a heredoc starts with '<<', a word of letters and digits, and a line break")
        if word and word[0][0].isalnum():
            raise _SyntaxError(t.lexpos, f'{word[0]} is not a number; put text and durations in quotes: "{word[0]}"')
        raise _SyntaxError(t.lexpos, f"unexpected character {t.value[0]!r}")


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
            part, position = text[position:end], end
        else:
            part, position = character, position + 1
        parts.append(part)
    raise _SyntaxError(start, "this text has no closing quote on its line")


def _read_escape(text: str, position: int) -> tuple[str, int]:
    letter = text[position + 1 : position + 2]
    if letter in _ESCAPES and letter:
        return _ESCAPES[letter], position + 2
    start, length, base = position + 2, _CODE_POINTS.get(letter, 0), 16
    if letter and letter in "01234567":
        start, length, base = position + 1, _OCTAL_DIGITS, 8
    digits = text[start : start + length]
    if not length or len(digits) < length:
        raise _SyntaxError(position, f"unknown escape '\\{letter}'; write a backslash as '\\\\'")
    try:
        return clean_text(chr(int(digits, base))), start + length
    except (ValueError, OverflowError):
        raise _SyntaxError(position, f"'\\{letter}' needs a character code of {length} digits, not {digits!r}") from None


def _find_interpolation_end(text: str, start: int) -> int:
    depth = 0
    for position in range(start + 1, len(text)):
        depth += {"{": 1, "}": -1}.get(text[position], 0)
        if not depth:
            return position + 1
    raise _SyntaxError(start, "'${' has no closing brace")


def _read_heredoc(text: str, start: int, opening: str) -> tuple[str, int]:
    """Return the text of a heredoc, and its end. `opening` is its first line.

    `<<-` removes the indentation of the closing word from all lines, if all lines have it.
    """
    indented = opening.startswith("<<-")
    word = opening.strip().removeprefix("<<-" if indented else "<<")
    begin = start + len(opening)
    closing = re.compile(rf"^([ \t]*){re.escape(word)}\r?$", re.MULTILINE).search(text, begin)
    if closing is None:
        raise _SyntaxError(start, f"this heredoc has no closing line {word}")
    body, indent = text[begin : closing.start()], closing[1]
    lines = body.splitlines(keepends=True)
    if indented and all(line.startswith(indent) for line in lines):
        body = "".join(line.removeprefix(indent) for line in lines)
    return body, closing.end()


# mypy refuses base classes without types, and pyhcl ships none. Inheriting is how its grammar is reused.
class _Parser(HclParser):  # type: ignore[misc]
    """Parser of HCL 1. The docstrings of its methods are the grammar."""

    def __init__(self) -> None:
        self._text = ""
        self._lexer = _Lexer()
        self._tables = yacc.yacc(module=self, start="top", debug=False, optimize=True, errorlog=lex.NullLogger())

    def __dir__(self) -> list[str]:
        """Return the names of the attributes. PLY reads the grammar rules from them, so pyhcl's other rules are left out."""
        return [name for name in super().__dir__() if not name.startswith("p_") or name in _RULES]

    def parse(self, text: str) -> list[Entry]:
        self._text = text
        self._lexer.open_brackets.clear()
        entries: list[Entry] = self._tables.parse(text, lexer=self._lexer)
        return entries

    def p_top(self, p: Any) -> None:
        """
        top : empty
            | objectlist
            | objectlist COMMA
        """
        p[0] = p[1]

    def p_object_0(self, p: Any) -> None:
        "object : LEFTBRACE objectlist RIGHTBRACE"
        p[0] = Table(p[2], p.lexpos(1))

    def p_object_1(self, p: Any) -> None:
        "object : LEFTBRACE objectlist COMMA RIGHTBRACE"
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
        "objectitem : objectkey EQUAL value"
        p[0] = _create_entry(p[1], p[3])

    def p_block_0(self, p: Any) -> None:
        "block : objectkey object"
        p[0] = _create_entry(p[1], p[2])

    def p_block_1(self, p: Any) -> None:
        "block : objectkey block"
        p[0] = _create_entry(p[1], Table([p[2]], p[2].offset))

    def p_value(self, p: Any) -> None:
        """
        value : scalar
              | object
              | list
        """
        p[0] = p[1]

    def p_scalar(self, p: Any) -> None:
        """
        scalar : NUMBER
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
        nodes: list[Node] = p[1]
        nodes.append(p[3])
        p[0] = nodes

    def p_error(self, p: Any) -> NoReturn:
        keys = self._find_keys_without_value()
        if keys and (p is None or p.type != "COLON"):
            name, offset = keys[0]
            raise _SyntaxError(offset, f"{name} needs '=' and a value, or a block in braces")
        if p is not None:
            raise _SyntaxError(p.lexpos, f"unexpected {self._describe_token(p)}")
        if not self._lexer.open_brackets:
            raise _SyntaxError(len(self._text.rstrip()), "the file ends, but a value is expected")
        opened = self._lexer.open_brackets[-1]
        raise _SyntaxError(opened, f"this '{self._text[opened]}' is never closed")

    def _find_keys_without_value(self) -> list[tuple[str, int]]:
        """Return the keys directly before the syntax error, which are on top of the parser's stack."""
        stack = list(self._tables.symstack)
        keys: list[tuple[str, int]] = []
        while stack[-1].type in ("IDENTIFIER", "STRING", "objectkey"):
            symbol = stack.pop()
            keys.insert(0, symbol.value if symbol.type == "objectkey" else (symbol.value, symbol.lexpos))
        is_value = stack[-1].type in _VALUE_PREFIXES or [symbol.type for symbol in stack[-2:]] == ["listitems", "COMMA"]
        return [] if is_value else keys

    def _describe_token(self, token: Any) -> str:
        if token.type == "IDENTIFIER" and token.value.lower() in ("true", "false"):
            return f"{token.value}; write {token.value.lower()}"
        if token.type == "IDENTIFIER" and self._text[: token.lexpos].rstrip().endswith(("=", "[", ",")):
            return f'{token.value}; put text in quotes: "{token.value}"'
        if token.type == "COLON":
            return "':'; write key = value"
        text = _TOKEN_TEXTS.get(token.type) or (str(token.value).lower() if token.type == "BOOL" else repr(token.value))
        in_list = self._lexer.open_brackets and self._text[self._lexer.open_brackets[-1]] == "["
        return f"{text}; separate list items with commas" if in_list else text


@cache
def _create_parser() -> _Parser:
    """Return the parser. It is created once, because PLY computes its tables in about 10 ms."""
    return _Parser()


def _create_entry(key: tuple[str, int], node: Node) -> Entry:
    name, offset = key
    return Entry(name, offset, node)


_RULES: Final = frozenset(
    {"p_empty_0", "p_objectlist_0", "p_objectlist_1", "p_objectlist_2", "p_objectitem_1"}
    | {name for name in vars(_Parser) if name.startswith("p_")}
)
