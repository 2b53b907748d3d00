"""Registration and deregistration of nodes, services and checks (reference: HTTP API 5)."""

from typing import Any

import pytest

from discovery.model import commands as c
from discovery.model import records as m
from discovery.state.containers.chunks import join_result
from tests.unit.state.store_helpers import LeaderHarness, StoreHarness, check, registration, serf, service, uuid

A, B = uuid(0xA), uuid(0xB)


@pytest.fixture
def harness() -> StoreHarness:
    return StoreHarness()


def node(harness: StoreHarness, name: str) -> m.Node:
    found = harness.store.catalog_reads.node_services(name).value
    assert found is not None
    assert found.node is not None
    return found.node


def instance(harness: StoreHarness, name: str, service_id: str) -> m.NodeService:
    found = harness.store.catalog_reads.node_services(name).value
    assert found is not None
    return (found.services or {})[service_id]


def find_check(harness: StoreHarness, name: str, check_id: str) -> m.HealthCheck:
    return next(found for found in harness.store.catalog_reads.node_checks(name).value if found.check_id == check_id)


def names(harness: StoreHarness) -> list[str]:
    return [found.node for found in join_result(harness.store.catalog_reads.nodes()).value]


# --- Nodes ------------------------------------------------------------------------------------------------------------


def test_registration_replaces_all_fields_of_a_node(harness: StoreHarness) -> None:
    harness.register(id=A, tagged_addresses={"lan": "1"}, node_meta={"rack": "1"})
    harness.register(address="10.0.0.2")
    assert node(harness, "n1") == m.Node(node="n1", address="10.0.0.2", datacenter="dc1", create_index=1, modify_index=2)


def test_node_name_ignores_case_and_shows_the_latest_spelling(harness: StoreHarness) -> None:
    harness.register("Web-1", service=service())
    harness.register("WEB-1")
    assert names(harness) == ["WEB-1"]
    assert harness.instances("web") == [("WEB-1", "web")]
    assert node(harness, "web-1").create_index == 1


def test_skip_node_update_only_creates_missing_nodes(harness: StoreHarness) -> None:
    harness.register(id=A, node_meta={"a": "1"})
    harness.register(address="other", skip_node_update=True, node_meta={"b": "2"})
    assert (node(harness, "n1").address, node(harness, "n1").meta, node(harness, "n1").id) == ("10.0.0.1", {"a": "1"}, A)
    harness.register("n2", "", skip_node_update=True)
    assert node(harness, "n2").address == ""


def test_registration_adds_and_removes_a_node_id(harness: StoreHarness) -> None:
    harness.register()
    harness.register(id=A)
    assert node(harness, "n1").id == A
    harness.register()
    assert node(harness, "n1").id == ""
    assert harness.store.catalog_reads.node_services(A).value is None


def test_node_rename_removes_its_services_and_checks(harness: StoreHarness) -> None:
    harness.register("old", id=A, service=service(), checks=[serf()])
    harness.register("new", id=A)
    assert names(harness) == ["new"]
    assert (node(harness, "new").create_index, node(harness, "new").modify_index) == (1, 2)
    assert harness.instances("web") == []
    assert harness.store.catalog_reads.node_checks("old").value == []


def test_node_rename_replaces_a_failed_node(harness: StoreHarness) -> None:
    harness.register("x", id=A)
    harness.register("y", id=B, checks=[serf(m.CRITICAL)], service=service())
    harness.register("y", id=A)
    assert names(harness) == ["y"]
    assert (node(harness, "y").id, node(harness, "y").create_index) == (A, 1)
    assert harness.instances("web") == [("y", "web")]
    assert harness.store.catalog_reads.node_services(B).value is None


@pytest.mark.parametrize("status", [m.PASSING, m.WARNING])
def test_node_rename_to_a_live_node_is_refused(harness: StoreHarness, status: str) -> None:
    harness.register("x", id=A)
    harness.register("y", id=B, address="10.0.0.2", checks=[serf(status)])
    text = harness.expect_error(registration("Y", "10.0.0.3", id=A))
    reserved = f"Node name Y is reserved by node {B} with name y (10.0.0.2)"
    assert text == f'failed inserting node: Error while renaming Node ID: "{A}" (10.0.0.3): {reserved}'
    assert names(harness) == ["x", "y"]


def test_node_rename_to_a_live_node_without_id_is_refused(harness: StoreHarness) -> None:
    harness.register("x", id=A)
    harness.register("y", checks=[serf()])
    assert "is reserved by node  with name y" in harness.expect_error(registration("y", id=A))


