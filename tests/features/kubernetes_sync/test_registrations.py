"""The instances that Services and their endpoints ask for, and which Service gets a name."""

import random
from typing import Any

import msgspec
import pytest

from discovery.config.options import KubernetesSync
from discovery.config.sources.tree import ConfigError
from discovery.features.kubernetes_sync.objects import EndpointSlice, Key, Node, Service
from discovery.features.kubernetes_sync.registrations import Wanted, admit, build_wanted, find_owner
from discovery.model.records import NodeService, ServiceAddress, ServicePort, Weights
from discovery.server.leader.admission import judge_registration
from discovery.state.catalog.services import with_defaults
from discovery.state.store import StateStore
from tests.framework.features.kubernetes.manifests import Manifest, endpoint, endpoints, node, service
from tests.framework.schema import SCHEMA
from tests.unit.config.helpers import load_options

NODES = [node("node1", InternalIP="192.168.0.1", ExternalIP="203.0.113.1"), node("node2", InternalIP="192.168.0.2")]
ONE_POD = endpoints("web", ["10.1.0.1"])
TWO_PORTS = [{"name": "http", "port": 80, "nodePort": 30080}, {"name": "admin", "port": 90, "nodePort": 30090}]


def build(manifest: Manifest, *slices: Manifest, **settings: Any) -> Wanted:
    nodes = {each.key: each for each in msgspec.convert(NODES, list[Node])}
    parts = msgspec.convert(slices, list[EndpointSlice])
    return build_wanted(msgspec.convert(manifest, Service), parts, nodes, KubernetesSync(**settings))


def list_addresses(wanted: Wanted) -> list[str]:
    return sorted(f"{each.address}:{each.port}" for each in wanted.instances.values())


def test_instance_has_names_and_metadata_of_consul() -> None:
    annotations = {"service-tags": r"a, b\,c,,a", "service-meta-team": "red", "service-weight": "7"}
    wanted = build(service("web", annotations, labels={"app.kubernetes.io/name": "web"}), ONE_POD)
    assert not wanted.problems
    assert list(wanted.instances.values()) == [
        NodeService(
            id="web.shop.10.1.0.1-8080",
            service="web-shop",
            tags=["k8s", "a", "b,c"],
            address="10.1.0.1",
            port=8080,
            ports=[ServicePort("http", 8080, True)],
            weights=Weights(7, 1),
            meta={
                "external-source": "kubernetes",
                "external-k8s-ns": "shop",
                "external-k8s-service": "web",
                "external-k8s-ref-kind": "Pod",
                "external-k8s-ref-name": "pod-10.1.0.1",
                "external-k8s-node-name": "node1",
                "external-k8s-topology-zone": "zone-a",
                "port-http": "80",
                "team": "red",
                "label-app_kubernetes_io_name": "web",
            },
        )
    ]


@pytest.mark.parametrize(
    ("annotations", "settings", "name"),
    [
        ({"service-name": " api "}, {"service_prefix": "k-"}, "api"),
        ({}, {"service_prefix": "k-", "add_namespace_suffix": False}, "k-web"),
        ({"service-sync": "false"}, {}, ""),
        ({}, {"default": False}, ""),
        ({"service-sync": "true"}, {"default": False}, "web-shop"),
        ({"service-sync": "true"}, {"deny_namespaces": ("shop",)}, ""),
        ({"service-sync": "true"}, {"allow_namespaces": ("other",)}, ""),
    ],
)
def test_selection_and_name(annotations: dict[str, str], settings: dict[str, Any], name: str) -> None:
    wanted = build(service("web", annotations), ONE_POD, **settings)
    assert (wanted.name, len(wanted.instances), wanted.problems) == (name, bool(name), ())


@pytest.mark.parametrize(
    ("annotation", "value", "is_registered"),
    [
        ("service-sync", "no", False),
        ("service-name", "Consul", False),
        ("service-name", "a/b", False),
        ("service-name", "", False),
        ("service-port", "htpp", False),
        ("service-port", "70000", False),
        ("service-weight", "0", True),
        ("service-tags", "a" * 5000, True),
        ("service-meta-a.b", "1", True),
        ("service-meta-consul-version", "1", True),
        ("service-meta-long", "a" * 513, True),
        ("service-meta-external-k8s-ns", "other", True),
    ],
    ids=lambda value: str(value)[:30],
)
def test_bad_annotation_is_named(annotation: str, value: str, is_registered: bool) -> None:
    wanted = build(service("web", {annotation: value}), ONE_POD)
    (problem,) = wanted.problems
    assert f"consul.hashicorp.com/{annotation}" in problem
    assert wanted.instances == (build(service("web"), ONE_POD).instances if is_registered else {})


