"""Resources of each kind of proxy under all combinations of failed reads about two cluster peers."""

import asyncio
import json
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import product
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.acl.authorizer import ALLOW_ALL
from discovery.acl.identity import PermissionDenied
from discovery.base.errors import RequestFailed
from discovery.features.mesh.chains.records import ChainFailover
from discovery.features.mesh.entries.replies import ProxyChain, convert_gateway, convert_intention
from discovery.features.mesh.entries.stored import convert_entry
from discovery.features.mesh.envoy.inputs import (
    API_GATEWAY,
    INGRESS,
    MESH_GATEWAY,
    SIDECAR,
    CheckPaths,
    Endpoint,
    ImportedService,
    Intentions,
    Resources,
)
from discovery.features.mesh.schema import CaRoots, Intention
from discovery.features.mesh.xds import reads
from discovery.features.mesh.xds.collector import Collector
from discovery.features.mesh.xds.queries import QuerySet
from discovery.model.mesh.peers import MeshPeer
from discovery.model.records import MeshGateway, NodeService, Proxy, Upstream
from tests.unit.local.helpers import simulate

PEERS = {name: MeshPeer(name=name, trust_domain=f"{name}.consul", roots=[name], services=["web"]) for name in ("bad", "good")}
VIRTUAL_IPS = {"": {"plain": ["240.0.0.1"], "db": ["240.0.0.2"]}, "bad": {"db": ["240.0.0.3"]}, "good": {"db": ["240.0.0.4"]}}
HOSTS = {"plain": "10.0.0.1", "db": "10.0.0.2", "bad": "10.0.0.3", "good": "10.0.0.4"}
PEER_READS = ("peers", "imports", "addresses")
LISTENERS = [{"Port": port, "Protocol": "tcp", "Services": [{"Name": name}]} for port, name in enumerate(("plain", "db"), 1)]
UPSTREAMS = [
    Upstream(destination_name=name, destination_peer=peer, local_bind_port=port)
    for port, (name, peer) in enumerate([("plain", ""), ("db", ""), ("db", "bad"), ("db", "good")], 1)
]
PROXIES = {
    "explicit": NodeService(kind=SIDECAR, port=1, proxy=Proxy(destination_service_name="web", upstreams=UPSTREAMS)),
    "transparent": NodeService(kind=SIDECAR, port=1, proxy=Proxy(destination_service_name="web", mode="transparent")),
    **{kind: NodeService(kind=kind, service="gateway", port=1) for kind in (INGRESS, API_GATEWAY, MESH_GATEWAY)},
}
LOCAL_CALLER = NodeService(kind=SIDECAR, service="web", proxy=Proxy(upstreams=UPSTREAMS, mesh_gateway=MeshGateway(mode="local")))
"""A mesh gateway has routes only to the peers that such a proxy calls."""


def create_chain(service: str) -> ProxyChain:
    """Return a chain with a local target. `db` fails over to both peers."""
    chain = reads.build_peer_chain(service, "", reads.Overrides(protocol="tcp"))
    [(key, target)] = chain.targets.items()
    peers = [reads.build_peer_chain(service, peer, reads.Overrides()).targets for peer in PEERS if service == "db"]
    others = {key: target for each in peers for key, target in each.items()}
    node = chain.nodes[service]
    assert node.resolver is not None
    node = replace(node, resolver=replace(node.resolver, failover=ChainFailover(targets=list(others))))
    local = replace(target, datacenter="dc1", name=f"{service}.default.dc1.internal.own.consul")
    return replace(chain, datacenter="dc1", nodes={service: node}, targets={key: local, **others})


def create_gateway() -> dict[str, object]:
    routes = [{"Kind": "tcp-route", "Name": name, "Services": [{"Name": name}]} for name in ("plain", "db")]
    listeners = [
        {"Name": route["Name"], "Port": port, "Protocol": "tcp", "Routes": [route], "Certificates": []}
        for port, route in enumerate(routes, 1)
    ]
    return {"Kind": API_GATEWAY, "Name": "gateway", "Listeners": listeners}


def list_answers(virtual_ips: Mapping[str, Mapping[str, list[str]]]) -> dict[str, Callable[..., object]]:
    """Return the result of each function in `reads`, for its arguments after the caller."""
    denial = Intention(source_name="attacker", source_peer="bad", destination_name="web", action="deny")
    intentions = Intentions([convert_intention(denial)], peers=list(PEERS.values()), has_peers=True)
    ingress = {"Kind": INGRESS, "Name": "gateway", "Listeners": LISTENERS}
    return {
        "read_roots": lambda: CaRoots(trust_domain="own.consul", roots=[]),
        "read_leaf": lambda *_: mock.Mock(cert_pem="certificate", private_key_pem="key"),
        "read_entry": lambda record, name: convert_entry(ingress if reads.KIND_NAMES[record] == INGRESS else {}, record),
        "read_entries": lambda _: {},
        "read_api_gateway": lambda _: convert_gateway(create_gateway()),
        "read_intentions": lambda _: intentions,
        "read_decisions": lambda _: {"*": True},
        "read_mesh_services": lambda: {"plain", "db"},
        "read_datacenters": lambda: ["dc1"],
        "read_chain": lambda service, _: reads.SizedChain(create_chain(service), 1),
        "read_endpoints": lambda service, *_: [Endpoint(HOSTS[service], 1, True, 1)] if service in HOSTS else [],
        "read_virtual_ips": lambda peer="": virtual_ips[peer],
        "read_peers": lambda *_, **__: PEERS,
        "read_proxies": lambda kind: [LOCAL_CALLER] if kind == SIDECAR else [],
        "read_imports": lambda peer, *_: [
            ImportedService("db", f"db.external.{peer}.consul", ("uri",), "tcp", [Endpoint(HOSTS[peer], 1, True, 1)])
        ],
    }