def test_new_id_for_a_live_node_is_refused(harness: StoreHarness) -> None:
    harness.register(id=A, address="10.8.0.3", checks=[serf()])
    reserved = f"Node name n1 is reserved by node {A} with name n1 (10.8.0.3)"
    assert harness.expect_error(registration(id=B)) == f'failed inserting node: Error while renaming Node ID: "{B}": {reserved}'


@pytest.mark.parametrize("checks", [[], [serf(m.CRITICAL)], [check("other")]])
def test_new_id_for_a_failed_node_is_accepted(harness: StoreHarness, checks: list[m.HealthCheck]) -> None:
    harness.register(id=A, checks=checks)
    harness.register(id=B)
    assert (node(harness, "n1").id, node(harness, "n1").create_index) == (B, 1)


def test_node_lookup_accepts_an_id_or_unique_prefix(harness: StoreHarness) -> None:
    harness.register("n1", id="AABB0000-0000-0000-0000-000000000001")
    harness.register("n2", id="aacc0000-0000-0000-0000-000000000001", address="10.0.0.2")
    for text, name in (("aabb0000-0000-0000-0000-000000000001", "n1"), ("AABB", "n1"), ("aac", "n2")):
        assert node(harness, text).node == name
    for text in ("aa", "a", "", "ff"):
        assert harness.store.catalog_reads.node_services(text).value is None


def test_node_lookup_prefers_a_name_to_an_id_prefix(harness: StoreHarness) -> None:
    harness.register("n1", id="aabb0000-0000-0000-0000-000000000001")
    harness.register("aa", "10.0.0.2")
    assert node(harness, "AA").node == "aa"


def test_watch_on_an_id_prefix_fires_for_a_matching_node(harness: StoreHarness) -> None:
    harness.register("n1", id="aabb0000-0000-0000-0000-000000000001")
    read = harness.store.catalog_reads.node_services("aab")
    watch = harness.watch(*read.topics)
    harness.register("n2", id="cc000000-0000-0000-0000-000000000001")
    assert not watch.fired
    harness.register("n3", id="aabc0000-0000-0000-0000-000000000001")
    assert watch.fired
    assert harness.store.catalog_reads.node_services("aab").value is None
    assert harness.store.catalog_reads.node_services("aab").index == harness.store.index


# --- Services ---------------------------------------------------------------------------------------------------------


def test_service_gets_default_id_and_weights(harness: StoreHarness) -> None:
    harness.register(service=m.NodeService(service="web"))
    assert instance(harness, "n1", "web") == m.NodeService(
        id="web", service="web", weights=m.Weights(1, 1), create_index=1, modify_index=1
    )


def test_registering_an_identical_service_keeps_its_index(harness: StoreHarness) -> None:
    harness.register(
        service=service(tags=["a"], meta={"b": "1"}, weights=m.Weights(1, 1)), checks=[check("c", m.WARNING, service_id="web")]
    )
    before = join_result(harness.store.catalog_reads.service_dump()).value
    harness.register(service=service(tags=["a"], meta={"b": "1"}))
    assert join_result(harness.store.catalog_reads.service_dump()).value == before


def test_service_id_ignores_case(harness: StoreHarness) -> None:
    harness.register(service=service("web", id="ID"))
    harness.register(service=service("db", id="id"))
    assert harness.instances("web") == []
    assert harness.instances("DB") == [("n1", "id")]
    assert instance(harness, "n1", "id").create_index == 1


def test_service_list_merges_tags_by_case_sensitive_name(harness: StoreHarness) -> None:
    harness.register(service=service("web", tags=["b", "a"]))
    harness.register("n2", "10.0.0.2", service=service("Web", tags=["c", ""]))
    harness.register("n3", "10.0.0.3", service=service("web", tags=["a"]), node_meta={"x": "1"})
    assert harness.store.catalog_reads.services().value == {"Web": ["", "c"], "web": ["a", "b"]}
    assert join_result(harness.store.catalog_reads.services_on_nodes({"x": "1"})).value == [{"web": ["a"]}]
    harness.deregister("n1", service="web")
    assert harness.store.catalog_reads.services().value == {"Web": ["", "c"], "web": ["a"]}
    harness.deregister("n3")
    assert harness.store.catalog_reads.services().value == {"Web": ["", "c"]}