@pytest.mark.parametrize(
    ("manifest", "is_named"),
    [(service("w" * 58), False), (service("w" * 59), True), (service("w", {"service-name": "a.b"}), True)],
)
def test_name_that_dns_cannot_find_is_registered_with_a_warning(manifest: Manifest, is_named: bool) -> None:
    wanted = build(manifest, ONE_POD)
    assert (len(wanted.instances), "DNS" in "".join(wanted.problems)) == (1, is_named)


@pytest.mark.parametrize(("choice", "port"), [("", 8080), ("admin", 9090), ("9090", 9090), ("1234", 1234)])
def test_port_does_not_depend_on_the_order_in_the_slice(choice: str, port: int) -> None:
    part = endpoints("web", ["10.1.0.1"], ports={"admin": 9090, "http": 8080})
    assert list_addresses(build(service("web", {"service-port": choice}, ports=TWO_PORTS), part)) == [f"10.1.0.1:{port}"]


def test_only_ready_endpoints_count_and_each_once() -> None:
    others: list[str | Manifest] = [
        endpoint("10.1.0.2", ready=False),
        endpoint("10.1.0.3", ready=True, terminating=True),
        "10.1.0.1",
    ]
    assert list_addresses(build(service("web"), ONE_POD, endpoints("web", others, part="b"))) == ["10.1.0.1:8080"]


@pytest.mark.parametrize(("families", "address"), [(["IPv4", "IPv6"], "10.1.0.1"), (["IPv6", "IPv4"], "fd00::1")])
def test_pod_with_two_families_is_one_instance(families: list[str], address: str) -> None:
    parts = endpoints("web", [endpoint("fd00::1", "a")]), endpoints("web", [endpoint("10.1.0.1", "a")], part="b")
    (instance,) = build(service("web", ipFamilies=families), *parts).instances.values()
    assert instance.address == address
    assert instance.tagged_addresses == {
        "lan_ipv4": ServiceAddress("10.1.0.1", 8080),
        "lan_ipv6": ServiceAddress("fd00::1", 8080),
    }


PODS = ["10.1.0.1:8080", "10.1.0.2:8080", "10.1.0.3:8080"]


