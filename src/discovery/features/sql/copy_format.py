"""Options of `COPY … TO STDOUT`, and the lines that they describe. Source: PostgreSQL 15, "COPY"."""

import re
import string
from collections.abc import Mapping, Sequence
from typing import Final

from .errors import SqlError, State

type Options = Mapping[str, str | Sequence[str]]
"""Values by the name in lower case. Only `force_quote` has a list of columns, or `*`."""

_FORMATS_BY_OPTION: Final = {
    "format": ("text", "csv", "binary"),
    **dict.fromkeys(("delimiter", "null", "header"), ("text", "csv")),
    **dict.fromkeys(("quote", "escape", "force_quote"), ("csv",)),
}
_BOOLEANS: Final = {"true": True, "on": True, "1": True, "false": False, "off": False, "0": False}
_ESCAPES: Final = {"\\": "\\\\", "\b": "\\b", "\f": "\\f", "\n": "\\n", "\r": "\\r", "\t": "\\t", "\v": "\\v"}
_END_MARK: Final = "\\."


class CopyFormat:
    """Format for rows with these column names. The constructor raises `SqlError`."""

    def __init__(self, options: Options, names: Sequence[str]) -> None:
        kind = str(options.get("format", "text"))
        if kind not in _FORMATS_BY_OPTION["format"]:
            raise SqlError(State.INVALID_PARAMETER_VALUE, f'COPY format "{kind}" not recognized', "Use text, csv or binary.")
        for name in options:
            if kind not in _FORMATS_BY_OPTION.get(name, ()):
                raise SqlError(State.FEATURE_NOT_SUPPORTED, f'COPY option "{name}" is not supported for the format {kind}')
        header = str(options.get("header", "false")).lower()
        if header not in _BOOLEANS:
            raise SqlError(State.SYNTAX_ERROR, "header requires a Boolean value")
        self.is_binary = kind == "binary"
        self._is_csv = kind == "csv"
        self._delimiter = _get_character(options, "delimiter", "," if self._is_csv else "\t")
        self._null = str(options.get("null", "" if self._is_csv else "\\N"))
        self._quote = _get_character(options, "quote", '"')
        self._require_distinct_marks()
        escape = _get_character(options, "escape", self._quote)
        in_quotes = {each: escape + each for each in (escape, self._quote)}
        self._escapes = (
            in_quotes if self._is_csv else _ESCAPES | {self._delimiter: _ESCAPES.get(self._delimiter, "\\" + self._delimiter)}
        )
        self._special = re.compile(f"[\r\n{re.escape(self._delimiter + self._quote)}]")
        self._reserved = (self._null, _END_MARK) if len(names) == 1 else (self._null,)
        forced = options.get("force_quote", ())
        if forced != "*" and (unknown := set(forced) - set(names)):
            raise SqlError(State.UNDEFINED_COLUMN, f'column "{min(unknown)}" does not exist')
        self._is_forced = [forced == "*" or name in forced for name in names]
        self.header = self._delimiter.join(self._format(name, False) for name in names) + "\n" if _BOOLEANS[header] else ""

    def format_line(self, values: Sequence[str | None]) -> str:
        return self._delimiter.join(map(self._format, values, self._is_forced)) + "\n"

    def _format(self, value: str | None, is_forced: bool) -> str:
        if value is None:
            return self._null
        if not self._is_csv:
            return self._escape(value)
        if is_forced or value in self._reserved or self._special.search(value):
            return self._quote + self._escape(value) + self._quote
        return value

    def _escape(self, value: str) -> str:
        # The escape character itself comes first. `str.translate` would stop all threads for seconds with a large value.
        for character, escaped in self._escapes.items():
            value = value.replace(character, escaped)
        return value

    def _require_distinct_marks(self) -> None:
        """Reject options with which a reader could not tell the values apart."""
        taken = self._quote if self._is_csv else _END_MARK + string.ascii_lowercase + string.digits
        if self._delimiter in "\r\n" + taken:
            raise SqlError(State.INVALID_PARAMETER_VALUE, f'COPY delimiter cannot be "{self._delimiter}"')
        if set(self._null) & {"\r", "\n", self._delimiter, self._quote if self._is_csv else ""}:
            raise SqlError(
                State.INVALID_PARAMETER_VALUE, "the text for NULL cannot contain a line break, the delimiter or the quote"
            )


def _get_character(options: Options, name: str, default: str) -> str:
    text = str(options.get(name, default))
    if len(text) != 1 or not text.isascii():
        raise SqlError(State.FEATURE_NOT_SUPPORTED, f"COPY {name} must be a single one-byte character")
    return text