@pytest.mark.parametrize(
    ("given", "text"),
    [
        (service("", id="x"), "Must provide service name (Service.Service) when service ID is provided"),
        (m.NodeService(), "failed inserting service: failed inserting service: object missing primary index"),
        (service(address="0.0.0.0"), "Invalid service address"),
        (service(address="::"), "Invalid service address"),
        (service(address="[::]"), "Invalid service address"),
        (
            service(id="x", meta={"consul-y": "v"}),
            "failed inserting service: Invalid Service Meta for node n1 and serviceID x: "
            "Couldn't load metadata pair ('consul-y', 'v'): Key prefix 'consul-' is reserved for internal use",
        ),
        (
            service(kind="connect-proxy", port=0),
            "2 errors occurred:\n\t* Proxy.DestinationServiceName must be non-empty for Connect proxy services\n"
            "\t* Port must be set for a Connect proxy\n\n",
        ),
        (
            service(kind="connect-proxy", proxy=m.Proxy(destination_service_name="x"), connect=m.Connect(native=True)),
            "1 error occurred:\n\t* A Proxy cannot also be Connect Native, only typical services\n\n",
        ),
    ],
)
def test_invalid_service_is_refused_without_changes(harness: StoreHarness, given: m.NodeService, text: str) -> None:
    assert LeaderHarness(harness.store).expect_error(registration(service=given, checks=[check()])) == text
    assert (names(harness), harness.store.catalog_reads.services().value) == ([], {})


@pytest.mark.parametrize(
    ("meta", "text"),
    [
        ({"": "v"}, "Couldn't load metadata pair ('', 'v'): Key cannot be blank"),
        ({"a b": "v"}, "Couldn't load metadata pair ('a b', 'v'): Key contains invalid characters"),
        ({"k" * 129: "v"}, f"Couldn't load metadata pair ('{'k' * 129}', 'v'): Key is too long (limit: 128 characters)"),
        ({"k": "v" * 513}, f"Couldn't load metadata pair ('k', '{'v' * 513}'): Value is too long (limit: 512 characters)"),
        ({str(number): "v" for number in range(65)}, "Node metadata cannot contain more than 64 key/value pairs"),
    ],
)
def test_invalid_service_meta_is_refused(harness: StoreHarness, meta: dict[str, str], text: str) -> None:
    refusal = LeaderHarness(harness.store).expect_error(registration(service=service(meta=meta)))
    assert refusal == f"failed inserting service: Invalid Service Meta for node n1 and serviceID web: {text}"


# --- Checks -----------------------------------------------------------------------------------------------------------


def test_check_copies_the_name_and_tags_of_its_service(harness: StoreHarness) -> None:
    harness.register(service=service("web", id="w", tags=["a"]), checks=[check("c", service_id="W", service_name="x")])
    found = find_check(harness, "n1", "c")
    assert (found.service_id, found.service_name, found.service_tags) == ("W", "web", ["a"])
    harness.register(service=service("web", id="w", tags=["b"]))
    assert find_check(harness, "n1", "c").service_tags == ["a"]


def test_check_is_critical_by_default(harness: StoreHarness) -> None:
    harness.register(checks=[m.HealthCheck(check_id="c")])
    assert (find_check(harness, "n1", "c").status, find_check(harness, "n1", "c").node) == (m.CRITICAL, "n1")


@pytest.mark.parametrize(
    ("definition", "kind"),
    [
        ({}, ""),
        ({"http": "x"}, ""),
        ({"http": "x", "tcp": "y", "interval": 1}, "http"),
        ({"tcp": "y", "interval": 1}, "tcp"),
        ({"grpc": "y", "http": "x", "interval": 1}, "grpc"),
        ({"ttl": 1}, "ttl"),
        ({"ttl": 1, "tcp": "x", "interval": 1}, "ttl"),
        ({"alias_service": "x"}, "alias"),
        ({"alias_node": "x"}, "alias"),
        ({"script_args": ["x"], "interval": 1}, "script"),
        ({"script_args": ["x"], "docker_container_id": "d", "interval": 1}, "docker"),
    ],
)
def test_check_type_is_derived_from_the_definition(harness: StoreHarness, definition: dict[str, Any], kind: str) -> None:
    harness.register(checks=[check("c", definition=m.CheckDefinition(**definition))])
    assert find_check(harness, "n1", "c").type == kind
    harness.register(checks=[check("c", type="mine", definition=m.CheckDefinition(**definition))])
    assert find_check(harness, "n1", "c").type == "mine"


