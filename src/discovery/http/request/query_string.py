"""Query strings, and the conversion of their parameters to the fields of `QueryOptions`. Error texts are those of Consul."""

import re
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote_plus, unquote_to_bytes

from discovery.base.errors import InvalidRequest
from discovery.syntax.duration import MAX_DURATION_LENGTH, Duration, DurationTooLong, InvalidDuration
from discovery.syntax.go_text import go_quote, parse_bool

from .parameters import FLAGS, LISTS

BAD_ESCAPE: Final = re.compile("%(?![0-9A-Fa-f]{2})")
_SEMICOLON_SEPARATOR: Final = re.compile(";[a-z_-]+=")
"""Pattern for a semicolon that separates parameters, as in `?a=1;cas=2`. Such a query string is rejected.

Older releases of Consul accept this separator. Reading it as part of a value would silently drop a condition such as `cas`.
"""
_UINT64_MAX: Final = 2**64 - 1
_ON_IN_READS: Final = frozenset(
    {"expanded", "global", "keys", "logjson", "merge-central-config", "pretty", "raw", "recurse", "wan"}
)
"""Flags that are on with any value in a read of one of Consul's routes, even with `false`."""
_NEED_VALUE: Final = frozenset({"connect", "local-only", "pem"})
"""Flags that are off without a value, as in Consul."""


class Params(dict[str, list[str]]):
    """Values of the parameters of a request by name, in their original order.

    A flag that is off is left out, so `name in params` tells whether it is on. `unclear_flags` has the value of each flag
    that is not a Boolean value, or that says the opposite of its effect.
    """

    __slots__ = ("unclear_flags",)

    def __init__(self, query: str = "", lists: tuple[str, ...] | None = (), *, is_read: bool = False) -> None:
        """Parse a query string. Raise `InvalidRequest` for an invalid escape, and for contradictory values.

        `lists` names further parameters that may have several values. If it is None, every parameter except `token` may.
        `is_read` tells that the request is a read of one of Consul's routes.
        """
        super().__init__()
        self.unclear_flags: dict[str, str] = {}
        if not query:
            return
        if ";" in query and _SEMICOLON_SEPARATOR.search(query):
            raise InvalidRequest("Invalid semicolon in the query string. Separate parameters by &, and write a semicolon as %3B.")
        for part in query.split("&"):
            if part:
                name, _, value = part.partition("=")
                self.setdefault(_unescape(name), []).append(_unescape(value))
        for name, values in list(self.items()):
            if name in FLAGS:
                parsed = [_parse_flag(name, value, is_read) for value in values]
                meanings: set[bool] | set[str] = {is_on for is_on, _ in parsed}
                for value, (is_on, said) in zip(values, parsed, strict=True):
                    if is_on != said:
                        self.unclear_flags[name] = value
                if False in meanings:
                    del self[name]
            else:
                meanings = set(values)
            if len(meanings) > 1 and name not in LISTS and (name == "token" if lists is None else name not in lists):
                raise InvalidRequest(f"Conflicting values for the parameter {go_quote(name)}. Pass it only once.")

    # This returns one value like Go's `url.Values.Get`, where `dict.get` returns the list. A wrapper around a dict would satisfy
    # mypy, but would turn each of the many `name in params` of a request into a Python call.
    def get(self, name: str) -> str:  # type: ignore[override]
        """Return the first value, or an empty string if there is none."""
        return self[name][0] if name in self else ""

    def get_all(self, name: str) -> list[str]:
        return super().get(name, [])

    def encode(self) -> str:
        """Return the parameters as a query string, sorted by name."""
        return "&".join(f"{quote_plus(name)}={quote_plus(v)}" for name in sorted(self) for v in self[name])


NO_PARAMS: Final = Params()
QUERY_OPTIONS: Final = frozenset({"stale", "consistent", "cached", "max_stale", "wait", "index"})
"""Parameters that `consistency_options` and `blocking_options` turn into fields."""
_SHARED_LENGTH: Final = 256
_parse_once: Final = lru_cache(maxsize=512)(Params)


def parse_params(query: str, lists: tuple[str, ...] | None, *, is_read: bool) -> Params:
    """Parse a query string like `Params`. Requests with the same short one share the result, so do not change it."""
    return (_parse_once if len(query) <= _SHARED_LENGTH else Params)(query, lists, is_read=is_read)


