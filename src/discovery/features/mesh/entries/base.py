"""Base records of config entries, and checks that several kinds use. All checks raise `InvalidRequest`."""

from collections import Counter
from collections.abc import Iterable
from functools import cache
from typing import Any, Final

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.limits import MAX_PORT
from discovery.model.records import Record
from discovery.syntax.field_names import always, go_name
from discovery.syntax.regular_expressions import InvalidPattern, PatternBudget

PROTOCOLS: Final = ("tcp", "http", "http2", "grpc")
HTTP_METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "CONNECT", "OPTIONS", "TRACE")
_ACRONYMS: Final = frozenset({"ca", "ip", "json", "jwks", "jwt", "kb", "sds", "sni", "url"})


@cache
def _to_api_name(field: str) -> str:
    return "".join(word.upper() if word in _ACRONYMS else go_name(word) for word in field.split("_"))


class Part(Record, frozen=True, kw_only=True, rename=_to_api_name):
    """Entry, or part of an entry, that validates itself. Its integers must not be negative."""

    def validate(self) -> None:
        """Check the fields of this record. `validate_parts` checks the nested records."""

    def get_pattern(self) -> str:
        """Return the regular expression of this record, which `validate_parts` checks, or an empty text."""
        return ""


class ConfigEntry(Part, frozen=True, kw_only=True):
    """Base of all config entries."""

    kind: str = always(str)
    name: str = always(str)


class NewerEntry(ConfigEntry, frozen=True, kw_only=True):
    """Base of the kinds that Consul 1.8 does not have. The older kinds declare these fields last, to have Consul's order."""

    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0


class Scoped(Part, frozen=True, kw_only=True):
    """Reference to a service or an entry. Only the default namespace and the default partition exist."""

    namespace: str = ""
    partition: str = ""


def validate_parts(value: Any, path: str = "", patterns: PatternBudget | None = None) -> None:
    """Validate all parts in `value`. An error begins with the path of the part, such as `Listeners[0].TLS`."""
    patterns = patterns or PatternBudget()
    if isinstance(value, list | dict):
        for key, item in enumerate(value) if isinstance(value, list) else value.items():
            validate_parts(item, f"{path}[{key}]", patterns)
    elif isinstance(value, Record):
        if isinstance(value, Part):
            try:
                _validate_part(value, patterns)
            except RequestFailed as error:
                raise InvalidRequest(f"{path}: {error.text}" if path else error.text) from None
        for field in value.__struct_fields__:
            if item := getattr(value, field):
                validate_parts(item, f"{path}.{_to_api_name(field)}".lstrip("."), patterns)


def _validate_part(part: Part, patterns: PatternBudget) -> None:
    for field in part.__struct_fields__:
        value = getattr(part, field)
        if type(value) is int and value < 0:
            raise InvalidRequest(f"{_to_api_name(field)} is {value}, but must not be negative")
    if isinstance(part, Scoped):
        require_choice(part, "namespace", "default")
        require_choice(part, "partition", "default")
    part.validate()
    if pattern := part.get_pattern():
        try:
            patterns.compile(pattern)
        except InvalidPattern as error:
            raise InvalidRequest(str(error)) from None


def require(condition: object, problem: str) -> None:
    if not condition:
        raise InvalidRequest(problem)


def require_set(record: Record, *fields: str) -> None:
    for field in fields:
        require(getattr(record, field), f"{_to_api_name(field)} is required")


def require_choice(record: Record, field: str, *choices: str) -> None:
    """Reject a text, or an item of a list, that is not one of `choices`. The field may be empty."""
    value = getattr(record, field) or []
    for item in value if isinstance(value, list) else [value]:
        require(item in choices, f'{_to_api_name(field)} "{item}" is not supported, expected one of: {", ".join(choices)}')


def require_at_most_one(record: Record, *fields: str) -> None:
    given = [_to_api_name(field) for field in fields if getattr(record, field)]
    require(len(given) < 2, f"{' and '.join(given)} cannot be set together")


def require_one(record: Record, *fields: str) -> None:
    require(any(getattr(record, field) for field in fields), f"one of {', '.join(map(_to_api_name, fields))} is required")
    require_at_most_one(record, *fields)


def require_port(port: int) -> None:
    require(0 < port <= MAX_PORT, f"Port is {port}, expected 1 to {MAX_PORT}")


def require_absolute_paths(record: Record, *fields: str) -> None:
    for field in fields:
        path = getattr(record, field)
        require(path[:1] in ("", "/"), f"{_to_api_name(field)} doesn't start with '/': \"{path}\"")


def require_unique(label: str, items: Iterable[object]) -> None:
    duplicate = find_duplicate(items)
    require(duplicate is None, f'{label} contains "{duplicate}" more than once')


def find_duplicate(items: Iterable[Any]) -> Any:
    """Return the first item that occurs more than once, or None."""
    return next((item for item, count in Counter(items).items() if count > 1), None)
