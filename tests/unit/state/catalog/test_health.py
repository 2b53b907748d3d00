"""Reads of service instances with their health checks (reference: HTTP API 5.3 and 6)."""

from collections.abc import Callable
from typing import Any

import pytest

from discovery.model import records as m
from discovery.model.query_results import QueryResult
from discovery.model.rpc.requests import NodeServiceList
from discovery.state.containers.chunks import join_result
from tests.unit.state.store_helpers import StoreHarness, check, config_entry, serf, service, uuid


@pytest.fixture
def harness() -> StoreHarness:
    created = StoreHarness()
    created.register(
        "n2", "10.0.0.2", node_meta={"rack": "2"}, service=service("web", id="w2", tags=["V1", "blue"]), checks=[serf(m.CRITICAL)]
    )
    created.register(
        "N1",
        id=uuid(71),
        node_meta={"rack": "1"},
        service=service("Web", id="w1", tags=["v1"], address="10.9.0.1"),
        checks=[check("z", service_id="w1"), check("a", service_id="w1"), check("own"), serf()],
    )
    created.register("N1", skip_node_update=True, service=service("web", id="w0"))
    return created


def test_health_is_sorted_with_node_checks_first(harness: StoreHarness) -> None:
    found = harness.store.catalog_reads.check_service_nodes("WEB").value
    assert [(row.node.node, row.service.id) for row in found] == [("N1", "w0"), ("N1", "w1"), ("n2", "w2")]
    assert [[check.check_id for check in row.checks] for row in found] == [
        ["own", "serfHealth"],
        ["own", "serfHealth", "a", "z"],
        ["serfHealth"],
    ]


def test_catalog_and_health_list_instances_in_the_same_order(harness: StoreHarness) -> None:
    flat = [(row.node, row.service_id) for row in harness.store.catalog_reads.service_nodes("web").value]
    assert flat == harness.instances("web")


@pytest.mark.parametrize(
    ("tags", "ids"),
    [(["v1"], ["w1", "w2"]), (["V1", "BLUE"], ["w2"]), (["blue", "none"], []), ([""], []), ([], ["w0", "w1", "w2"])],
)
def test_tag_filter_ignores_case(harness: StoreHarness, tags: list[str], ids: list[str]) -> None:
    assert [row.service.id for row in harness.store.catalog_reads.check_service_nodes("web", tags=tags).value] == ids
    flat = harness.store.catalog_reads.service_nodes("web", tags=tags).value
    assert [row.service_id for row in flat] == ids


def test_node_meta_filter_applies_to_all_reads(harness: StoreHarness) -> None:
    filters = {"rack": "1"}
    assert [row.service.id for row in harness.store.catalog_reads.check_service_nodes("web", meta=filters).value] == ["w0", "w1"]
    assert [row.service_id for row in harness.store.catalog_reads.service_nodes("web", meta_filters=filters).value] == [
        "w0",
        "w1",
    ]
    assert [node.node for node in join_result(harness.store.catalog_reads.nodes(filters)).value] == ["N1"]
    assert [found.check_id for found in harness.store.catalog_reads.service_checks("web", filters).value] == ["a", "z"]
    assert harness.store.catalog_reads.service_checks("web", {"rack": "2"}).value == []
    assert [found.node for found in join_result(harness.store.catalog_reads.checks_in_state("any", {"rack": "2"})).value] == [
        "n2"
    ]


def test_address_filter_uses_the_node_address_as_fallback(harness: StoreHarness) -> None:
    assert [row.service_id for row in harness.store.catalog_reads.service_nodes("web", address="10.9.0.1").value] == ["w1"]
    assert [row.service_id for row in harness.store.catalog_reads.service_nodes("web", address="10.0.0.1").value] == ["w0"]
    assert [row.service_id for row in harness.store.catalog_reads.service_nodes("", address="10.0.0.2").value] == ["w2"]


def test_service_nodes_include_the_fields_of_the_node(harness: StoreHarness) -> None:
    row = harness.store.catalog_reads.service_nodes("web").value[1]
    assert row == m.ServiceNode(
        id=uuid(71),
        node="N1",
        address="10.0.0.1",
        datacenter="dc1",
        node_meta={"rack": "1"},
        service_id="w1",
        service_name="Web",
        service_tags=["v1"],
        service_address="10.9.0.1",
        service_weights=m.Weights(1, 1),
        service_port=80,
        create_index=2,
        modify_index=2,
    )


def test_connect_query_returns_proxies_and_native_instances(harness: StoreHarness) -> None:
    proxy = m.Proxy(destination_service_name="WEB")
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("p", kind="connect-proxy", proxy=proxy))
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("web", id="native", connect=m.Connect(native=True)))
    assert [row.service.id for row in harness.store.catalog_reads.check_service_nodes("web", connect=True).value] == [
        "native",
        "p",
    ]
    assert [row.service_id for row in harness.store.catalog_reads.service_nodes("Web", connect=True).value] == ["native", "p"]
    assert harness.store.catalog_reads.check_service_nodes("p", connect=True).value == []
    assert len(harness.store.catalog_reads.check_service_nodes("web", connect=True, tags=["of-no-proxy"]).value) == 2
    assert len(harness.store.catalog_reads.service_nodes("web", connect=True, tags=["of-no-proxy"]).value) == 2


