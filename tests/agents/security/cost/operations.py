"""All RPC methods and HTTP operations of the program, each with a request from which larger ones are generated.

They come from the program's tables. The request of a method is its case from the test of access rules, or else an empty one.
The request of a route comes from its OpenAPI description. `_REQUESTS` and `_BODIES` have fuller ones, which reach more code.
"""

import re
import uuid
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import inspect

from discovery.acl.settings import AccessOptions
from discovery.http.openapi.document import _body_types, _operations
from discovery.http.openapi.operation import READ
from discovery.http.request.parameters import PARAMETERS
from discovery.http.router import list_routes
from discovery.server.execution.consul_clients import create_translations
from discovery.transport.rpc.batches import BATCH, MAX_BYTES
from tests.framework.schema import METHODS, SCHEMA
from tests.unit.server.access.cases import CASES

from .growth import Place, list_places, to_document

TOKEN: Final = "{token}"
"""Text that stands for the token. `{session}`, `{query}` and `{intention}` stand for the IDs of stored objects."""

SERVICE: Final = {"ID": "w", "Service": "web", "Tags": ["t"], "Port": 80}
CHECK: Final = {"CheckID": "c", "Status": "passing", "ServiceID": "w"}
REGISTRATION: Final = {"Node": "n1", "Address": "10.0.0.1", "Service": SERVICE, "Checks": [CHECK]}
QUERY: Final = {"Name": "q", "Service": {"Service": "web"}}
INTENTION: Final = {"SourceName": "web", "DestinationName": "db", "Action": "allow"}

_PROXY: Final = {
    "DestinationServiceName": "web",
    "Upstreams": [{"DestinationName": "db", "LocalBindPort": 1000}],
    "Expose": {"Paths": [{"Path": "/a", "ListenerPort": 1000, "LocalPathPort": 80}]},
}
_PROXY_REGISTRATION: Final = REGISTRATION | {"Service": SERVICE | {"Kind": "connect-proxy", "Proxy": _PROXY}}
_SESSION: Final = {"Node": "n1", "TTL": "1h", "NodeChecks": ["c"], "ServiceChecks": [{"ID": "c"}]}
_TEMPLATE: Final = QUERY | {"Name": "t", "Template": {"Type": "name_prefix_match"}}
_CATALOG_OPERATIONS: Final = (
    {"Node": {"Verb": "set", "Node": {"Node": "n1", "Address": "10.0.0.2"}}},
    {"Service": {"Verb": "set", "Node": "n1", "Service": SERVICE}},
    {"Check": {"Verb": "set", "Check": CHECK | {"Node": "n1"}}},
)
_REQUESTS: Final[dict[str, list[Any]]] = {
    "Catalog.Register": [_PROXY_REGISTRATION],
    "Catalog.RegisterMany": [{"Registrations": [REGISTRATION]}],
    "Health.ServiceNodes": [{"ServiceName": "web", "TagFilter": True}],
    "Session.Apply": [{"Op": "create", "Session": _SESSION}, {"Op": "destroy", "Session": {"ID": str(uuid.UUID(int=1))}}],
    "PreparedQuery.Apply": [
        {"Op": "create", "Query": QUERY | {"Name": "", "Session": "{session}"}},
        {"Op": "update", "Query": QUERY | {"ID": "{query}"}},
        {"Op": "update", "Query": _TEMPLATE | {"ID": "{query}"}},
    ],
    "Txn.Apply": [{"Ops": [op]} for op in ({"KV": {"Verb": "set", "DirEnt": {"Key": "k/3"}}}, *_CATALOG_OPERATIONS)],
}
_BODIES: Final[dict[str, list[Any]]] = {
    "/v1/agent/service/register": [
        {"Name": "api", "Port": 80, "Kind": "connect-proxy", "Proxy": _PROXY, "Checks": [{"CheckID": "a", "TTL": "1h"}]}
    ],
    "/v1/agent/check/register": [{"Name": "a", "TTL": "1h"}],
    "/v1/agent/check/update/{check}": [{"Status": "passing"}],
    "/v1/agent/connect/authorize": [{"Target": "web", "ClientCertURI": "spiffe://x.consul/ns/default/dc/dc1/svc/a"}],
    "/v1/catalog/register": [_PROXY_REGISTRATION],
    "/v1/catalog/register/bulk": [[REGISTRATION]],
    "/v1/catalog/deregister": [{"Node": "n1", "CheckID": "none"}],
    "/v1/connect/intentions": [INTENTION | {"SourceName": "api"}],
    "/v1/connect/intentions/{intention}": [INTENTION],
    "/v1/coordinate/update": [{"Node": "n1", "Coord": {"Vec": [0.0] * 8}}],
    "/v1/query": [QUERY | {"Name": "", "Session": "{session}"}],
    "/v1/query/{query}": [QUERY],
    "/v1/session/create": [_SESSION],
    "/v1/txn": [[op] for op in ({"KV": {"Verb": "set", "Key": "k/3"}}, *_CATALOG_OPERATIONS)],
}
_CONSUL_REQUEST: Final[dict[str, Any]] = {
    "Name": "web", "ServiceName": "web", "Kind": "service-defaults", "CAS": True, "Expanded": True,
    "Intention": INTENTION | {"CreatedAt": b"\x01" + bytes(12) + b"\xff\xff"},
    "Match": {"Type": "destination", "Entries": [{"Namespace": "default", "Name": "db"}]},
}  # fmt: skip
"""Request with all that makes a server translate a call."""
_CONSUL_FIELDS: Final[dict[str, tuple[str, ...]]] = {
    "ConfigEntry.ListAll": ("Kinds",),
    "ConfigEntry.ResolveServiceConfig": ("Upstreams", "UpstreamIDs"),
    "Intention.Get": ("Exact",),
}
_NAMES: Final = {
    "service": "web", "name": "web", "node": "n1", "check": "local", "key": "k/1", "state": "any", "kind": "service-defaults",
    "session": "{session}", "query": "{query}", "intention": "{intention}",
}  # fmt: skip
"""Values for the parameters in paths."""
_GENERAL_FIELDS: Final = ("Datacenter", "Token", "ReceivedBy", "Source")
_HEADERS: Final = ("X-Consul-Token", "Authorization", "Cache-Control", "X-Forwarded-For", "Accept-Encoding", "Origin")
_REQUIRED_PARAMETERS: Final = {"source": "web", "destination": "db", "by": "destination", "enable": "true"}


