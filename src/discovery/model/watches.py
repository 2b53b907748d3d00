"""Rules of watches, for `discovery watch` and for the agent: the query of each type, and which responses reach the handler.

An empty result may mean that the data is gone, or that the token has lost its permissions. A handler that mistakes the second
for the first would, for example, empty a load balancer. The response's headers cannot tell the two apart, because a token that
may read only a part of the data always gets filtered results, and its handler must still learn that this part is gone. So:

1. `record_response` holds back an empty result that ACLs may have filtered.
2. The caller asks the servers whether the token may still read an item of the previous result (`rules_to_check`).
3. If it may, that item is really gone, and the next empty response reaches the handler. Otherwise the watch keeps waiting.

A watch that writes a file treats each item that disappears from a filtered result in this way, even if other items remain.

Source: Consul documentation (watches), and the error messages of `consul watch`.
"""

import json
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from discovery.base.identifiers import compute_event_index

INDEX_VARIABLE: Final = "CONSUL_INDEX"
FIRST_RETRY_SECONDS: Final = 5.0
MAX_RETRY_SECONDS: Final = 10.0
HIDDEN_HEADER: Final = "X-Discovery-Hidden-By-ACLs"
"""Header of an empty response to a watch whose token may not read all that it watches (`http/hidden_results.py`)."""
_PERMISSION_LAG_SECONDS: Final = 2.0
"""Time within which a client agent learns of a changed permission, and begins to send `HIDDEN_HEADER`."""
_HELD_WAIT: Final = "10s"
"""Duration of a query while a result is held back. A permission that returns between two queries does not end the second one."""
_MAX_UNDELIVERED_EVENTS: Final = 256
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
    """State of a running watch: the last result for its handler, and whether a newer one is held back.

    `is_anonymous` says that the watch may have no token while ACLs are enabled. The servers then do not mark filtered results.
    `guards_all_items` also holds back a result from which ACLs have removed only some items of the previous one.
    """

    def __init__(self, query: WatchQuery, *, is_anonymous: bool = False, guards_all_items: bool = False) -> None:
        self._query = query
        # A Consul agent does not mark the responses to blocking queries for a service.
        self._trusts_header = not (is_anonymous or guards_all_items)
        self._guards_all_items = guards_all_items
        self._blocking: dict[str, str] = {}
        self._index = 0
        self._result = ""
        self._is_marked = False
        self._accepts_empty = False
        self._accepts_unmarked = False
        self.rules_to_check: list[ReadRule] = []
        """Permissions that the caller must check after a response, if there are any. It then calls `record_permission`."""
        self.is_hidden = False
        """Whether ACLs have emptied the current result, or removed a guarded item from it."""

    @property
    def params(self) -> dict[str, str | tuple[str, ...]]:
        """Parameters of the next request."""
        return {**self._query.params, **self._blocking}

    def record_failure(self) -> None:
        """Record a failed request. The next one does not wait, because another server may have other data at the same index."""
        self._blocking = {}
        self._accepts_empty = self._accepts_unmarked = False

    def record_response(self, status: int, index: int, body: bytes, *, is_marked: bool = False) -> str | None:
        """Return the line of JSON for the handler, or None if there is none. Raises `ValueError` if `body` is not JSON.

        `is_marked` says that the response has a header about filtering by ACLs.
        """
        type_name = self._query.type
        result = _format_result(type_name, body.decode()) if status == 200 else "null"
        previous_index = self._index
        previous_result = self._result
        if type_name == "agent_service":
            self._blocking = {"hash": json.loads(result)["ContentHash"]}
        elif index < previous_index and type_name != "event":
            # The servers have restored an older state.
            self._blocking = {}
        else:
            # Index 0 would make the next query return immediately.
            self._blocking = {"index": str(max(index, 1))}
        is_held = self._hold_back(result, is_marked=is_marked)
        if not (is_held and type_name == "event"):
            self._index = index
        if is_held or result == previous_result:
            return None
        self._result = result
        if type_name == "event" and previous_result:
            events = _select_new_events(json.loads(result), previous_index)
            return _ENCODER.encode(events) + "\n" if events else None
        return result + "\n"

    def _hold_back(self, result: str, *, is_marked: bool) -> bool:
        """Return whether `result` must not reach the handler for now, and set `rules_to_check` and `is_hidden`."""
        is_accepted = self._accepts_empty or (self._accepts_unmarked and not is_marked)
        self._accepts_empty = self._accepts_unmarked = False
        self._is_marked = is_marked
        self.rules_to_check = []
        if self._guards_all_items and is_marked and self._result and not is_accepted:
            remaining = set(_list_rules_of_items(self._query.type, result))
            previous = dict.fromkeys(_list_rules_of_items(self._query.type, self._result))
            self.rules_to_check = [rule for rule in previous if rule not in remaining]
            if self.rules_to_check:
                return True
        if result not in _EMPTY_RESULTS or is_accepted or self._query.type == "key":
            self.is_hidden = False
        elif self._result and self._result not in _EMPTY_RESULTS:
            if is_marked or not self._trusts_header:
                self.rules_to_check = list(_list_rules_of_items(self._query.type, self._result, limit=1))
                return True
            self.is_hidden = False
        elif is_marked and not self._result and self._query.type == "keyprefix":
            # Without an earlier item, the directory stands in for its keys.
            prefix = self._query.path.removeprefix(WATCH_TYPES["keyprefix"].path)
            self.rules_to_check = [ReadRule("key", prefix and prefix.removesuffix("/") + "/", is_prefix=False)]
            return True
        else:
            self.is_hidden = is_marked
        if self.is_hidden:
            self._blocking["wait"] = _HELD_WAIT
        return self.is_hidden

    def record_permission(self, is_allowed: bool | None) -> float:
        """Record whether the token has `rules_to_check`, or None if the agent does not say. Return the seconds to pause."""
        self.is_hidden = self._is_marked and not is_allowed
        if self.is_hidden:
            self._blocking["wait"] = _HELD_WAIT
            return 0.0
        # The permission may have returned since the response, so the result is read again.
        self._blocking = {}
        if is_allowed is False:
            # Either the header comes late, or ACLs only report what they would deny.
            self._accepts_unmarked = True
            return _PERMISSION_LAG_SECONDS
        self._accepts_empty = True
        return 0.0


