"""An empty object or list means the same as a missing one. Programs in Go send them for the blocks that a user has left out.

The inputs come from the record types: each situation of `cases.py` gets every object and list that it lacks.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgspec
import pytest
from msgspec import inspect

from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.model.definitions import ServiceSpec
from discovery.model.mesh.config_entries import find_protocol
from discovery.model.records import NodeService

from .cases import INGRESS, Situation, list_cases
from .paths import SERVICE
from .sites import Site, back_end, site

__all__ = ["back_end", "site"]

DEPTHS: Final = (1, 2, 6)
"""Levels of empty objects within each other. No record has more than the last."""
MEANINGFUL: Final = {"SidecarService", "ExtAuthz"}
"""Objects that mean something although they are empty: a sidecar with default settings, and a disabled authorization."""
REFUSED: Final = {"Weights", "Redirect", "Destination", "RingHashConfig", "LeastRequestConfig", "AI"}
"""Objects that Consul also rejects if they are empty."""

_TCP_LISTENER: Final = {"Port": 8000, "Protocol": "tcp", "Services": [{"Name": "db"}]}
SITUATIONS: Final = {situation.name: situation for situation, _ in list_cases()} | {
    "TCP ingress": INGRESS.extend("TCP ingress", ingress_gateway={"Name": "edge", "Listeners": [_TCP_LISTENER]})
}
_QUICK: Final = ("intentions", "TCP ingress", "TCP route")


def fill(value: Any, info: inspect.Type, depth: int) -> Any:
    """Return `value` with an empty object or list in each field that it lacks, down to `depth` new levels."""
    if isinstance(info, inspect.UnionType):
        return fill(value, info.types[0], depth)
    if isinstance(info, inspect.ListType):
        return [fill(item, info.item_type, depth) for item in value or ()]
    if isinstance(info, inspect.DictType):
        return {key: fill(item, info.value_type, depth) for key, item in (value or {}).items()}
    if not isinstance(info, inspect.StructType):
        return value
    result = dict(value or {})
    for field in info.fields:
        name = field.encode_name
        if result.get(name) is not None:
            result[name] = fill(result[name], field.type, depth)
        elif depth and name not in MEANINGFUL | REFUSED and (empty := fill(None, field.type, depth - 1)) is not None:
            result[name] = empty
    return result


def list_variants(record: type, document: dict[str, Any]) -> Iterator[dict[str, Any]]:
    return (fill(document, inspect.type_info(record), depth) for depth in DEPTHS)


@pytest.mark.parametrize(
    "situation",
    [pytest.param(each, id=name, marks=() if name in _QUICK else pytest.mark.long) for name, each in SITUATIONS.items()],
)
def test_empty_objects_cause_no_error_no_warning_and_no_change(site: Site, situation: Situation) -> None:
    site.enter(situation)
    variants = [list_variants(KINDS.get(kind, ServiceSpec), document) for kind, document in situation.documents.items()]
    for documents in zip(*variants, strict=True):
        site.restore(dict(zip(situation.documents, documents, strict=True)))
        if SERVICE in situation.documents and situation.observe is INGRESS.observe:
            assert sorted(site.observe(situation)) == sorted(site.usual_lines)


@pytest.mark.parametrize("document", list(list_variants(KINDS["service-defaults"], {})))
def test_empty_objects_do_not_make_a_service_inherit_its_protocol(document: dict[str, Any]) -> None:
    _, entry = normalize_config_entry("service-defaults", "web", document)
    assert (
        find_protocol(lambda kind, _: entry if kind == "service-defaults" else {"Config": {"protocol": "http"}}, "web") == "tcp"
    )


def test_entry_with_a_protocol_keeps_its_empty_objects() -> None:
    entry = normalize_config_entry("service-defaults", "web", {"Protocol": "http", "UpstreamConfig": {}})[1]
    assert entry["UpstreamConfig"] == {}


@pytest.mark.parametrize("listener_tls", [None, {}, {"Enabled": True}], ids=str)
def test_only_the_tls_of_the_gateway_forbids_the_wildcard_host(site: Site, listener_tls: object) -> None:
    site.enter(INGRESS)
    listener = {"Port": 8000, "Protocol": "http", "TLS": listener_tls, "Services": [{"Name": "api", "Hosts": ["*"]}]}
    assert site.write("ingress-gateway", {"Name": "edge", "Listeners": [listener], "TLS": {"Enabled": True}})[0] == 400
    assert site.write("ingress-gateway", {"Name": "edge", "Listeners": [listener]}) == (200, "")
    assert any(line.endswith("port_value=8000") for line in site.observe(INGRESS))


def test_catalog_registers_only_the_node_for_an_empty_service(site: Site) -> None:
    for service in ({}, msgspec.to_builtins(NodeService()), *list_variants(NodeService, {})):
        site.agent.http("PUT", "/v1/catalog/register", {"Node": "bare", "Address": "10.0.7.1", "Service": service})
        assert site.agent.http("GET", "/v1/catalog/node/bare")["Services"] == {}


def test_empty_peer_meta_is_not_stored(site: Site) -> None:
    node = {"Node": "plain", "Address": "10.0.7.2"}
    service: dict[str, object] = {"Connect": {"PeerMeta": {"SNI": []}}}
    site.agent.http("PUT", "/v1/catalog/register", {**node, "Service": {"Service": "a", **service}})
    change = {"Verb": "set", "Node": "plain", "Service": {"ID": "b", "Service": "b", **service}}
    site.agent.http("PUT", "/v1/txn", [{"Service": change}])
    stored = site.agent.http("GET", "/v1/catalog/node/plain")["Services"]
    assert {name: each["Connect"] for name, each in stored.items()} == {"a": {}, "b": {}}
    site.agent.http("PUT", "/v1/catalog/deregister", node)


@pytest.mark.parametrize("sidecar", [{"Weights": {}}, {"Proxy": {"EnvoyExtensions": [{}]}}], ids=str)
def test_sidecar_is_registered_with_an_empty_object(site: Site, sidecar: dict[str, Any]) -> None:
    site.agent.http("PUT", "/v1/agent/service/register", {"Name": "bare", "Port": 80, "Connect": {"SidecarService": sidecar}})
    assert site.agent.http("GET", "/v1/agent/service/bare-sidecar-proxy")["Weights"] == {"Passing": 1, "Warning": 1}
    site.agent.http("PUT", "/v1/agent/service/deregister/bare")
