"""Comparison of the results of one step, and the list of intended differences.

IDs, indexes, times and the texts of errors are not compared. A missing field equals an empty one:
`tests/compatibility/conformance` compares the exact form of responses, and this test compares what they mean.
"""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from .sequences import MANAGEMENT, Step

NO_RESPONSE: Final = 599
"""Status of a request at which Consul has closed the connection, as it does for a filter on a field that a row lacks."""
_VARYING_FIELDS: Final = frozenset({"CreateIndex", "ModifyIndex", "Index", "Hash", "ContentHash", "LastContact", "Conditions"})
_VARYING_TEXTS: Final = re.compile(
    r"(?P<id>(?!5f1c0000|00000000)[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})|(?P<time>20\d\d-\d\d-\d\dT[\d:.]+(?:Z|[+-][\d:]+))"
    r"|(?P<address>127\.\d+\.\d+\.\d+)|(?P<virtual>240\.0\.\d+\.\d+)|(?P<key>-----BEGIN[^-]+-----[^-]+)"
)
_ROW_NAMES: Final = (
    "Node", "Key", "AccessorID", "CheckID", "ServiceID", "ID", "Kind", "Name", "Service", "Gateway", "SourceName", "SourcePeer",
    "DestinationName", "Type", "Data", "ServiceName", "NodeName",
)  # fmt: skip
"""Fields that tell the rows of a list apart."""
_MAPS_WITH_FIXED_KEYS: Final = ("Meta", "TaggedAddresses", "Config")


class Result(NamedTuple):
    status: int | str
    """Status of HTTP, or response code of DNS."""
    body: Any = None
    has_woken: bool | None = None
    """Whether the blocking query of the step has returned. None if it may do either, because its result is the same."""


class Group(NamedTuple):
    """Differences that probably have one cause."""

    endpoint: str
    field: str
    """Path such as `Service.Tags`, without positions in lists. If a program has rejected the request, its reason."""
    kind: str
    """`missing` or `extra` in our result, another `value`, another `order`, or the statuses of Consul and ours: `200 400`."""


class Difference(NamedTuple):
    group: Group
    theirs: Any
    ours: Any


def normalize(value: Any, names: Mapping[str, str]) -> Any:
    """Remove empty and varying fields from a JSON value. Replace IDs and addresses by their `names`, and times by `<time>`."""
    if isinstance(value, str):
        return _VARYING_TEXTS.sub(lambda found: names.get(found[0], _name_text(found)), _without_partition(value))
    if isinstance(value, list):
        return [normalize(item, names) for item in value]
    if not isinstance(value, dict):
        return value
    # The output of a check that dials its target is an error text, and appears at a random time.
    if "Output" in value and value.get("Type") not in (None, "", "ttl", "maintenance"):
        value = value | {"Output": ""}
    fields = {normalize(name, names): normalize(item, names) for name, item in value.items() if name not in _VARYING_FIELDS}
    return {name: item or None for name, item in fields.items() if item not in _EMPTY or not _is_field(name)}


_EMPTY: Final[tuple[Any, ...]] = (None, "", 0, [], {}, "0s", "0001-01-01T00:00:00Z")


def _is_field(key: str) -> bool:
    """Return whether a key of an object is the name of a field. The other keys, such as names of services, are data."""
    return key[:1].isupper() and key.isalnum()


def _without_partition(text: str) -> str:
    """Return the name of a node or target of a discovery chain as Consul 1.8 writes it."""
    return re.sub(r"(\.default){2,}", ".default", text)


def _name_text(found: re.Match[str]) -> str:
    return found[0] if found.lastgroup == "address" else f"<{found.lastgroup}>"


def is_refusal(step: Step, result: Result) -> bool:
    """Return whether the body of a result is the text of an error."""
    if step.endpoint.startswith("GET agent/health") and not isinstance(result.body, str):
        return False
    return isinstance(result.status, int) and result.status >= 400


def have_same_effect(step: Step, theirs: Result, ours: Result) -> bool:
    """Return whether a write has taken effect in both programs, or in neither."""
    if theirs.status == NO_RESPONSE:
        return False
    return len({is_refusal(step, result) or result.body is False for result in (theirs, ours)}) == 1