def test_single_check_is_registered_after_the_list(harness: StoreHarness) -> None:
    harness.register(check=check("c", m.PASSING), checks=[check("c", m.WARNING)])
    assert harness.statuses("n1") == {"c": m.PASSING}


def test_check_status_may_be_any_text(harness: StoreHarness) -> None:
    harness.register(checks=[check("c", "odd")])
    assert [found.check_id for found in join_result(harness.store.catalog_reads.checks_in_state("odd")).value] == ["c"]


@pytest.mark.parametrize(
    ("given", "text"),
    [
        (check("c", node="n2"), 'check node "n2" does not match node "n1"'),
        (check("c", service_id="none"), 'failed inserting check: Missing service registration on node "n1"'),
        (check(""), 'failed inserting check: failed inserting check: object missing primary index on node "n1"'),
    ],
)
def test_invalid_check_is_refused_without_changes(harness: StoreHarness, given: m.HealthCheck, text: str) -> None:
    watch = harness.watch(("nodes",), ("services",), ("service", "web"))
    assert harness.expect_error(registration(service=service(), checks=[check("first"), given])) == text
    assert (
        names(harness),
        harness.store.catalog_reads.services().value,
        harness.store.catalog_reads.node_checks("n1").value,
    ) == ([], {}, [])
    assert not watch.fired


def test_failed_command_does_not_undo_earlier_commands(harness: StoreHarness) -> None:
    results = harness.store.apply(
        [registration("n1"), c.KV("set", "k", b"1"), registration("n2", checks=[check("")]), c.KV("set", "l", b"1")]
    )
    assert [type(result).__name__ for result in results] == ["NoneType", "bool", "RequestFailed", "bool"]
    assert names(harness) == ["n1"]
    assert harness.store.kv.keys("", "").value == ["k", "l"]


# --- Deregistration ---------------------------------------------------------------------------------------------------


def test_deregistering_a_service_removes_only_its_checks(harness: StoreHarness) -> None:
    harness.register(service=service(), checks=[check("c", service_id="web"), check("own")])
    harness.deregister("N1", service="WEB", check="own")
    assert harness.instances("web") == []
    assert harness.statuses("n1") == {"own": m.PASSING}


def test_deregistering_a_check_keeps_its_service(harness: StoreHarness) -> None:
    harness.register(service=service(), checks=[check("c", service_id="web"), check("own")])
    harness.deregister("n1", check="C")
    assert harness.statuses("n1") == {"own": m.PASSING}
    assert harness.instances("web") == [("n1", "web")]


def test_deregistering_a_node_removes_everything_on_it(harness: StoreHarness) -> None:
    harness.register(service=service(), checks=[check("c", service_id="web"), serf()])
    harness.create_session(1)
    harness.deregister("n1")
    assert (
        names(harness),
        harness.instances("web"),
        harness.store.catalog_reads.node_checks("n1").value,
        harness.session_ids(),
    ) == (
        [],
        [],
        [],
        [],
    )


def test_checks_keep_the_old_name_of_a_renamed_service(harness: StoreHarness) -> None:
    """Check that checks are still found by the service name at the time of their registration, as in Consul."""
    harness.register(service=service("web", id="w"), checks=[check("c", service_id="w")])
    harness.register(service=service("db", id="w"))
    assert [found.check_id for found in harness.store.catalog_reads.service_checks("web").value] == ["c"]
    assert harness.store.catalog_reads.service_checks("db").value == []
    watch = harness.watch(*harness.store.catalog_reads.service_checks("web").topics)
    harness.deregister("n1", check="c")
    assert watch.fired
    assert harness.store.catalog_reads.service_checks("web").value == []


# --- Repeated registration --------------------------------------------------------------------------------------------


def test_is_registered_returns_whether_a_registration_changes_nothing(harness: StoreHarness) -> None:
    request = registration(id=A, service=service(tags=["a"]), checks=[check("c", service_id="web")]).request
    assert not harness.store.is_registered(request)
    assert names(harness) == []
    harness.apply(c.Register(request))
    before = harness.store.index, join_result(harness.store.catalog_reads.service_dump())
    assert harness.store.is_registered(request)
    for other in (
        registration(id=A, service=service(tags=["b"])),
        registration(id=A, address="10.0.0.9"),
        registration(id=A, checks=[check("c", m.CRITICAL, service_id="web")]),
        registration(id=A, checks=[check("")]),
    ):
        assert not harness.store.is_registered(other.request)
    assert (harness.store.index, join_result(harness.store.catalog_reads.service_dump())) == before
