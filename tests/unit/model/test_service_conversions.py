"""Conversions of a service that copy its fields by hand (docs/contributing/formats.md).

Every field gets a distinct value. After a conversion, each must be in its place, unless it is listed as an intended omission.
"""

import itertools
from collections.abc import Callable, Iterator
from types import NoneType, UnionType
from typing import Any, Final, get_args, get_origin

import msgspec
import pytest
from google.protobuf.message import Message
from msgspec.structs import asdict, fields, replace

from discovery.features.peering import exporter, importer, wire
from discovery.http.response.views import _present_service
from discovery.local.definitions import create_node_service
from discovery.local.diff import normalize_service
from discovery.local.entries import service_to_api
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import CheckServiceNode, Node, NodeService, build_service_node
from discovery.wire import consul_messages
from discovery.wire.health_events import encode_instance

NODE: Final = Node(node="node")
INDEXES: Final = "create_index modify_index"
AI_DETAILS: Final = "ai.inference_model ai.mcp_server ai.agent"
"""Consul's protobuf message has only the role."""


def fill(kind: Any, numbers: Iterator[int], bit: int) -> Any:
    """Return a value in which all texts and numbers differ. Two booleans differ for at least one `bit`."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is UnionType:
        return fill(next(each for each in arguments if each is not NoneType), numbers, bit)
    if origin is list:
        return [fill(arguments[0], numbers, bit)]
    if origin is dict:
        return {fill(str, numbers, bit): fill(arguments[1], numbers, bit)}
    if kind is CheckSpec:
        return CheckSpec(name=fill(str, numbers, bit))
    if issubclass(kind, msgspec.Struct):
        return kind(**{field.name: fill(field.type, numbers, bit) for field in fields(kind)})
    number = next(numbers)
    return f"text-{number}" if kind in (str, Any) else kind(number >> bit & 1 if kind is bool else number)


def flatten(value: Any, path: str = "") -> dict[str, Any]:
    """Return the texts, numbers and booleans of a record or a protobuf message, by their dotted paths."""
    if isinstance(value, Message):
        value = {field.name: each for field, each in value.ListFields()}
        value |= {name: getattr(value.get("raft_index"), name, 0) for name in INDEXES.split()}
    elif isinstance(value, msgspec.Struct):
        value = asdict(value)
    elif value is None or isinstance(value, str | bytes | int | float):
        return {path: value}
    elif not isinstance(value, dict):
        value = {getattr(each, "key", index): getattr(each, "value", each) for index, each in enumerate(value)}
    return {name: leaf for key, each in value.items() for name, leaf in flatten(each, f"{path}{key}.").items()}


def define(spec: ServiceSpec) -> object:
    service = create_node_service(spec)
    return asdict(service) | {"name": service.service}


def show_at_agent(service: NodeService) -> object:
    shown = service_to_api(replace(service, kind=CONNECT_PROXY), "dc1")
    assert shown.kind == CONNECT_PROXY
    return replace(shown, kind=service.kind)


def show_in_catalog(service: NodeService) -> object:
    row = build_service_node(NODE, service)
    return {name.removeprefix("service_"): value for name, value in asdict(row).items()} | {"service": row.service_name}


def stream_to_consul(service: NodeService) -> object:
    return consul_messages.CheckServiceNode.FromString(encode_instance(CheckServiceNode(NODE, service, []))).service


def share_with_peer(service: NodeService) -> object:
    sent = encode_instance(exporter._hide_details(CheckServiceNode(NODE, service, [])))
    return importer._validate(service.service, wire.decode_instance(sent)).service


CONVERSIONS: Final[dict[Callable[[Any], object], str]] = {
    # The checks and the sidecar become records of their own, and the threshold goes into `meta`.
    define: "check checks token panic_threshold connect.sidecar_service connect.peer_meta",
    normalize_service: f"{INDEXES} locally_registered_as_sidecar",
    show_at_agent: f"{INDEXES} locally_registered_as_sidecar peer_name connect.sidecar_service connect.peer_meta",
    _present_service: "locally_registered_as_sidecar",
    show_in_catalog: "locally_registered_as_sidecar ai",
    # The three free-form maps are opaque bytes here. tests/unit/wire/test_health_events.py covers their encoding.
    stream_to_consul: f"{AI_DETAILS} connect.sidecar_service proxy.mutual_tls_mode "
    "proxy.config proxy.upstreams.0.config proxy.envoy_extensions.0.arguments",
    # A peer reaches the mesh through gateways, and gives its imports their indexes and our name.
    share_with_peer: f"{AI_DETAILS} {INDEXES} locally_registered_as_sidecar peer_name kind proxy connect",
}
"""Fields that each conversion leaves out on purpose."""


@pytest.mark.parametrize("convert", CONVERSIONS, ids=lambda convert: convert.__name__)
def test_conversion_keeps_all_fields_except_the_intended_omissions(convert: Callable[[Any], object]) -> None:
    lost = set()
    for bit in range(8):
        service = fill(ServiceSpec if convert is define else NodeService, itertools.count(1), bit)
        result = flatten(convert(service))
        lost |= {path for path, value in flatten(service).items() if (result.get(path) or False) != value}
    omissions = tuple(f"{name}." for name in CONVERSIONS[convert].split())
    assert sorted(path for path in lost if not path.startswith(omissions)) == []
    assert [name for name in omissions if not any(path.startswith(name) for path in lost)] == []