def collect(
    kind: str, faults: Mapping[str, str], seconds: float = 20, virtual_ips: Mapping[str, Any] = VIRTUAL_IPS
) -> tuple[Resources | None, bool]:
    """Return a proxy's resources after `seconds`, and whether they are complete. `faults` apply to the `PEER_READS` of `bad`."""

    async def read(
        name: str, answer: Callable[..., object], index: int, _caller: object, *args: object, **options: object
    ) -> Any:
        subject = {"read_imports": "imports", "read_virtual_ips": "addresses"}.get(name, "") if "bad" in args else ""
        fault = faults.get("peers" if name == "read_peers" else subject)
        if fault == "fails" or (fault == "fails later" and index):
            raise RequestFailed("message is too large")
        if fault == "is denied":
            raise PermissionDenied("Permission denied")
        if fault == "hangs" or index:
            await asyncio.Event().wait()
        return 1, answer(*args, **options)

    async def scenario() -> tuple[Resources | None, bool]:
        queries = QuerySet({})
        caller = reads.Caller(mock.Mock(), mock.Mock(), "dc1", "n1")
        deadline = asyncio.get_running_loop().time() + seconds
        while True:
            queries.changed.clear()
            queries.mark_unused()
            collector = Collector(
                queries, caller, ALLOW_ALL, PROXIES[kind], access=mock.Mock(connects_by_default=lambda *_, **__: True)
            )
            if build := await collector.collect(["consul"], CheckPaths()):
                queries.release_unused()
            try:
                async with asyncio.timeout_at(deadline):
                    await queries.changed.wait()
            except TimeoutError:
                queries.close()
                return build() if build else None, collector.is_complete

    fakes: dict[str, Any] = {name: partial(read, name, answer) for name, answer in list_answers(virtual_ips).items()}
    with mock.patch.multiple(reads, **fakes):
        return simulate(scenario())


def generate_faults() -> Iterator[dict[str, str]]:
    for faults in product(("", "fails", "hangs", "is denied", "fails later"), repeat=len(PEER_READS)):
        yield dict(zip(PEER_READS, faults, strict=True))


def find_virtual_ips(resources: Resources) -> dict[str, str]:
    """Return the name of the filter chain for each address that the outbound listener routes."""
    [listener] = [each for name, each in resources.listeners.items() if name.startswith("outbound_listener")]
    cases = listener["filter_chain_matcher"]["matcher_tree"]["exact_match_map"]["map"]
    return {address: case["action"]["typed_config"]["value"] for address, case in cases.items()}


def select_inbound(resources: Resources) -> list[object]:
    return [each for table in (resources.listeners, resources.routes) for name, each in table.items() if "public" in name]


@pytest.mark.parametrize("kind", PROXIES)
def test_failed_peer_reads_affect_only_the_routes_to_that_peer(kind: str) -> None:
    healthy, _ = collect(kind, {})
    assert healthy is not None
    assert all(host in json.dumps(healthy.endpoints) for host in HOSTS.values())
    assert ("attacker" in json.dumps(select_inbound(healthy))) == (PROXIES[kind].kind == SIDECAR)
    for faults in generate_faults():
        resources, is_complete = collect(kind, faults)
        assert resources is not None, faults
        assert is_complete, f"obsolete listeners would stay open: {faults}"
        assert resources.listeners.keys() == healthy.listeners.keys(), faults
        assert select_inbound(resources) == select_inbound(healthy), faults
        needed = ["plain", "db", *(["good"] if faults["peers"] in ("", "fails later") else [])]
        assert all(HOSTS[name] in json.dumps(resources.endpoints) for name in needed), faults
        for name, endpoints in resources.endpoints.items():
            if endpoints["endpoints"][0]["lb_endpoints"]:
                assert (endpoints, resources.clusters[name]) == (healthy.endpoints[name], healthy.clusters[name]), faults
        if kind == "transparent":
            routed = find_virtual_ips(resources)
            assert routed.items() <= find_virtual_ips(healthy).items(), faults
            assert routed.keys() >= {"240.0.0.1", "240.0.0.2"}, faults


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize("kind", PROXIES)
def test_proxy_keeps_its_routes_to_a_peer_during_a_short_delay(kind: str, fault: str) -> None:
    _, is_complete = collect(kind, {"imports": fault}, seconds=4)
    assert not is_complete


@pytest.mark.parametrize("address", ["240.0.0.1", "240.0.0.4"])
def test_reassigned_virtual_ip_does_not_lead_to_the_peer_that_had_it(address: str) -> None:
    resources, _ = collect("transparent", {"addresses": "fails later"}, virtual_ips=VIRTUAL_IPS | {"bad": {"db": [address]}})
    assert resources is not None
    routed = find_virtual_ips(resources)
    assert routed["240.0.0.1"] == "service:plain"
    assert "peer:bad:db" not in routed.values()
    assert routed.get("240.0.0.4") == (None if address == "240.0.0.4" else "peer:good:db")