def _parse_flag(name: str, text: str, is_read: bool) -> tuple[bool, bool | None]:
    """Return whether a flag is on, and what its value says: True if it is empty, and None if it is not a Boolean value.

    The two differ where applications rely on Consul's reading. For example, some send `?recurse=false` and expect all keys.
    """
    try:
        said = not text or parse_bool(text)
    except ValueError:
        said = None
    if name == "replace-existing-checks":
        return text in ("", "true"), said
    if not text:
        return name not in _NEED_VALUE, said
    return said is not False or (is_read and name in _ON_IN_READS), said


def _unescape(text: str) -> str:
    if "+" in text:
        text = text.replace("+", " ")
    if "%" not in text:
        return text
    if BAD_ESCAPE.search(text):
        raise InvalidRequest("Invalid percent escape in the query string. Write a percent sign as %25.")
    return unquote_to_bytes(text).decode("utf-8", "replace")


def parse_uint(text: str) -> int:
    """Parse an unsigned 64-bit number. Raises `InvalidRequest`."""
    if not (text.isascii() and text.isdigit()):
        raise InvalidRequest(f"strconv.ParseUint: parsing {go_quote(text)}: invalid syntax")
    value = int(text) if len(text) < 100 else _UINT64_MAX + 1
    if value > _UINT64_MAX:
        raise InvalidRequest(f"strconv.ParseUint: parsing {go_quote(text)}: value out of range")
    return value


def consistency_options(params: Params, cache_control: str, *, use_cache: bool, max_stale: int) -> dict[str, Any]:
    """Return the fields of `QueryOptions` that set the consistency mode and the use of the agent's cache.

    `max_stale` (nanoseconds) applies if the request does not select a consistency mode. Raises `InvalidRequest`.
    """
    fields: dict[str, Any] = {}
    if "stale" in params:
        fields["allow_stale"] = True
    if "consistent" in params:
        fields["require_consistent"] = True
    if "cached" in params and use_cache:
        fields["use_cache"] = True
    if text := params.get("max_stale"):
        max_stale = _parse_duration(text, f"Invalid max_stale value {go_quote(text[:MAX_DURATION_LENGTH])}")
    elif fields or "leader" in params:
        max_stale = 0
    if max_stale > 0:
        fields["max_stale_duration"] = max_stale
        fields["allow_stale"] = True
    if "require_consistent" in fields:
        if "allow_stale" in fields:
            raise InvalidRequest("Cannot specify ?stale with ?consistent, conflicting semantics.")
        if "use_cache" in fields:
            raise InvalidRequest("Cannot specify ?cached with ?consistent, conflicting semantics.")
    if cache_control:
        fields |= _parse_cache_control(cache_control)
    return fields


def _parse_duration(text: str, error_text: str) -> int:
    """Parse a duration that must not be negative, and return it in nanoseconds."""
    try:
        duration_ns = int(Duration.parse(text))
    except DurationTooLong as error:
        raise InvalidRequest(f"{error_text}: {error}") from None
    except InvalidDuration:
        raise InvalidRequest(error_text) from None
    if duration_ns < 0:
        raise InvalidRequest(error_text)
    return duration_ns


def _parse_cache_control(text: str) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for directive in text.split(","):
        name, _, value = directive.strip().lower().partition("=")
        if name == "must-revalidate":
            fields["must_revalidate"] = True
        elif name == "max-age":
            fields["max_age"] = max_age_ns = _parse_cache_seconds(value)
            if max_age_ns == 0:
                fields["must_revalidate"] = True
        elif name == "stale-if-error":
            fields["stale_if_error"] = _parse_cache_seconds(value)
    return fields


def _parse_cache_seconds(text: str) -> int:
    """Parse a number of seconds, and return it in nanoseconds."""
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise InvalidRequest("Invalid Cache-Control header.")
    return int(text) * 10**9


def blocking_options(params: Params) -> dict[str, Any]:
    """Return the fields of `QueryOptions` that make a query block: known index and time to wait. Raises `InvalidRequest`."""
    fields: dict[str, Any] = {}
    if text := params.get("wait"):
        fields["max_query_time"] = parse_wait(text)
    if text := params.get("index"):
        try:
            fields["min_query_index"] = parse_uint(text)
        except InvalidRequest:
            raise InvalidRequest("Invalid index") from None
    return fields


def parse_wait(text: str) -> int:
    """Parse the parameter `wait`, and return it in nanoseconds."""
    return _parse_duration(text, "Invalid wait time")


def parse_key_value_pairs(texts: list[str]) -> dict[str, str] | None:
    """Split the values of `node-meta` parameters (`key:value`) at their first colon."""
    return {name: value for name, _, value in (text.partition(":") for text in texts)} or None