def _classify(step: Step, result: Result) -> int | str:
    # We return 400 for many mistakes for which Consul returns 500. A request with two mistakes may fail for either one.
    can_have_two_errors = step.is_write or "filter=" in step.request
    return 400 if result.status == 500 or (can_have_two_errors and is_refusal(step, result)) else result.status


def _describe_refusal(body: Any) -> str:
    """Return the beginning of an error without its names and numbers."""
    text = body["Errors"][0]["What"] if isinstance(body, dict) and body.get("Errors") else str(body)
    text = re.sub(r"rpc error making call: |Request decode failed: |1 error occurred:", "", text)
    return " ".join(re.sub(r"""\"[^"]*"|'[^']*'|<[^>]*>|\[[^]]*]|-?\d+|[*]""", " ", text).split())[:90]


def compare(step: Step, theirs: Result, ours: Result) -> Iterator[Difference]:
    """Yield the differences between the results of Consul and of our agent."""
    if theirs.status == NO_RESPONSE:
        return
    if step.watch and ours.has_woken is False and theirs.has_woken is not False:
        yield Difference(Group(step.watch.endpoint, f"wake-up after {step.endpoint}", "missing"), "returned", "still waits")
    if step.watch and step.watches_directory and ours.has_woken and theirs.has_woken is False:
        yield Difference(Group(step.watch.endpoint, f"wake-up after {step.endpoint}", "extra"), "still waits", "returned")
    if _classify(step, theirs) != _classify(step, ours):
        reason = next((_describe_refusal(each.body) for each in (ours, theirs) if is_refusal(step, each) and each.body), "status")
        yield Difference(Group(step.endpoint, reason, f"{theirs.status} {ours.status}"), theirs.body, ours.body)
    elif not is_refusal(step, theirs):
        for field, kind, left, right in _compare_values("", theirs.body, ours.body):
            yield Difference(Group(step.endpoint, field.lstrip(".") or "body", kind), left, right)


def _compare_values(path: str, theirs: Any, ours: Any) -> Iterator[tuple[str, str, Any, Any]]:
    if theirs == ours or (theirs in _EMPTY and ours in _EMPTY):
        return
    if isinstance(theirs or {}, dict) and isinstance(ours or {}, dict):
        theirs, ours = theirs or {}, ours or {}
        for name in theirs | ours:
            is_field = _is_field(name) or path.endswith(_MAPS_WITH_FIXED_KEYS)
            inner = f"{path}.{name if is_field else '*'}"
            if _is_field(name) or (name in theirs and name in ours):
                yield from _compare_values(inner, theirs.get(name), ours.get(name))
            else:
                yield inner, "missing" if name in theirs else "extra", {name: theirs.get(name)}, {name: ours.get(name)}
    elif isinstance(theirs or [], list) and isinstance(ours or [], list):
        yield from _compare_rows(path, theirs or [], ours or [])
    else:
        yield path, "extra" if theirs is None else "missing" if ours is None else "value", theirs, ours


def _name_row(row: Any) -> str:
    if not isinstance(row, dict):
        return json.dumps(row)
    return " ".join(f"{name}={_name_row(row[name])}" for name in _ROW_NAMES if name in row)


def _compare_rows(path: str, theirs: list[Any], ours: list[Any]) -> Iterator[tuple[str, str, Any, Any]]:
    unmatched, missing = list(ours), []
    for row in theirs:
        if matches := [other for other in unmatched if _name_row(other) == _name_row(row)]:
            match = row if row in matches else matches[0]
            unmatched.remove(match)
            yield from _compare_values(path, row, match)
        else:
            missing.append(row)
    if len(missing) == len(unmatched) == 1:
        yield from _compare_values(path, missing[0], unmatched[0])
    elif missing or unmatched:
        yield path, "value" if missing and unmatched else "missing" if missing else "extra", missing, unmatched
    elif list(map(_name_row, theirs)) != list(map(_name_row, ours)):
        yield path, "order", list(map(_name_row, theirs)), list(map(_name_row, ours))


