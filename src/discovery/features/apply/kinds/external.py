"""Nodes without an agent. A file is the body of a request to `/v1/catalog/register`, and a node may have several.

A node with its services and checks is one object, and changes in one transaction. Otherwise a new service would be healthy until
its check exists.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import Any, Final

from msgspec.structs import replace

from discovery.acl.rules import matches_pattern
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.apply.cluster import Cluster
from discovery.features.apply.plan import Change, Declared, Document, Stored
from discovery.http.endpoints.txn import MAX_OPERATIONS
from discovery.http.request.json_body import find_dropped_fields
from discovery.model.agentless import has_agent, has_controller, has_network_target
from discovery.model.check_secrets import MASK, is_masked
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.records import (
    DEFAULT_WEIGHTS,
    HealthCheck,
    Node,
    NodeService,
    find_check_type,
    is_empty,
    is_registered_by_agent,
    is_reserved,
    refuse_imported,
)
from discovery.model.rpc.requests import NodeInfo, RegisterRequest
from discovery.server.leader.admission import judge_registration
from discovery.state.catalog.services import with_defaults
from discovery.validation.check_fields import find_catalog_warnings
from discovery.validation.sizes import require_sizes

from .base import (
    Kind,
    convert,
    create_store,
    decode_body,
    normalize,
    parse_file,
    require_addressable,
    select,
    translate_conflict,
    warn,
    without,
)

_NODE_FIELDS: Final = ("Node", "Address", "TaggedAddresses", "NodeMeta", "Locality")
_PARTS: Final = ("Services", "Checks")
"""Fields of a document that have its parts by their lower-case IDs."""
_RESULT: Final = ("Status", "Output")
_LOST_IN_CONSUL: Final = {
    "Locality", "TaggedAddresses", "SocketPath", "Proxy", "Connect", "Type", "UDP", "H2PING", "H2PingUseTLS", "DisableRedirects",
    "OutputMaxSize", "TTL", "ScriptArgs", "DockerContainerID", "Shell", "AliasNode", "AliasService",
}  # fmt: skip
"""Fields of services and checks that Consul's transactions drop without an error."""


