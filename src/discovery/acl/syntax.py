"""Differences between the text of policies and the HCL of configuration files.

Policies are stored as text, and agents of different releases read them. So neither the set of valid texts nor their meaning may
change. Strings have the escapes of JSON and no `${...}`, any word can be a name, and all scalars are text. A list of objects
means the same as one object with all of their entries. Text that begins with a brace is JSON, with comments and final commas.
"""

import json
import re
from collections.abc import Iterator
from functools import cache
from types import SimpleNamespace
from typing import Any, ClassVar, Final, NoReturn

from discovery.syntax.go_text import clean_text
from discovery.syntax.hcl import Lexer, Parser, SyntaxFault, Table

_CONSTANT: Final = re.compile(r"true|false|null|-?[\d.].*")
_MAX_DEPTH: Final = 32


def read(text: str) -> Table:
    """Parse the text of a policy into a tree. Lists become tables, so the tree contains no `Array`. Raises `SyntaxFault`."""
    return _create_parser().parse(text)


class _Lexer(Lexer):
    unused_rules: ClassVar = Lexer.unused_rules | {"t_BOOL", "t_FLOAT", "t_hexnumber", "t_intnumber", "t_PERIOD"}
    t_ignore = "".join(filter(str.isspace, map(chr, range(0x3001))))

    def t_IDENTIFIER(self, t: Any) -> Any:
        r"-?[\w.][\w.+-]*"
        return t

    def t_string(self, t: Any) -> Any:
        r'"(?:[^"\\\n]++|\\.)*+"'
        t.type = "STRING"
        try:
            t.value = clean_text(json.loads(t.value, strict=False)) if "\\" in t.value else t.value[1:-1]
        except json.JSONDecodeError as error:
            raise SyntaxFault(t.lexpos + error.pos, "unknown escape; write a backslash as '\\\\'") from None
        return t

    def t_heredoc(self, t: Any) -> Any:
        r"<<-?(?P<end>\w+)[ \t]*\r?\n(?s:.*?)^[ \t]*(?P=end)\b"
        t.type = "NUMBER"  # Like a number, it can be a value, but no key.
        return t

    def t_error(self, t: Any) -> NoReturn:
        if t.value.startswith('"'):
            raise SyntaxFault(t.lexpos, "this text has no closing quote on its line")
        if t.value.startswith("<<"):
            raise SyntaxFault(t.lexpos, "this heredoc has no closing line")
        super().t_error(t)


class _Parser(Parser):
    def read_tokens(self, lexer: Any, brackets: list[int]) -> Iterator[Any]:
        text: str = lexer.lexdata
        is_json = text.lstrip().startswith("{")
        previous = ""
        key = (0, "")
        for token in iter(lexer.token, None):
            kind = token.type
            written = text[token.lexpos : lexer.lexpos]
            if brackets and text[brackets[-1]] == "[":
                if written not in ("{", ",", "]"):
                    raise SyntaxFault(token.lexpos, "a list in a policy may contain only objects in braces")
                if written == "{" and previous == "RIGHTBRACE":
                    yield SimpleNamespace(type="COMMA", value=",", lexpos=token.lexpos)
            elif previous == "EQUAL":
                if kind == "IDENTIFIER":
                    if not _CONSTANT.fullmatch(written):
                        raise SyntaxFault(token.lexpos, f'put text in quotes: "{written}"')
                    token.type = "NUMBER"
            elif not is_json:
                if not brackets and (written == "}" or (written == "{" and not previous)):
                    raise SyntaxFault(token.lexpos, f"unexpected {written!r}, expected the name of a resource or a field")
            elif previous == "key":
                if kind != "COLON":
                    raise SyntaxFault(key[0], f"{key[1]} needs ':' and a value")
                kind = token.type = "EQUAL"
            elif previous and not brackets:
                raise SyntaxFault(token.lexpos, f"unexpected {written!r} after the closing brace")
            elif previous in ("LEFTBRACE", "COMMA") and written != "}":
                if kind != "STRING":
                    raise SyntaxFault(token.lexpos, f"unexpected {written!r}, expected the name of a resource or a field")
                kind = "key"
                key = (token.lexpos, written)
            elif previous and written not in (",", "}"):
                raise SyntaxFault(token.lexpos, f"unexpected {written!r}, expected ',' or '}}'")
            previous = kind
            yield token
        if previous == "EQUAL":
            raise SyntaxFault(len(text.rstrip()), "the text ends, expected a value")

    def p_top(self, p: Any) -> None:
        """
        top : empty
            | objectlist
            | objectlist COMMA
            | object
        """
        p[0] = p[1].entries if isinstance(p[1], Table) else p[1]

    def p_objectkey_0(self, p: Any) -> None:
        """
        objectkey : IDENTIFIER
                  | STRING
        """
        if len(p.stack) > _MAX_DEPTH and sum(symbol.type == "objectkey" for symbol in p.stack) >= _MAX_DEPTH:
            raise SyntaxFault(p.lexpos(1), "the blocks are nested too deeply")
        p[0] = p[1], p.lexpos(1)

    def p_block_1(self, p: Any) -> None:
        "block : objectkey objectitem"
        super().p_block_1(p)

    def p_list_0(self, p: Any) -> None:
        """
        list : LEFTBRACKET listitems RIGHTBRACKET
             | LEFTBRACKET listitems COMMA RIGHTBRACKET
        """
        p[0] = Table([entry for table in p[2] for entry in table.entries], p.lexpos(1))

    def p_list_1(self, p: Any) -> None:
        "list : LEFTBRACKET RIGHTBRACKET"
        p[0] = Table([], p.lexpos(1))


@cache
def _create_parser() -> _Parser:
    return _Parser(_Lexer())