def grants_more(step: Step, difference: Difference) -> bool:
    """Return whether a caller without all rights gets a permission, a row, an object or a secret that Consul denies it."""
    (_, field, kind), theirs, ours = difference
    if step.token == MANAGEMENT and not step.request.startswith("DNS "):
        return False
    if " " in kind:
        their_status, our_status = kind.split()
        # Consul also hides a thing by saying that it does not exist.
        is_denied = their_status in ("403", "404", "NXDOMAIN", "SERVFAIL") or "Permission denied" in str(theirs)
        return (is_denied or step.endpoint == "POST acl/login") and our_status in ("200", "429", "503", "NOERROR")
    has_rows = field.endswith("*") or (isinstance(ours, list) and any(isinstance(row, dict) for row in ours))
    has_secret = field.endswith(("SecretID", "Token")) and ours != "<hidden>"
    return kind in ("extra", "value") and (has_rows or has_secret or (theirs is False and ours is True))


_ARBITRARY_VALUES: Final = ("any text", 54321, {"Any": "row"}, {"any": {"ID": "any", "Service": "any"}})


def _matches(pattern: str, value: Any) -> bool:
    """Return whether a pattern matches a whole text, the JSON of another value, or each row of a list."""
    if isinstance(value, list) and value:
        return all(_matches(pattern, row) for row in value)
    return bool(re.fullmatch(pattern, value if isinstance(value, str) else json.dumps(value, sort_keys=True), re.DOTALL))


class Intended(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Difference that we accept. `README.md` describes the fields. Raises ValueError if the entry is too wide."""

    reason: str
    endpoints: list[str]
    fields: list[str]
    kinds: list[str]
    consul: str = ""
    ours: str = ""
    releases: list[str] = []
    request: str = ""
    after: str = ""
    grants_more: bool = False

    def __post_init__(self) -> None:
        statuses = [kind.split() for kind in self.kinds if " " in kind]
        directions = {kind for kind in self.kinds if " " not in kind} | {consul in ("200", "NOERROR") for consul, _ in statuses}
        rules = {
            "have one direction": len(directions) == 1,
            "name the value in `consul`": self.consul or not directions & {"missing", "value"},
            "name the value in `ours`": self.ours or not directions & {"extra", "value"},
            "not match any value": not any(
                _matches(each, value) for each in (self.consul, self.ours) for value in _ARBITRARY_VALUES
            ),
            "name its case in `request` or `after`": self.request or self.after or not (self.grants_more or statuses),
        }
        if broken := [rule for rule, is_kept in rules.items() if not is_kept]:
            raise ValueError(f"an intended difference must {' and '.join(broken)}: {self.reason}")

    def covers(self, difference: Difference, steps: list[Step], release: str) -> bool:
        """Return whether this entry explains a difference in the last of `steps`."""
        group, theirs, ours = difference
        if group.endpoint not in self.endpoints or group.kind not in self.kinds or release not in (self.releases or [release]):
            return False
        if " " in group.kind:
            is_named = any(field in group.field for field in self.fields)
        else:
            is_named = any(f".{group.field}".endswith(f".{field}") for field in self.fields)
        if not is_named or not all(_matches(*pair) for pair in ((self.consul, theirs), (self.ours, ours)) if pair[0]):
            return False
        if grants_more(steps[-1], difference) and not self.grants_more:
            return False
        if not re.search(self.request, describe(steps[-1]), re.MULTILINE):
            return False
        return not self.after or any(re.search(self.after, describe(step), re.MULTILINE) for step in steps if step.is_write)


def describe(step: Step) -> str:
    """Return a step as a line such as `client: PUT kv/a "b" with <token1-secret>`. Its variant follows on a second line."""
    token = "" if step.token == MANAGEMENT else f" with {step.token or 'no token'}"
    watch = f" while waiting for ({describe(step.watch)})" if step.watch else ""
    saves = f" as <{step.saves}>" if step.saves else ""
    variant = f"\n      sent as {_describe_request(*step.variant)}" if step.variant else ""
    return f"{step.agent}: {_describe_request(step.request, step.body)}{token}{watch}{saves}{variant}"


def _describe_request(request: str, body: Any) -> str:
    return request if body is None else f"{request} {json.dumps(body)}"


@cache
def load_intended() -> list[Intended]:
    """Read the files in `intended/`."""
    files = sorted(Path(__file__).with_name("intended").glob("*.toml"))
    return [each for file in files for each in msgspec.convert(tomllib.loads(file.read_text())["difference"], list[Intended])]