class ExternalNodes(Kind):
    name = "external"
    noun = "external node"

    def get_name(self, document: Document) -> str:
        return str(document.get("Node", ""))

    def decode(self, file: str, data: bytes) -> Iterable[Document]:
        body = parse_file(file, data)
        request = decode_body(body, RegisterRequest)
        if dropped := next(find_dropped_fields(body), ""):
            raise InvalidRequest(dropped)
        if request.id or request.datacenter:
            # The ID of a copied file would rename another node.
            warn(file, "ID and Datacenter have no effect. A node keeps its ID, and -datacenter selects the datacenter.")
        checks = [*(request.checks or ()), *filter(None, [request.check])]
        if wrong := [check.node for check in checks if check.node not in ("", request.node)]:
            raise InvalidRequest(f'check node "{wrong[0]}" does not match node "{request.node}"')
        node = select(normalize(request), *(("Node",) if request.skip_node_update else _NODE_FIELDS))
        document = _build_document(node, [] if is_empty(request.service) else [request.service], checks)
        if len(document["Checks"]) < len(checks):
            raise InvalidRequest("two checks have the same ID. Set a different CheckID or Name for each.")
        return [document]

    def merge(self, first: Declared, second: Document, /) -> Document:
        one, other = (without(each, *_PARTS) for each in (first.document, second))
        if one != other and min(len(one), len(other)) > 1:
            raise InvalidRequest(f"{first.file} describes the same node differently. Make both equal, or set SkipNodeUpdate.")
        for field in _PARTS:
            for key in first.document[field].keys() & second[field].keys():
                if first.document[field][key] != second[field][key]:
                    raise InvalidRequest(f'{first.file} also has "{key}" on this node. Give each service and check its own ID.')
        return self.keep_parts(first.document | other, second)

    def unmask(self, document: Document, other: Document, /) -> Document:
        return document | {"Checks": _unmask(document["Checks"], other["Checks"])}

    def preserve(self, wanted: Document, stored: Document, /) -> Document:
        checks = {
            key: without(check, *_RESULT) | select(stored["Checks"].get(key, check), *_RESULT)
            for key, check in wanted["Checks"].items()
        }
        return wanted | {"Checks": checks}

    def keep_parts(self, wanted: Document, stored: Document, /) -> Document:
        return wanted | {field: stored[field] | wanted[field] for field in _PARTS}

    def validate(self, change: Change, /, *, is_preview: bool) -> None:
        store = create_store()
        for body in _list_registrations(change.new or {}):
            request = convert(body, RegisterRequest)
            if not request.node or not (request.address or request.skip_node_update):
                raise InvalidRequest("Node and Address are required")
            if is_registered_by_agent(request.node_meta) or has_controller(Node(meta=request.node_meta)):
                raise InvalidRequest("NodeMeta marks the node as one of an agent or of Kubernetes. Remove that key.")
            require_addressable(f"{request.node}/{request.service.service if request.service else ''}")
            require_sizes(request)
            refuse_imported(request.service, *request.checks or ())
            if refusal := judge_registration(store, request.node, request.service):
                raise InvalidRequest(refusal)
            for check in request.checks or ():
                if not check.check_id:
                    raise InvalidRequest("each check needs a Name or a CheckID")
                if is_reserved(check.check_id):
                    raise InvalidRequest(f'Check ID "{check.check_id}" is reserved for agents. Choose another ID.')
                if is_masked(check.definition) and not is_preview:
                    raise InvalidRequest(f'the check "{check.check_id}" has a hidden credential. Set the real value.')
            list(store.catalog.register(request))
            for warning in find_catalog_warnings(request) if is_preview else ():
                warn(change.file, warning)

    def read(self, cluster: Cluster, patterns: Sequence[str], /) -> Iterator[Stored]:
        if any("*" in each for each in patterns):
            rows = [row for row in cluster.read("/v1/catalog/nodes") if self.is_owned(row["Node"], patterns)]
        else:
            # Exact names need no permission to list all nodes.
            rows = [found["Node"] for each in patterns if (found := cluster.read(f"/v1/catalog/node/{each}"))]
        for node in (convert(row, Node) for row in rows):
            fields = select(normalize(node) | ({"NodeMeta": normalize(node.meta)} if node.meta else {}), *_NODE_FIELDS)
            is_managed = is_registered_by_agent(node.meta) or has_controller(node)
            info = convert({} if is_managed else cluster.read(f"/v1/internal/ui/node/{node.node}") or {}, NodeInfo)
            protection = "an agent or a controller manages it" if is_managed or has_agent(node, info.checks or ()) else ""
            checks = [check for check in info.checks or () if not is_reserved(check.check_id)]
            indexes = {("Services", fold(service.id)): service.modify_index for service in info.services or ()}
            indexes |= {("Checks", fold(check.check_id)): check.modify_index for check in checks}
            yield Stored(_build_document(fields, info.services or (), checks), node.modify_index, node.id, protection, indexes)

    def write(self, cluster: Cluster, old: Stored | None, new: Document | None, /) -> None:
        operations = list(_list_operations(old or Stored({"Services": {}, "Checks": {}}, 0), new))
        if new and _has_lost_fields(new) and cluster.is_consul:
            for body in _list_registrations(new):
                cluster.client.put("/v1/catalog/register", body | {"ID": old.id if old else ""})
            operations = [each for each in operations if next(iter(each.values()))["Verb"] != "cas"]
        for batch in batched(operations, MAX_OPERATIONS, strict=False):
            with translate_conflict():
                cluster.client.put("/v1/txn", batch)

    def export(self, document: Document) -> Iterator[tuple[str, Document | bytes]]:
        checks = {key: without(check, *_RESULT) for key, check in document["Checks"].items()}
        for number, body in enumerate(_list_registrations(document | {"Checks": checks})):
            yield body["Node"] + (f"-{body['Service']['ID']}" if number and "Service" in body else ""), body