def _list_rules_of_items(type_name: str, result: str, limit: int | None = None) -> Iterator[ReadRule]:
    """Yield the permissions that a token needs to see the first `limit` items of a list. A single object has no items."""
    if type_name != "services" and not result.startswith("["):
        return
    for item in islice(json.loads(result) if type_name == "services" else _decode_items(result), limit):
        match type_name:
            case "keyprefix":
                names = {"key": item["Key"]}
            case "services":
                names = {"service": item}
            case "service":
                names = {"node": item["Node"]["Node"], "service": item["Service"]["Service"]}
            case "event":
                names = {"event": item["Name"]}
            case _:
                names = {"node": item["Node"], "service": item.get("ServiceName")}
        yield from (ReadRule(resource, name, is_prefix=False) for resource, name in names.items() if name)


def is_empty(line: str) -> bool:
    """Return whether a line for the handler has nothing that a user has stored. Every cluster has the service `consul`."""
    return line.rstrip() in (*_EMPTY_RESULTS, '{"consul":[]}')


def replace_undelivered(type_name: str, undelivered: str, result: str) -> str:
    """Return the line for a handler that has not accepted the previous line. A line of events has only the new ones."""
    if type_name != "event":
        return result
    events = [*(json.loads(undelivered) or ()), *json.loads(result)]
    return _ENCODER.encode(events[-_MAX_UNDELIVERED_EVENTS:]) + "\n"


def _format_result(type_name: str, text: str) -> str:
    if not text.startswith("["):
        return _ENCODER.encode(json.loads(text))
    items = _decode_items(text)
    if type_name in _KEY_TYPES:
        items = ({field: pair.get(field, "") for field in _PAIR_FIELDS} for pair in items)
    if type_name == "service":
        # The API omits a port of 0, but `consul watch` prints it.
        items = (item | {"Service": {**item["Service"], "Port": item["Service"].get("Port", 0)}} for item in items)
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
