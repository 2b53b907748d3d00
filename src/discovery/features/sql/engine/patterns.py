"""`LIKE` and regular expressions. Only patterns that mean the same to PostgreSQL and to RE2 are accepted.

Source: PostgreSQL 15, section 9.7, "Pattern Matching".
"""

import re
from itertools import permutations
from typing import Final

from ..errors import SqlError, State
from .values import Value, get_constant, make_value, quote, refuse

_TOKEN: Final = re.compile(
    r"""\\[dDsSwWntr] | \\[^0-9A-Za-z]
    | \[\^?\]?(?: \[:[a-z]+:\] | \\[dswntr] | \\[^0-9A-Za-z] | (?!\[[.=:])[^]\\] )*+\]
    | \(\?: | \((?!\?) | (?:[*+?] | \{\d+(?:,\d*)?\})\?? | [^\\[({]""",
    re.VERBOSE | re.DOTALL,
)
_NO_PATTERN: Final = "CAST(NULL AS VARCHAR)"
_SAME_MEANING: Final = {r"\y": r"\b", r"\Y": r"\B", r"\A": r"\A", r"\Z": r"\z"}


def like(text: Value, pattern: Value, escape: Value | None = None, *, ignores_case: bool = False) -> Value:
    character = get_constant(escape, "an escape character") if escape else "\\"
    if character is None:
        return make_value("NULL", "bool")
    left, right = (f"_lower({each.sql})" if ignores_case else each.sql for each in (text, pattern))
    is_plain = pattern.is_constant and character not in str(pattern.constant)
    return Value(f"({left} LIKE {right}{'' if is_plain else f' ESCAPE {quote(character)}'})", "bool")


def _translate(pattern: Value, flags: Value | None = None, *, extracts: bool = True) -> tuple[str, int]:
    """Return the SQL of a pattern for RE2, and its number of groups."""
    text = get_constant(pattern, "a regular expression")
    options = get_constant(flags, "a list of flags") if flags else ""
    if text is None or options is None:
        return _NO_PATTERN, 0
    if set(options) - {"i", "g"}:
        raise refuse("a flag other than i and g")
    prefix = "(?si)" if "i" in options or text.startswith("(?i)") else "(?s)"
    if "i" in prefix and not text.isascii():
        raise refuse("ignoring the case of a pattern that is not ASCII")
    text = text.removeprefix("(?i)")
    tokens = []
    position = 0
    while position < len(text):
        if same := _SAME_MEANING.get(text[position : position + 2]):
            token = same
        elif match := _TOKEN.match(text, position):
            token = match[0]
        else:
            raise refuse(f'"{text[position : position + 3]}" in a regular expression')
        tokens.append(token)
        position += len(token)
    if tokens.count("(") + tokens.count("(?:") != tokens.count(")"):
        raise SqlError(State.INVALID_REGULAR_EXPRESSION, "invalid regular expression: parentheses () not balanced")
    if extracts:
        _require_one_match(tokens)
    return quote(prefix + "".join(tokens)), tokens.count("(")


def _require_one_match(tokens: list[str]) -> None:
    """Reject patterns in which the longest match, which PostgreSQL takes, may not be the first, which RE2 takes."""
    repeats = [token for token in tokens if token[0] in "*+?{"]
    if len({len(token) > 1 and token.endswith("?") for token in repeats}) > 1:
        raise refuse("extraction with both greedy and non-greedy quantifiers")
    if "|" in tokens:
        choices = re.findall(r"(?:\(\?:|\(|^)((?:[^()|]*\|)+[^()|]*)(?:\)|$)", "".join(tokens).lower())
        words = [word for choice in choices for word in choice.split("|")]
        is_plain = all(re.fullmatch(r"\^?[\w /:-]+\$?", word) for word in words) and len(words) > tokens.count("|")
        if not is_plain or len(words) > 100 or any(a.strip("^").startswith(b.strip("^")) for a, b in permutations(words, 2)):
            raise refuse("extraction with alternatives that can match at the same position")


def matches(text: Value, pattern: Value, flags: Value | None = None) -> Value:
    return Value(f"regexp_matches({text.sql}, {_translate(pattern, flags, extracts=False)[0]})", "bool")


def extract(text: Value, pattern: Value) -> Value:
    """Return the first group of the first match, or the match if there is no group."""
    sql, groups = _translate(pattern)
    return make_value(f"regexp_extract_all({text.sql}, {sql}, {min(groups, 1)})[1]", "text")


def extract_groups(text: Value, pattern: Value, flags: Value | None = None) -> Value:
    sql, groups = _translate(pattern, flags)
    parts = ", ".join(f"regexp_extract_all({text.sql}, {sql}, {group})[1]" for group in range(min(groups, 1), groups + 1))
    return make_value(f"CASE WHEN regexp_matches({text.sql}, {sql}) THEN [{parts}] END", "text[]")


def list_matches(text: Value, pattern: Value, flags: Value | None = None) -> Value:
    """Return the groups of the first match, or with the flag `g` of each."""
    sql, groups = _translate(pattern, flags)
    is_global = flags is not None and "g" in str(flags.constant)
    if is_global:
        _refuse_empty_match(sql)
    numbers = range(min(groups, 1), groups + 1)
    columns = ", ".join(f"regexp_extract_all({text.sql}, {sql}, {group})" for group in numbers)
    row = ", ".join(f"found[{index + 1}]" for index in range(len(numbers)))
    return make_value(f"list_transform(list_zip({columns}), lambda found: [{row}]){'' if is_global else '[:1]'}", "text[][]")


def substitute(text: Value, pattern: Value, replacement: Value, flags: Value | None = None) -> Value:
    sql, groups = _translate(pattern, flags)
    new = get_constant(replacement, "a replacement")
    if new is None:
        return make_value("NULL", "text")
    if not re.fullmatch(rf"(?:[^\\]|\\[\\&{'123456789'[:groups]}])*", new):
        raise refuse("this backslash in a replacement")
    new = re.sub(r"\\.", lambda match: r"\0" if match[0] == r"\&" else match[0], new)
    is_global = flags is not None and "g" in str(flags.constant)
    if is_global:
        _refuse_empty_match(sql)
    return make_value(f"regexp_replace({text.sql}, {sql}, {quote(new)}, '{'g' if is_global else 'c'}')", "text")


def split(text: Value, pattern: Value) -> Value:
    sql = _translate(pattern)[0]
    _refuse_empty_match(sql)
    return make_value("NULL" if pattern.constant is None else f"regexp_split_to_array({text.sql}, {sql})", "text[]")


def _refuse_empty_match(sql: str) -> None:
    """Reject a pattern without a required character: the two engines continue differently after an empty match."""
    tokens = [match[0] for match in _TOKEN.finditer(re.sub(r"^'\(\?si?\)|'$", "", sql))]
    if sql == _NO_PATTERN:
        return
    pairs = zip(tokens, [*tokens[1:], ""], strict=False)
    if not any(token[0] not in "()|^$*+?{" and not after.startswith(("*", "?", "{0")) for token, after in pairs):
        raise refuse("repeated matching of a pattern that can match an empty text")