@pytest.mark.parametrize(
    ("spec", "settings", "expected"),
    [
        ({"clusterIP": "None"}, {}, PODS),
        ({"type": "NodePort"}, {}, ["192.168.0.2:30080", "203.0.113.1:30080"]),
        ({"type": "NodePort"}, {"node_port_address": "InternalOnly"}, ["192.168.0.1:30080", "192.168.0.2:30080"]),
        ({"type": "NodePort"}, {"node_port_address": "ExternalOnly"}, ["203.0.113.1:30080"]),
        ({"type": "NodePort"}, {"node_port_address": "Pod"}, PODS),
        ({"type": "LoadBalancer"}, {}, ["198.51.100.1:80", "lb.example.com:80"]),
        ({"type": "LoadBalancer"}, {"load_balancer_endpoints": True}, PODS),
        ({"externalIPs": ["198.51.100.9"]}, {}, ["198.51.100.9:80"]),
        ({"type": "ExternalName"}, {}, []),
    ],
)
def test_addresses_by_type(spec: dict[str, Any], settings: dict[str, Any], expected: list[str]) -> None:
    manifest = service("web", ports=TWO_PORTS, **spec)
    manifest["status"] = {"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}, {"hostname": "lb.example.com"}]}}
    part = endpoints("web", ["10.1.0.1", "10.1.0.2", endpoint("10.1.0.3", node="node2")])
    assert list_addresses(build(manifest, part, **settings)) == expected
    assert not build(manifest, endpoints("web", [endpoint("10.1.0.1", ready=False)]), **settings).instances


@pytest.mark.parametrize(
    ("families", "address"), [(["IPv4"], "192.168.0.1"), (["IPv6"], "2001:db8::1"), (["IPv6", "IPv4"], "2001:db8::1")]
)
def test_node_port_has_an_address_in_a_family_of_the_service(families: list[str], address: str) -> None:
    manifest = msgspec.convert(service("web", type="NodePort", ports=TWO_PORTS, ipFamilies=families), Service)
    pods = msgspec.convert(endpoints("web", ["fd00::1" if families[0] == "IPv6" else "10.1.0.1"]), EndpointSlice)
    host = msgspec.convert(node("node1", InternalIP="192.168.0.1", ExternalIP="2001:db8::1"), Node)
    assert list_addresses(build_wanted(manifest, [pods], {host.key: host}, KubernetesSync())) == [f"{address}:30080"]


def test_generated_services_yield_valid_instances_in_any_order_of_slices() -> None:
    rng, count = random.Random(1), 0
    texts = ["", "true", "http", "admin", "default", "80", "65536", "-1", "a,b\\", "consul-x", "ä", "٣", "'): ", "x" * 600]
    names = ["service-name", "service-port", "service-tags", "service-weight", "service-meta-", "service-meta-port-http"]
    for _ in range(300):
        annotations = {name: rng.choice(texts) for name in rng.sample(names, rng.randrange(3))}
        annotations |= {f"service-meta-k{number}": rng.choice(texts) for number in range(rng.choice([0, 2, 70]))}
        labels = {rng.choice(["a.b", "a/b", "c", "d" * 200]): "1" for _ in range(3)}
        ports = rng.choice([[], [{"port": 80}], TWO_PORTS])
        manifest = service("web", annotations, labels=labels, ports=ports, type=rng.choice(["ClusterIP", "NodePort"]))
        slices = [
            endpoints(
                "web",
                [endpoint(f"{network}{rng.randrange(1, 4)}", rng.choice("abc"), ready=rng.random() < 0.8) for _ in range(3)],
                part=str(number),
                ports={name: rng.choice([0, 1, 2]) for name in rng.sample(["", "http", "admin"], 2)},
            )
            for number, network in enumerate(rng.choices(["10.1.0.", "fd00::"], k=3))
        ]
        wanted = build(manifest, *slices)
        assert wanted == build(manifest, *reversed(slices))
        for instance in wanted.instances.values():
            assert judge_registration(StateStore(SCHEMA), "node", instance) == ""
            assert with_defaults(instance) == instance
            assert find_owner(instance) == Key("shop", "web")
            count += 1
    assert count > 200


OLD, NEW, SIBLING = Key("z", "old"), Key("a", "new"), Key("z", "sibling")
CLAIMS = {
    OLD: Wanted("web", rank=(True, "2020")),
    NEW: Wanted("WEB", rank=(True, "2021")),
    SIBLING: Wanted("web", rank=(True, "2022")),
}


@pytest.mark.parametrize(
    ("arguments", "refused", "noticed"),
    [
        ({}, {NEW}, set()),
        ({"registered": {NEW}}, {OLD, SIBLING}, set()),
        ({"holders": {"web": "a"}}, {OLD, SIBLING}, set()),
        ({"foreign": {"web"}}, {OLD, NEW, SIBLING}, set()),
        ({"foreign": {"web"}, "registered": {OLD}}, {NEW}, {OLD, SIBLING}),
        ({"foreign": None}, {OLD, NEW, SIBLING}, set()),
        ({"foreign": None, "registered": {OLD}}, {NEW}, set()),
        ({"foreign": {"web"}, "shared": ["w*"]}, set(), set()),
    ],
)
def test_name_belongs_to_one_namespace(arguments: dict[str, Any], refused: set[Key], noticed: set[Key]) -> None:
    defaults: dict[str, Any] = {"registered": set(), "holders": {}, "foreign": set(), "shared": []}
    admission = admit(CLAIMS, **defaults | arguments)
    assert (admission.refused, set(admission.problems)) == (refused, refused | noticed)


@pytest.mark.parametrize("key", ["node_name", "node_port_address", "service_prefix"])
def test_invalid_setting_stops_the_start(key: str) -> None:
    with pytest.raises(ConfigError, match=f"kubernetes_sync.{key} must"):
        load_options(f'kubernetes_sync {{ {key} = "a b" }}')
