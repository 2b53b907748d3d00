"""Rules of watches, for `discovery watch` and for the agent: the query of each type, and which responses reach the handler.

Source: Consul documentation (watches), and the error messages of `consul watch`.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from discovery.base.identifiers import compute_event_index

INDEX_VARIABLE: Final = "CONSUL_INDEX"
FIRST_RETRY_SECONDS: Final = 5.0
MAX_RETRY_SECONDS: Final = 180.0
HIDDEN_HEADER: Final = "X-Discovery-Hidden-By-ACLs"
"""Header of an empty response to a watch whose token may not read all that it watches (`http/hidden_results.py`)."""
_EMPTY_RESULTS: Final = ("null", "[]", "{}")
_WITHOUT_VALUE: Final = ("",)
_KEY_TYPES: Final = ("key", "keyprefix")
_PAIR_FIELDS: Final = ("Key", "CreateIndex", "ModifyIndex", "LockIndex", "Flags", "Value", "Session")
_ITEM_START: Final = re.compile(r"[^\s,]")
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)


class WatchType(NamedTuple):
    path: str
    required: str = ""
    """Name of the parameter that this type of watch requires, if any. Its value is appended to `path`."""
    optional: tuple[str, ...] = ()


WATCH_TYPES: Final[Mapping[str, WatchType]] = {
    "key": WatchType("/v1/kv/", "key", ("stale",)),
    "keyprefix": WatchType("/v1/kv/", "prefix", ("stale",)),
    "services": WatchType("/v1/catalog/services", optional=("stale", "filter")),
    "nodes": WatchType("/v1/catalog/nodes", optional=("stale", "filter")),
    "service": WatchType("/v1/health/service/", "service", ("stale", "filter", "tag", "passingonly")),
    "checks": WatchType("/v1/health/", optional=("stale", "filter", "service", "state")),
    "event": WatchType("/v1/event/list", optional=("name",)),
    "connect_roots": WatchType("/v1/agent/connect/ca/roots"),
    "connect_leaf": WatchType("/v1/agent/connect/ca/leaf/", "service"),
    "agent_service": WatchType("/v1/agent/service/", "service_id"),
}


class ReadRule(NamedTuple):
    """ACL rule with the policy `read`. By default, it covers all objects of its resource."""

    resource: str
    name: str = ""
    is_prefix: bool = True

    def __str__(self) -> str:
        return f'{self.resource}{"_prefix" if self.is_prefix else ""} "{self.name}"'


def list_needed_rules(path: str, event_name: str) -> list[ReadRule]:
    """Return the rules that a token needs to see the whole list at `path`. Watches of single objects get status 403 instead."""
    match path.split("/")[2:]:
        case ["kv", *prefix]:
            return [ReadRule("key", "/".join(prefix))]
        case ["catalog", "services"]:
            return [ReadRule("service")]
        case ["catalog", "nodes"]:
            return [ReadRule("node")]
        case ["health", "service" | "checks", *name]:
            return [ReadRule("service", "/".join(name), is_prefix=False), ReadRule("node")]
        case ["health", "state", _]:
            return [ReadRule("service"), ReadRule("node")]
        case ["event", "list"]:
            return [ReadRule("event", event_name, is_prefix=not event_name)]
        case _:
            return []


class WatchQuery(NamedTuple):
    """HTTP request that a watch repeats. `path` is not percent-encoded yet."""

    type: str
    path: str
    params: Mapping[str, str | tuple[str, ...]]

    @property
    def statuses(self) -> tuple[int, ...]:
        """HTTP statuses that count as a result, and not as a failure. For watches of keys, they include 404."""
        return (200, 404) if self.type in _KEY_TYPES else (200,)

    def describe_needed_rules(self) -> str:
        return " and ".join(map(str, list_needed_rules(self.path, str(self.params.get("name", "")))))


def build_query(type_name: str, values: Mapping[str, Any]) -> WatchQuery:
    """Return the query of a watch. `values` has only the parameters that are set. Raises `ValueError` with Consul's text."""
    watch_type = WATCH_TYPES.get(type_name)
    if watch_type is None:
        raise ValueError(f"Unsupported watch type: {type_name}" if type_name else "Watch type must be specified")
    path = watch_type.path + (_select_checks(values) if type_name == "checks" else _read_required(watch_type, values))
    unsupported = sorted(values.keys() - {watch_type.required, *watch_type.optional})
    if unsupported:
        raise ValueError(f"Invalid parameters: [{' '.join(unsupported)}]")
    params = {name: values[name] for name in ("filter", "name", "tag") if name in values}
    if type_name == "keyprefix":
        params["recurse"] = _WITHOUT_VALUE
    if values.get("stale"):
        params["stale"] = _WITHOUT_VALUE
    if values.get("passingonly"):
        params["passing"] = "1"
    return WatchQuery(type_name, path, params)