class Operation(NamedTuple):
    """RPC method, or HTTP method and path, with a request.

    The request of a route is a map with the keys `Path`, `Query`, `Headers` and `Body`. It has no `method`.
    `wrap` turns the encoded request of a method into the body of the call, such as a batch.
    """

    name: str
    request: Any
    places: list[Place]
    method: str | None = None
    wrap: Callable[[bytes], bytes] = bytes


def _is_used(place: Place, request: Any) -> bool:
    """Return False for a place in another kind of operation than the one that a transaction has."""
    path = place.path
    if path[0] not in ("Ops", "Body") or len(path) < 3 or not isinstance(request.get(path[0]), list):
        return True
    first = request[path[0]][0] if request[path[0]] else {}
    return path[2] in first or not any(isinstance(value, dict) and "Verb" in value for value in first.values())


def _list_requests(method: str) -> list[Any]:
    cases = [to_document(case.request) for case in CASES if case.method == method]
    return [request | {"Token": TOKEN} for request in _REQUESTS.get(method) or cases or [{}]]


def _list_methods() -> Iterator[Operation]:
    for method in (*METHODS.values(), BATCH):
        places = list(list_places(inspect.type_info(method.request_type)))
        # The same code reads the general fields for all methods.
        if method not in ("Health.ServiceNodes", "KVS.Apply"):
            places = [each for each in places if each.path[0] not in _GENERAL_FIELDS]
        if method.servers_only:
            # Neither a token nor its absence permits these.
            continue
        for request in _list_requests(method):
            yield Operation(method, request, [each for each in places if _is_used(each, request)], method)


