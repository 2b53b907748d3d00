"""Parser of the session commands, which need no engine. Source: PostgreSQL 15, "SQL Commands"."""

import re
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from ..copy_format import Options
from ..errors import SqlError, State
from .lexer import tokenize

type Assignments = tuple[tuple[str, str | None], ...]
"""Names of settings with their new values. None is the default."""


@dataclass(frozen=True)
class Empty:
    """Text without a statement."""


@dataclass(frozen=True)
class Begin:
    tag: str
    modes: Assignments


@dataclass(frozen=True)
class End:
    is_commit: bool
    is_chained: bool


@dataclass(frozen=True)
class Set:
    assignments: Assignments
    is_local: bool = False
    tag: str = "SET"


@dataclass(frozen=True)
class ResetAll:
    """`RESET ALL`."""


@dataclass(frozen=True)
class Show:
    name: str | None
    """None: all settings."""


@dataclass(frozen=True)
class Listen:
    channel: str


@dataclass(frozen=True)
class Unlisten:
    channel: str | None
    """None: all channels."""


@dataclass(frozen=True)
class Deallocate:
    name: str | None
    """None: all prepared statements."""


@dataclass(frozen=True)
class Discard:
    subject: str


@dataclass(frozen=True)
class CloseAll:
    """`CLOSE ALL`."""


@dataclass(frozen=True)
class Declare:
    name: str
    query: str


@dataclass(frozen=True)
class Fetch:
    name: str
    count: int | None
    """None: all remaining rows."""


@dataclass(frozen=True)
class Close:
    name: str


@dataclass(frozen=True)
class Copy:
    """`COPY … TO STDOUT`."""

    query: str
    options: Options


@dataclass(frozen=True)
class Savepoint:
    action: Literal["SAVEPOINT", "RELEASE", "ROLLBACK"]
    name: str


type _RowCommand = Declare | Fetch | Close | CloseAll | Copy
type Command = Empty | Begin | End | Savepoint | Set | ResetAll | Show | Listen | Unlisten | Deallocate | Discard | _RowCommand

_REFUSALS: Final = {
    "create alter drop comment refresh import reindex cluster vacuum analyze analyse checkpoint load": "The tables are fixed.",
    "grant revoke reassign security": "Permissions come from the ACL token.",
    "truncate merge": "Use INSERT, UPDATE or DELETE on the table kv.",
    "notify": "Write a key, and listen to its prefix.",
    "prepare execute": "Use the prepared statements of your driver.",
    "move": "Use FETCH, or OFFSET.",
    "lock": "Each write checks that its key is unchanged, so no lock is needed.",
    "call do explain": "Send a query, or a write to the table kv.",
}
_HINTS: Final = {word: hint for words, hint in _REFUSALS.items() for word in words.split()}
_SPELLED_NAMES: Final = {
    "time zone": "timezone",
    "transaction isolation level": "transaction_isolation",
    "session authorization": "session_authorization",
}
_MODES: Final = {
    "isolation level serializable": ("transaction_isolation", "serializable"),
    "isolation level repeatable read": ("transaction_isolation", "repeatable read"),
    "isolation level read committed": ("transaction_isolation", "read committed"),
    "isolation level read uncommitted": ("transaction_isolation", "read uncommitted"),
    "read only": ("transaction_read_only", "on"),
    "read write": ("transaction_read_only", "off"),
    "deferrable": ("transaction_deferrable", "on"),
    "not deferrable": ("transaction_deferrable", "off"),
}
_ESCAPED_CHARACTERS: Final = {"t": "\t", "n": "\n", "r": "\r", "\\": "\\"}