def _read_required(watch_type: WatchType, values: Mapping[str, Any]) -> str:
    value: str = values.get(watch_type.required, "")
    if watch_type.required and not value:
        raise ValueError(f"Must specify a single {watch_type.required} to watch")
    return value.removeprefix("/")


def _select_checks(values: Mapping[str, Any]) -> str:
    service = values.get("service")
    state = values.get("state")
    if service and state:
        raise ValueError("Cannot specify service and state")
    return f"checks/{service}" if service else f"state/{state or 'any'}"


class WatchProgress:
    """State of a running watch: its last index and result, and the number of failures in a row."""

    def __init__(self, query: WatchQuery) -> None:
        self._query = query
        self._blocking: dict[str, str] = {}
        self._index = 0
        self._result = ""
        self._failures = 0
        self._is_hidden = False

    @property
    def params(self) -> dict[str, str | tuple[str, ...]]:
        """Parameters of the next request."""
        return {**self._query.params, **self._blocking}

    def record_failure(self) -> float:
        """Record a failed request, and return the seconds to wait before the next. The wait grows with each failure in a row."""
        self._failures += 1
        self._blocking = {}
        return min(FIRST_RETRY_SECONDS * self._failures**2, MAX_RETRY_SECONDS)

    def record_filtering(self, is_filtered: bool) -> bool:
        """Record whether ACLs may have filtered the last response. Return whether they have just begun to hide the result."""
        was_hidden = self._is_hidden
        self._is_hidden = is_filtered and self._result in _EMPTY_RESULTS
        return self._is_hidden and not was_hidden

    def record_response(self, status: int, index: int, body: bytes) -> str | None:
        """Return the line of JSON for the handler, or None if nothing has changed. Raises `ValueError` if `body` is not JSON."""
        type_name = self._query.type
        result = _format_result(type_name, body.decode()) if status == 200 else "null"
        previous_index = self._index
        previous_result = self._result
        self._index = index
        self._result = result
        self._failures = 0
        if type_name == "agent_service":
            self._blocking = {"hash": json.loads(result)["ContentHash"]}
        elif index < previous_index and type_name != "event":
            # The servers have restored an older state.
            self._blocking = {}
        else:
            # Index 0 would make the next query return immediately.
            self._blocking = {"index": str(max(index, 1))}
        if result == previous_result:
            return None
        if previous_result and result in _EMPTY_RESULTS and type_name != "key":
            # A client agent can learn of a lost permission up to a second after the result, so check for `HIDDEN_HEADER` again.
            self._blocking["wait"] = "2s"
        if type_name == "event" and previous_result:
            events = _select_new_events(json.loads(result), previous_index)
            return _ENCODER.encode(events) + "\n" if events else None
        return result + "\n"


def _format_result(type_name: str, text: str) -> str:
    if not text.startswith("["):
        return _ENCODER.encode(json.loads(text))
    items = _decode_items(text)
    if type_name in _KEY_TYPES:
        items = ({field: pair.get(field, "") for field in _PAIR_FIELDS} for pair in items)
    if type_name == "key":
        return _ENCODER.encode(next(items, None))
    return f"[{','.join(map(_ENCODER.encode, items))}]"


def _decode_items(text: str) -> Iterator[Any]:
    """Yield the items of a JSON list one by one. To decode a long list at once would block all other threads."""
    decoder = json.JSONDecoder()
    position = 1
    while start := _ITEM_START.search(text, position):
        if start[0] == "]":
            return
        item, position = decoder.raw_decode(text, start.start())
        yield item
    raise ValueError("unexpected end of JSON input")


def _select_new_events(events: list[dict[str, Any]], index: int) -> list[dict[str, Any]]:
    """Return the events that follow the last seen event, whose index is `index`. If it is not in the list, return all."""
    for position, event in enumerate(events):
        if compute_event_index(event["ID"]) == index:
            return events[position + 1 :]
    return events