@pytest.mark.parametrize("weights", [m.Weights(), m.Weights(-1, 1), m.Weights(1, -1), m.Weights(65536, 1)])
def test_invalid_weights_become_default_weights(harness: StoreHarness, weights: m.Weights) -> None:
    harness.register("n1", skip_node_update=True, service=service("w", weights=weights))
    assert harness.store.catalog_reads.service_nodes("w").value[0].service_weights == m.Weights(1, 1)
    index = harness.store.catalog_reads.service_nodes("w").index
    harness.register("n1", skip_node_update=True, service=service("w", weights=weights))
    assert harness.store.catalog_reads.service_nodes("w").index == index


def test_ingress_query_returns_gateways_of_a_service(harness: StoreHarness) -> None:
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("gw", kind="ingress-gateway"))
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("gw", id="plain"))
    read = harness.store.catalog_reads.check_service_nodes("web", ingress=True)
    watch = harness.watch(*read.topics)
    assert read.value == []
    harness.apply(
        config_entry("ingress-gateway", "gw", Listeners=[{"Port": 1, "Protocol": "tcp", "Services": [{"Name": "web"}]}])
    )
    assert watch.fired
    read = harness.store.catalog_reads.check_service_nodes("Web", ingress=True)
    assert [row.service.id for row in read.value] == ["gw"]
    watch = harness.watch(*read.topics)
    harness.register("n2", "10.0.0.2", skip_node_update=True, checks=[check("c", m.WARNING, service_id="gw")])
    assert watch.fired


def test_connect_query_returns_terminating_gateways_of_a_service(harness: StoreHarness) -> None:
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("gw", kind="terminating-gateway"))
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("gw", id="plain"))

    def gateways_for(name: str) -> list[str]:
        return [row.service.id for row in harness.store.catalog_reads.check_service_nodes(name, connect=True).value]

    watch = harness.watch(*harness.store.catalog_reads.check_service_nodes("web", connect=True).topics)
    assert gateways_for("web") == []
    harness.apply(config_entry("terminating-gateway", "gw", Services=[{"Name": "Web"}]))
    assert watch.fired
    assert [gateways_for(name) for name in ("web", "other")] == [["gw"], []]
    assert [row.service_id for row in harness.store.catalog_reads.service_nodes("web", connect=True).value] == ["gw"]


@pytest.mark.parametrize("kind", ["ingress-gateway", "terminating-gateway"])
def test_gateway_wildcard_matches_only_registered_services(harness: StoreHarness, kind: str) -> None:
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("gw", kind=kind))
    services = [{"Name": "*"}]
    ingress = kind == "ingress-gateway"
    if ingress:
        harness.apply(config_entry(kind, "gw", Listeners=[{"Port": 1, "Protocol": "tcp", "Services": services}]))
    else:
        harness.apply(config_entry(kind, "gw", Services=services))

    def read(name: str) -> QueryResult[list[m.CheckServiceNode]]:
        return harness.store.catalog_reads.check_service_nodes(name, ingress=ingress, connect=not ingress)

    def gateways_for(name: str) -> list[str]:
        return [row.service.id for row in read(name).value]

    assert [gateways_for(name) for name in ("web", "new", "gw")] == [[] if ingress else ["gw"], [], []]
    watch = harness.watch(*read("new").topics)
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("new"))
    assert watch.fired
    if ingress:
        assert gateways_for("new") == []
        watch = harness.watch(*read("new").topics)
        sidecar = service("sidecar", kind="connect-proxy", proxy=m.Proxy(destination_service_name="new"))
        harness.register("n2", "10.0.0.2", skip_node_update=True, service=sidecar)
        assert watch.fired
    assert gateways_for("new") == ["gw"]


def test_terminating_wildcard_needs_a_target_outside_the_mesh(harness: StoreHarness) -> None:
    harness.register("n2", "10.0.0.2", skip_node_update=True, service=service("gw", kind="terminating-gateway"))
    harness.apply(config_entry("terminating-gateway", "gw", Services=[{"Name": "*"}]))
    proxy = m.Proxy(destination_service_name="db", destination_service_id="db")

    def register(name: str, **fields: Any) -> None:
        harness.register("n2", "10.0.0.2", skip_node_update=True, service=service(name, **fields))

    steps: list[tuple[Callable[[], object], bool]] = [
        (
            lambda: harness.apply(config_entry("service-defaults", "db", Destination={"Addresses": ["a.example"], "Port": 1})),
            True,
        ),
        (lambda: harness.apply(config_entry("service-defaults", "db")), False),
        (lambda: register("db"), True),
        (lambda: register("db-proxy", kind="connect-proxy", port=1, proxy=proxy), False),
        (lambda: register("db", id="second", connect=m.Connect(native=True)), False),
        (lambda: register("db", id="second"), True),
    ]
    for step, is_endpoint in steps:
        watch = harness.watch(*harness.store.catalog_reads.instance_keys("DB", connect=True).topics)
        step()
        assert watch.fired
        assert (("n2", "gw") in harness.store.catalog_reads.instance_keys("DB", connect=True).value) == is_endpoint