def _unmask(value: Any, other: Any) -> Any:
    match value, other:
        case dict(), dict():
            return {name: _unmask(item, other.get(name)) for name, item in value.items()}
        case list(), list() if len(value) == len(other):
            return list(map(_unmask, value, other))
        case str(), str() if MASK in value and matches_pattern(other, value.replace(MASK, "*")):
            return other
    return value


def _build_document(node: Document, services: Iterable[Any], checks: Iterable[HealthCheck]) -> Document:
    return node | {
        "Services": {fold(service.id): _normalize_service(service) for service in map(with_defaults, services)},
        "Checks": {fold(check.check_id or check.name): _normalize_check(check) for check in checks},
    }


def _normalize_service(service: NodeService) -> Document:
    weights = None if service.weights == DEFAULT_WEIGHTS else service.weights
    return without(normalize(replace(without_virtual_ips(service), weights=weights)), "LocallyRegisteredAsSidecar")


def _normalize_check(check: HealthCheck) -> Document:
    document = normalize(replace(check, check_id=check.check_id or check.name))
    is_derived = find_check_type(check.definition) or has_network_target(check.definition)
    return select(document, "CheckID", "Name", "Notes", "ServiceID", *(() if is_derived else ("Type",)), "Definition", *_RESULT)


def _list_registrations(document: Document) -> Iterator[Document]:
    """Yield a request for each service with its checks. The first one also has the node and all other checks."""
    services = document["Services"]
    for number, key in enumerate(services or [None]):
        body = {"Node": document["Node"], "SkipNodeUpdate": True} if number else select(document, *_NODE_FIELDS)
        owners = ((fold(check.get("ServiceID", "")), check) for check in document["Checks"].values())
        checks = [check for owner, check in owners if owner == key or (not number and owner not in services)]
        yield body | ({"Service": services[key]} if key is not None else {}) | ({"Checks": checks} if checks else {})


def _has_lost_fields(document: Document) -> bool:
    checks = document["Checks"].values()
    parts = [select(document, "Locality"), *document["Services"].values(), *checks]
    return any(_LOST_IN_CONSUL & part.keys() for part in (*parts, *(check.get("Definition", {}) for check in checks)))


def _list_operations(old: Stored, new: Document | None) -> Iterator[Document]:
    """Yield the operations of a transaction. The one for the node fails if an agent has taken it over."""
    name = (new or old.document)["Node"]
    after = new or {"Services": {}, "Checks": {}}
    node = select(after, *_NODE_FIELDS) | {"Node": name, "ID": old.id, "ModifyIndex": old.modify_index}

    def build(field: str, key: str, verb: str, part: Document) -> Document:
        part = part | {"ModifyIndex": old.part_indexes.get((field, key), 0)}
        if field == "Services":
            return {"Service": {"Verb": verb, "Node": name, "Service": {"Weights": normalize(DEFAULT_WEIGHTS)} | part}}
        service = (old.document["Services"] | after["Services"]).get(fold(part.get("ServiceID", "")), {})
        copied = {"Node": name, "ServiceName": service.get("Service", ""), "ServiceTags": service.get("Tags")}
        return {"Check": {"Verb": verb, "Check": {"Status": "critical"} | part | copied}}

    if new is not None:
        yield {"Node": {"Verb": "cas", "Node": without(node, "NodeMeta") | {"Meta": node.get("NodeMeta")}}}
    written = {key for key, service in after["Services"].items() if service != old.document["Services"].get(key)}
    for owner in (*sorted(written), *sorted({"", *after["Services"]} - written)):
        if owner in written:
            yield build("Services", owner, "cas", after["Services"][owner])
        for key, check in after["Checks"].items():
            if fold(check.get("ServiceID", "")) == owner and (owner in written or check != old.document["Checks"].get(key)):
                yield build("Checks", key, "cas", check)
    for field in reversed(_PARTS):
        for key in sorted(old.document[field].keys() - after[field].keys()):
            yield build(field, key, "delete-cas", old.document[field][key])
    if new is None:
        yield {"Node": {"Verb": "delete-cas", "Node": node}}