class _Reader:
    """Remaining tokens of a command."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.tokens = deque(tokenize(text))

    def accept(self, words: str) -> bool:
        """Remove the next tokens if they are these keywords or symbols, and return whether they were."""
        expected = words.split()
        found = [token.text for token, _ in zip(self.tokens, expected, strict=False) if token.kind in ("word", "symbol")]
        if found == expected:
            for _ in expected:
                self.tokens.popleft()
        return found == expected

    def take(self, *kinds: str) -> str:
        if not self.tokens or self.tokens[0].kind not in kinds:
            raise self.build_error()
        return self.tokens.popleft().text

    def take_name(self) -> str:
        return self.take("word", "name")

    def expect(self, words: str) -> None:
        if not self.accept(words):
            raise self.build_error()

    def take_until(self, end: str | None) -> str:
        """Return the text up to a keyword or symbol outside parentheses, or for None up to the end of the command."""
        if not self.tokens:
            raise self.build_error()
        start = self.tokens[0].start
        depth = 0
        while self.tokens:
            token = self.tokens.popleft()
            if not depth and token.text == end and token.kind in ("word", "symbol"):
                return self.text[start : token.start]
            if token.kind == "symbol":
                depth += (token.text == "(") - (token.text == ")")
        if end is not None:
            raise self.build_error()
        return self.text[start:]

    def build_error(self) -> SqlError:
        place = f'or near "{self.tokens[0].text}"' if self.tokens else "end of input"
        return SqlError(State.SYNTAX_ERROR, f"syntax error at {place}")


def parse_command(text: str) -> Command | None:
    """Return the command in one statement, or None if it is for the engine. Raises `SqlError`."""
    first = next(tokenize(text), None)
    if first is None:
        return Empty()
    if first.kind == "word" and first.text in _HINTS:
        raise SqlError(State.FEATURE_NOT_SUPPORTED, f"{first.text.upper()} is not supported", _HINTS[first.text])
    if first.kind != "word" or first.text not in _PARSERS:
        return None
    reader = _Reader(text[first.end :])
    command = _PARSERS[first.text](reader)
    if reader.tokens:
        raise reader.build_error()
    return command


def _parse_begin(reader: _Reader) -> Command:
    _skip_noise_word(reader)
    return Begin("BEGIN", _parse_modes(reader))


def _parse_start(reader: _Reader) -> Command:
    if not reader.accept("transaction"):
        raise reader.build_error()
    return Begin("START TRANSACTION", _parse_modes(reader))


def _parse_modes(reader: _Reader, prefix: str = "") -> Assignments:
    modes: list[tuple[str, str]] = []
    while reader.tokens:
        if modes:
            reader.accept(",")
        mode = next((mode for words, mode in _MODES.items() if reader.accept(words)), None)
        if mode is None:
            raise reader.build_error()
        modes.append((prefix + mode[0], mode[1]))
    return tuple(modes)


def _skip_noise_word(reader: _Reader) -> None:
    if not reader.accept("work"):
        reader.accept("transaction")


def _parse_commit(reader: _Reader) -> Command:
    return _parse_end(reader, is_commit=True)


def _parse_end(reader: _Reader, *, is_commit: bool = False) -> Command:
    _skip_noise_word(reader)
    if reader.accept("prepared"):
        raise SqlError(State.FEATURE_NOT_SUPPORTED, "prepared transactions are not supported")
    if not is_commit and reader.accept("to"):
        return Savepoint("ROLLBACK", _parse_savepoint_name(reader))
    return End(is_commit, is_chained=not reader.accept("and no chain") and reader.accept("and chain"))


def _parse_savepoint_name(reader: _Reader) -> str:
    reader.accept("savepoint")
    return reader.take_name()


def _parse_close(reader: _Reader) -> Command:
    return CloseAll() if reader.accept("all") else Close(_parse_cursor_name(reader))


def _parse_cursor_name(reader: _Reader) -> str:
    # The empty name is that of the protocol's unnamed portal.
    if not (name := reader.take_name()):
        raise SqlError(State.SYNTAX_ERROR, "zero-length delimited identifier")
    return name


def _refuse_words(reader: _Reader, *choices: str) -> None:
    for words in choices:
        if reader.accept(words):
            hint = "A cursor can only be read forward, within its transaction."
            raise SqlError(State.FEATURE_NOT_SUPPORTED, f"{words.upper()} is not supported for cursors", hint)


def _parse_declare(reader: _Reader) -> Command:
    name = _parse_cursor_name(reader)
    while any(reader.accept(words) for words in ("no scroll", "insensitive", "asensitive")):
        pass
    _refuse_words(reader, "binary", "scroll")
    reader.expect("cursor")
    _refuse_words(reader, "with hold")
    reader.accept("without hold")
    reader.expect("for")
    return Declare(name, reader.take_until(None))


def _parse_fetch(reader: _Reader) -> Command:
    _refuse_words(reader, "prior", "first", "last", "absolute", "relative", "backward")
    count: int | None = 1
    if not reader.accept("next"):
        reader.accept("forward")
        if reader.accept("all"):
            count = None
        elif reader.tokens and reader.tokens[0].kind == "number":
            if not re.fullmatch("0*[1-9][0-9]{0,17}", number := reader.take("number")):
                raise SqlError(State.FEATURE_NOT_SUPPORTED, f"FETCH {number} is not supported", "Give a positive count, or ALL.")
            count = int(number.lstrip("0"))
    if not reader.accept("from"):
        reader.accept("in")
    return Fetch(_parse_cursor_name(reader), count)


def _parse_copy(reader: _Reader) -> Command:
    if reader.accept("("):
        query = reader.take_until(")")
    else:
        table = [reader.take_name()]
        while reader.accept("."):
            table.append(reader.take_name())
        columns = ", ".join(map(_quote, _parse_names(reader))) if reader.accept("(") else "*"
        if columns != "*":
            reader.expect(")")
        query = f"SELECT {columns} FROM {'.'.join(map(_quote, table))}"
    if not reader.accept("to stdout"):
        hint = "Use INSERT to write keys, and psql's \\copy to write a file."
        raise SqlError(State.FEATURE_NOT_SUPPORTED, "only COPY … TO STDOUT is supported", hint)
    reader.accept("with")
    options: dict[str, str | Sequence[str]] = {}
    is_list = reader.accept("(")
    while reader.tokens and not (is_list and reader.tokens[0].text == ")" and options):
        if is_list and options:
            reader.expect(",")
        name, value = _parse_copy_option(reader) if is_list else _parse_old_copy_option(reader)
        if name in options:
            raise SqlError(State.SYNTAX_ERROR, "conflicting or redundant options")
        options[name] = value
    if is_list:
        reader.expect(")")
    return Copy(query, options)


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _parse_names(reader: _Reader) -> list[str]:
    names: list[str] = []
    while not names or reader.accept(","):
        names.append(reader.take_name())
    return names


def _parse_copy_option(reader: _Reader) -> tuple[str, str | Sequence[str]]:
    name = reader.take_name()
    if name == "force_quote":
        if reader.accept("*"):
            return name, "*"
        reader.expect("(")
        columns = _parse_names(reader)
        reader.expect(")")
        return name, columns
    has_value = name not in ("header", "freeze") or (reader.tokens and reader.tokens[0].kind != "symbol")
    return name, _parse_copy_value(reader) if has_value else "true"


def _parse_old_copy_option(reader: _Reader) -> tuple[str, str | Sequence[str]]:
    """Read an option in the syntax without parentheses, as in `CSV HEADER`."""
    if reader.accept("force quote"):
        return "force_quote", "*" if reader.accept("*") else _parse_names(reader)
    for kind in ("binary", "csv"):
        if reader.accept(kind):
            return "format", kind
    if reader.accept("header"):
        return "header", "true"
    for name in ("delimiter", "null", "quote", "escape", "encoding"):
        if reader.accept(name):
            reader.accept("as")
            return name, _parse_copy_value(reader)
    raise reader.build_error()


def _parse_copy_value(reader: _Reader) -> str:
    if not reader.tokens or reader.tokens[0].kind != "escaped":
        return reader.take("word", "name", "string", "number")
    try:
        return re.sub(r"(?s)\\(.)", lambda match: _ESCAPED_CHARACTERS[match[1]], reader.take("escaped"))
    except KeyError:
        raise SqlError(State.FEATURE_NOT_SUPPORTED, r"only the escapes \t, \n, \r and \\ are supported here") from None


def _parse_set(reader: _Reader) -> Command:
    if reader.accept("session characteristics as transaction"):
        return Set(_parse_modes(reader, "default_"))
    if any(reader.accept(words) for words in ("session authorization", "role", "constraints")):
        raise SqlError(State.FEATURE_NOT_SUPPORTED, "roles and constraints cannot be set", _HINTS["grant"])
    is_local = not reader.accept("session") and reader.accept("local")
    if reader.accept("transaction"):
        return Set(_parse_modes(reader), is_local=True)
    if reader.accept("time zone"):
        return Set((("timezone", None if reader.accept("local") else _parse_value(reader)),), is_local)
    if reader.accept("names"):
        name = "client_encoding"
    elif reader.accept("schema"):
        name = "search_path"
    else:
        name = _parse_setting_name(reader)
        if not (reader.accept("to") or reader.accept("=")):
            raise reader.build_error()
    return Set(((name, _parse_value(reader)),), is_local)


def _parse_value(reader: _Reader) -> str | None:
    if reader.accept("default"):
        return None
    items: list[str] = []
    while not items or reader.accept(","):
        items.append(reader.take("word", "name", "string", "number"))
    return ", ".join(items)


def _parse_setting_name(reader: _Reader) -> str:
    name = next((name for words, name in _SPELLED_NAMES.items() if reader.accept(words)), None) or reader.take_name()
    while reader.accept("."):
        name += "." + reader.take_name()
    return name.lower()


def _parse_reset(reader: _Reader) -> Command:
    return ResetAll() if reader.accept("all") else Set(((_parse_setting_name(reader), None),), tag="RESET")


def _parse_deallocate(reader: _Reader) -> Command:
    reader.accept("prepare")
    return Deallocate(None if reader.accept("all") else reader.take_name())


def _parse_discard(reader: _Reader) -> Command:
    for subject in ("all", "plans", "sequences", "temp", "temporary"):
        if reader.accept(subject):
            return Discard(subject.removesuffix("orary").upper())
    raise reader.build_error()


_PARSERS: Final[dict[str, Callable[[_Reader], Command]]] = {
    "begin": _parse_begin,
    "start": _parse_start,
    "commit": _parse_commit,
    "end": _parse_commit,
    "rollback": _parse_end,
    "abort": _parse_end,
    "savepoint": lambda reader: Savepoint("SAVEPOINT", reader.take_name()),
    "release": lambda reader: Savepoint("RELEASE", _parse_savepoint_name(reader)),
    "declare": _parse_declare,
    "fetch": _parse_fetch,
    "close": _parse_close,
    "copy": _parse_copy,
    "set": _parse_set,
    "reset": _parse_reset,
    "show": lambda reader: Show(None if reader.accept("all") else _parse_setting_name(reader)),
    "listen": lambda reader: Listen(reader.take_name()),
    "unlisten": lambda reader: Unlisten(None if reader.accept("*") else reader.take_name()),
    "deallocate": _parse_deallocate,
    "discard": _parse_discard,
}