def _list_batches() -> Iterator[Operation]:
    """Yield the methods that a server also executes in batches, with the fields of the request and of its records."""

    def wrap(method: str, body: bytes) -> bytes:
        return msgspec.msgpack.encode({"Method": str(method), "Bodies": [body] * (1 if len(body) > MAX_BYTES // 4 else 4)})

    for method in (each for each in METHODS.values() if each.batched):
        request = _list_requests(method)[0]
        places = [each for each in list_places(inspect.type_info(method.request_type)) if len(each.path) <= 2]
        yield Operation(f"{BATCH} of {method}", request, places, BATCH, partial(wrap, method))


class _ConsulId(msgspec.Struct):
    id: str = msgspec.field(name="ID")


class _ConsulEntry(msgspec.Struct, rename="pascal"):
    name: str
    meta: dict[str, str]
    unknown: Any


class _ConsulFields(msgspec.Struct, rename="pascal"):
    """Fields that only Consul's forms have, and one that no form has."""

    kinds: list[str]
    upstreams: list[str]
    upstream_ids: list[_ConsulId] = msgspec.field(name="UpstreamIDs")
    exact: dict[str, str]
    unknown: Any


def _list_consul_forms() -> Iterator[Operation]:
    """Yield the calls that are translated. `_list_methods` has the fields that they share with ours."""

    def wrap_entry(body: bytes) -> bytes:
        return msgspec.msgpack.encode(msgspec.msgpack.encode("service-defaults") + body)

    places = list(list_places(inspect.type_info(_ConsulFields)))
    for name in create_translations(METHODS, datacenter="dc1", access=AccessOptions(), node_name="n1"):
        request = _CONSUL_REQUEST | {"Token": TOKEN}
        if name in ("ConfigEntry.Apply", "ConfigEntry.Delete"):
            in_entry = list(list_places(inspect.type_info(_ConsulEntry), ("Entry",)))
            yield Operation(f"{name} of Consul", request | {"Entry": {"Name": "web"}}, in_entry, name, wrap_entry)
        else:
            own = [each for each in places if each.path[0] in ("Unknown", *_CONSUL_FIELDS.get(name, ()))]
            general = [Place((field,), "text") for field in ("Name", "ServiceName", "Filter") if name not in METHODS]
            yield Operation(f"{name} of Consul", request, own + general, name)


def _list_routes() -> Iterator[Operation]:
    for path, verb, description in _operations(list_routes(SCHEMA)):
        names = {name: _NAMES.get(name, "a") for name in re.findall(r"\{(\w+)\}", path)}
        places = [Place(("Path", name), "text") for name in names]
        # The same code reads the headers and the general parameters for all routes.
        has_all = path == "/v1/health/service/{service}"
        places += (Place(("Headers", name), "text") for name in _HEADERS if has_all)
        for name in (name for name in description.params if has_all or name not in READ):
            parameter = PARAMETERS[name].name or name
            places.append(Place(("Query", parameter, 0), "text"))
            if has_all or PARAMETERS[name].schema.get("type") == "array":
                places.append(Place(("Query", parameter), "list", inspect.StrType()))
        query = {name: [value] for name, value in _REQUIRED_PARAMETERS.items() if name in description.params}
        for kind in _body_types(description.body):
            in_body = [] if kind is None else list(list_places(inspect.type_info(kind), ("Body",)))
            if kind is bytes:
                in_body.append(Place(("Body",), "text"))
            for body in _BODIES.get(path, [_create_entry(kind)]) if kind is not None else [None]:
                request = {"Path": names, "Query": query, "Headers": {"X-Consul-Token": TOKEN}, "Body": body}
                yield Operation(f"{verb} {path}", request, [each for each in places + in_body if _is_used(each, request)])
            places = []


def _create_entry(kind: Any) -> Any:
    """Return the smallest config entry of a type, or None for other types."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and ".entries." in kind.__module__:
        return {"Kind": re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "-", kind.__name__).lower(), "Name": "web"}
    return None


def _without_repeated_places(operations: Iterable[Operation]) -> Iterator[Operation]:
    """Keep deeply nested places only in the first operation that has them, such as those of a proxy in a registration."""
    seen: set[tuple[str, ...]] = set()
    for operation in operations:
        places = []
        for place in operation.places:
            key = (place.kind, *place.names[-3:])
            if len(place.names) < 3 or key not in seen:
                seen.add(key)
                places.append(place)
        yield operation._replace(places=places)


OPERATIONS: Final = (
    *_without_repeated_places(_list_methods()),
    *_list_batches(),
    *_list_consul_forms(),
    *_without_repeated_places(_list_routes()),
)