def test_cached_health_is_never_outdated(harness: StoreHarness) -> None:
    """Check that every kind of change invalidates the cached health of a service."""
    steps = [
        lambda: harness.register("N1", skip_node_update=True, checks=[check("z", m.CRITICAL, service_id="w1")]),
        lambda: harness.register("N1", skip_node_update=True, checks=[check("own", m.WARNING)]),
        lambda: harness.register("N1", "10.7.7.7", id=uuid(71)),
        lambda: harness.register("N1", skip_node_update=True, service=service("web", id="w1", port=9)),
        lambda: harness.register("N1", skip_node_update=True, service=service("web", id="w4")),
        lambda: harness.deregister("N1", check="own"),
        lambda: harness.deregister("N1", service="w1"),
        lambda: harness.register("new", id=uuid(71), service=service("web", id="w1")),
        lambda: harness.deregister("n2"),
    ]
    for step in steps:
        before = harness.store.catalog_reads.check_service_nodes("web").value
        step()
        after = harness.store.catalog_reads.check_service_nodes("web").value
        assert after != before
        assert after == [
            row for row in join_result(harness.store.catalog_reads.service_dump()).value if row.service.service.lower() == "web"
        ]


def test_callers_cannot_modify_cached_health(harness: StoreHarness) -> None:
    harness.store.catalog_reads.check_service_nodes("web").value.clear()
    assert len(harness.store.catalog_reads.check_service_nodes("web").value) == 3


def test_node_reads_return_services_and_checks(harness: StoreHarness) -> None:
    found = harness.store.catalog_reads.node_service_list("n1").value
    assert [service.id for service in found.services or ()] == ["w0", "w1"]
    assert list((harness.store.catalog_reads.node_services("n1").value or NodeServiceList()).services or ()) == ["w0", "w1"]
    assert harness.store.catalog_reads.node_service_list("n9").value == NodeServiceList()
    harness.register("bare", "10.0.0.3")
    assert harness.store.catalog_reads.node_service_list("bare").value.services is None
    bare = harness.store.catalog_reads.node_services("bare").value
    assert bare is not None
    assert bare.services == {}
    assert [check.check_id for check in harness.store.catalog_reads.node_checks("N1").value] == ["a", "own", "serfHealth", "z"]


def test_checks_can_be_read_by_service_and_state(harness: StoreHarness) -> None:
    assert [found.check_id for found in harness.store.catalog_reads.service_checks("WEB").value] == ["a", "z"]
    states = {
        state: len(join_result(harness.store.catalog_reads.checks_in_state(state)).value)
        for state in ("any", "passing", "critical", "warning", "PASSING")
    }
    assert states == {"any": 5, "passing": 4, "critical": 1, "warning": 0, "PASSING": 4}
    order = [(found.node, found.check_id) for found in join_result(harness.store.catalog_reads.checks_in_state("any")).value]
    assert order == sorted(order, key=lambda key: (key[0].lower(), key[1].lower()))


def test_ui_reads_return_nodes_and_services(harness: StoreHarness) -> None:
    dump = join_result(harness.store.catalog_reads.node_dump()).value
    assert [(info.node, [service.id for service in info.services or ()]) for info in dump] == [
        ("N1", ["w0", "w1"]),
        ("n2", ["w2"]),
    ]
    assert harness.store.catalog_reads.node_info("n1").value == dump[:1]
    assert harness.store.catalog_reads.node_info("n9").value == []
    assert [row.service.id for row in join_result(harness.store.catalog_reads.service_dump()).value] == ["w0", "w1", "w2"]
    assert [row.service.id for row in join_result(harness.store.catalog_reads.service_dump("")).value] == ["w0", "w1", "w2"]
    assert join_result(harness.store.catalog_reads.service_dump("connect-proxy")).value == []


def test_health_of_unknown_services_is_not_cached(harness: StoreHarness) -> None:
    for number in range(100):
        harness.store.catalog_reads.check_service_nodes(f"none-{number}")
    assert len(harness.store._database.catalog.health_cache) == 0


@pytest.mark.parametrize("status", ["passing", "critical", "odd"])
def test_state_of_checks_is_read_in_any_letter_case(status: str) -> None:
    harness = StoreHarness()
    harness.register("n1", checks=[check("a", status=status)])
    watch = harness.watch(*harness.store.catalog_reads.checks_in_state(status.title()).topics)
    harness.register("n1", checks=[check("b", status=status.upper())])
    assert watch.fired
    found = join_result(harness.store.catalog_reads.checks_in_state(status.title())).value
    assert [each.check_id for each in found] == ["a", "b"]
