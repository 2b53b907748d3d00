"""The replicated state of peering: secrets, exports, and one catalog for each peer."""

import random
from itertools import pairwise
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.features.peering import schema as s
from discovery.features.peering.state import Exports, State
from discovery.model.records import CheckServiceNode, Connect, HealthCheck, Node, Proxy
from discovery.state.containers.chunks import join_result
from discovery.state.snapshot import InvalidSnapshot, Snapshot
from discovery.state.store import StateStore, verify_snapshot
from tests.agents.security.cost.counting import count_work
from tests.framework.plugins.tiers import split_cases
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import StoreHarness, check, config_entry, encode_snapshot, service

from .cases import DIALER, export, instance


@pytest.fixture
def harness() -> StoreHarness:
    """Return a store with the peerings `a` and `b`, whose IDs are their names."""
    harness = StoreHarness()
    assert [harness.apply(s.TokenCreation(name, name, None, f"token-{name}")) for name in "ab"] == ["a", "b"]
    return harness


def summarize(instances: list[CheckServiceNode]) -> list[tuple[Any, ...]]:
    return sorted((each.node.node, each.service.port, [check.status for check in each.checks]) for each in instances)


def read(store: StateStore, peer: str, name: str) -> list[tuple[Any, ...]]:
    return summarize(store.reads_of(peer).check_service_nodes(name).value)


def list_rows(store: StateStore) -> list[Any]:
    snapshot = store.capture()
    return [list(snapshot.rows(name)) for name, _ in SCHEMA.sections.values()]


@pytest.mark.parametrize("seed", split_cases(short=[0], long=range(1, 4)))
def test_each_catalog_has_the_latest_imports_of_its_peer(harness: StoreHarness, seed: int) -> None:
    """Also checks the size, the watches, and that a restored store continues in the same way."""
    rng, store, copy = random.Random(seed), harness.store, StateStore(SCHEMA)
    names = ("api", "db", "db-sidecar-proxy")
    expected: dict[tuple[str, str], list[tuple[Any, ...]]] = {(peer, name): [] for peer in "ab" for name in names}
    harness.register("n1", service=service("api", port=1), checks=[check("api:overall-check", service_id="api")])
    for _ in range(60):
        copy.restore(store.capture().chunks())
        peer, name, before = rng.choice("ab"), rng.choice(names), dict(expected)
        watches = {key: harness.watch(*store.reads_of(key[0]).check_service_nodes(key[1]).topics) for key in expected}
        imports, rows = store.feature(State).imports.rows[peer], list_rows(store)
        command: s.ListImport | s.ServiceImport
        if rng.random() < 0.15:
            command = s.ListImport(peer, rng.sample(["api", "DB"], rng.randint(0, 2)))
            expected |= {(peer, each): [] for each in names if each.split("-")[0] not in map(str.lower, command.names)}
            assert harness.apply(command) is None
        else:
            nodes = rng.sample(["n1", "n2"], rng.randint(0, 2))
            instances = [instance(name, node, rng.choice(["", "passing", "critical"])) for node in nodes]
            command, expected[peer, name] = s.ServiceImport(peer, name, instances), summarize(instances)
            assert harness.apply(command) is None
            assert (list_rows(store) == rows) == (expected == before)
        copy.apply([command])
        assert encode_snapshot(copy) == encode_snapshot(store)
        assert {key: read(store, *key) for key in expected} == expected
        assert {key for key in expected if watches[key].fired} == {key for key in expected if expected[key] != before[key]}
        nodes = [node.node for node in join_result(store.reads_of(peer).nodes()).value]
        assert nodes == sorted({row[0] for each in names for row in expected[peer, each]})
        assert imports.size_bytes // 2 == copy.estimate_memory()[f"peer:{peer}"]
    assert read(store, "", "api") == [("n1", 1, ["passing"])]


def test_failed_import_is_undone(harness: StoreHarness) -> None:
    harness.apply(s.ServiceImport("a", "api", [instance("api"), instance("api", "n2")]))
    rows, size = list_rows(harness.store), harness.store.usage().large_bytes
    invalid = replace(instance("api", "n3"), checks=[HealthCheck(check_id="c", service_id="other")])
    harness.expect_error(s.ServiceImport("a", "api", [instance("api", status="", address="10.0.0.9"), invalid]))
    assert list_rows(harness.store) == rows
    assert harness.store.usage().large_bytes == size
    assert read(harness.store, "a", "api") == [("n1", 80, ["passing"]), ("n2", 80, ["passing"])]


def test_import_ends_no_local_session_and_changes_no_local_index(harness: StoreHarness) -> None:
    harness.register("n1", service=service("api"), checks=[check("api:overall-check", service_id="api")])
    session = harness.create_session(node_checks=["api:overall-check"])
    index = harness.store.catalog_reads.check_service_nodes("api").index
    harness.store.apply([s.ServiceImport("a", "api", [instance("api", status="critical")]), s.PeeringEnd("a", is_deletion=True)])
    assert harness.session_ids() == [session]
    assert harness.store.catalog_reads.check_service_nodes("api").index == index


def test_new_address_of_a_node_reaches_its_other_services(harness: StoreHarness) -> None:
    harness.apply(s.ServiceImport("a", "api", [instance("api")]))
    before = harness.store.reads_of("a").check_service_nodes("api")
    harness.apply(s.ServiceImport("a", "db", [instance("db", address="10.0.0.9")]))
    after = harness.store.reads_of("a").check_service_nodes("api")
    assert after.index > before.index
    assert after.value[0].node.address == "10.0.0.9"


def test_renamed_node_keeps_the_services_that_have_not_arrived_yet(harness: StoreHarness) -> None:
    for name, node in (("api", "old"), ("db", "new")):
        sent = instance(name, node)
        harness.apply(s.ServiceImport("a", name, [replace(sent, node=replace(sent.node, id="same"))]))
    assert [read(harness.store, "a", name)[0][0] for name in ("api", "db")] == ["old", "new"]


def test_large_import_pauses_often_and_deletion_visits_no_instances(harness: StoreHarness) -> None:
    store = harness.store
    nodes = store.feature(State).imports.rows["a"].catalog.nodes.rows
    instances = [instance("api", f"n{number}") for number in range(200)]
    counts = [len(nodes), *(len(nodes) for _ in store.apply_in_steps([s.ServiceImport("a", "api", instances)], []))]
    assert max(counts) == 200
    assert max(abs(one - other) for one, other in pairwise(counts)) == 1
    watch = harness.watch(*store.reads_of("a").check_service_nodes("api").topics)
    list(store.apply_in_steps([s.PeeringEnd("a", is_deletion=True)], []))
    assert watch.fired
    assert read(store, "a", "api") == []
    assert len(nodes) == 200
    store.apply([])
    assert not nodes
    snapshot = store.capture()
    lasting = {row.topic for row in snapshot.rows("topics")} - {row.topic for row in snapshot.rows("topic_tombstones")}
    assert [topic for topic in lasting if topic[0] == "peer"] == []
    assert store.usage().large_bytes == 0


def test_nodes_that_share_an_id_cost_no_more_than_others(harness: StoreHarness) -> None:
    calls, reads = [], harness.store.reads_of("a")
    for node_id in ("{:08}-91c4-4f0b-8a77-5b2e9c1d4f38", "00000000-91c4-4f0b-8a77-5b2e9c1d4f38"):
        instances = [
            replace(instance("api"), node=Node(id=node_id.format(number), node=f"n{number:03}")) for number in range(600)
        ]
        harness.apply(s.ServiceImport("a", "api", instances))
        with count_work() as work:
            harness.apply(s.ServiceImport("a", "api", instances[7:8]))
        calls.append(work.calls)
        found = reads.catalog.nodes.find_by_id(node_id.format(7))
        assert (found and found.node) == "n007"
        harness.apply(s.ListImport("a", []))
        assert reads.catalog.nodes.find_by_id(node_id.format(7)) is None
    assert calls[1] < 1.2 * calls[0]


@pytest.mark.parametrize("is_deletion", [False, True])
def test_late_commands_of_an_ended_peering_do_nothing(harness: StoreHarness, is_deletion: bool) -> None:
    commands: list[Any] = [
        s.ServiceImport("a", "api", [instance("api")]),
        s.ListImport("a", ["api"]),
        s.TrustBundleImport("a", "a.consul", ["root"]),
        s.ContactChange("a", False, 1),
        s.SecretExchange("a", "token-a", "stream"),
        s.SecretPromotion("a", "stream"),
    ]
    harness.store.apply([*commands, s.PeeringEnd("a", is_deletion)])
    if is_deletion:
        harness.apply(s.TokenCreation("new", "a", None, "token-a"))
    state, rows = harness.store.feature(State), list_rows(harness.store)
    assert read(harness.store, "a", "api") == []
    assert state.list_imported("a") == []
    assert state.list_trust_bundles().value == []
    assert not any(harness.store.apply(commands))
    assert list_rows(harness.store) == rows


def test_each_secret_works_only_in_its_turn(harness: StoreHarness) -> None:
    steps: list[tuple[Any, object]] = [
        (s.SecretExchange("a", "token-b", "x"), False),
        (s.SecretPromotion("a", ""), False),
        (s.SecretPromotion("a", "token-a"), False),
        (s.SecretExchange("a", "token-a", "first"), True),
        (s.SecretExchange("a", "token-a", "x"), False),
        (s.SecretExchange("a", "", "x"), False),
        (s.SecretPromotion("a", "first"), True),
        (s.TokenCreation("other", "a", None, "replaced"), "a"),
        (s.TokenCreation("other", "a", None, "latest"), "a"),
        (s.SecretExchange("a", "replaced", "x"), False),
        (s.SecretExchange("a", "latest", "second"), True),
        (s.SecretPromotion("a", "first"), True),
        (s.SecretPromotion("a", "second"), True),
        (s.SecretPromotion("a", "first"), False),
    ]
    assert [harness.apply(command) for command, _ in steps] == [result for _, result in steps]


def test_name_has_one_role_and_a_failed_establishment_changes_nothing(harness: StoreHarness) -> None:
    assert "has generated a token" in harness.expect_error(s.Establishment(replace(DIALER, name="a")))
    harness.store.apply([s.Establishment(DIALER, "secret"), s.ContactChange(DIALER.id, True, 1)])
    assert "was established" in harness.expect_error(s.TokenCreation("x", DIALER.name, None, "x"))
    rows = list_rows(harness.store)
    harness.apply(s.Establishment(replace(DIALER, id="x", peer_id="other")))
    assert list_rows(harness.store) == rows


def test_peer_cannot_take_the_trust_domain_of_another(harness: StoreHarness) -> None:
    harness.apply(s.TrustBundleImport("a", "one.consul", ["a"]))
    assert "another peer" in harness.expect_error(s.TrustBundleImport("b", "ONE.consul", ["b"]))


def test_reads_of_a_peer_change_when_it_falls_silent_and_returns(harness: StoreHarness) -> None:
    found = []
    for is_connected, seconds in ((True, 1), (False, 2), (False, 0), (True, 3)):
        watch = harness.watch(*harness.store.reads_of("a").check_service_nodes("api").topics)
        harness.apply(s.ContactChange("a", is_connected, seconds * 10**9))
        found.append((watch.fired, harness.store.find_last_contact("a")))
    assert found == [(False, ""), (True, "1970-01-01T00:00:02Z"), (False, "1970-01-01T00:00:02Z"), (True, "")]


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        ([], Exports([], [])),
        (["api", "consul", "Consul", "missing"], Exports(["api", "missing"], [])),
        (["WEB", "chain", "legacy"], Exports(["WEB", "chain", "legacy"], ["WEB", "chain", "legacy"])),
        (["*"], Exports(["api", "legacy", "native", "web"], ["chain", "legacy", "native", "web"])),
    ],
)
def test_peer_gets_only_what_names_it(harness: StoreHarness, listed: list[str], expected: Exports) -> None:
    proxy = service("web-proxy", kind="connect-proxy", port=1, proxy=Proxy(destination_service_name="web"))
    others = (service("native", connect=Connect(native=True)), service("gateway", kind="mesh-gateway", port=1), proxy)
    for each in (*map(service, ("api", "web", "legacy", "consul")), *others):
        harness.register(service=each)
    commands = [
        config_entry("service-resolver", "chain"),
        config_entry("terminating-gateway", "out", Services=[{"Name": "legacy"}]),
        s.ServiceImport("b", "imported", [instance("imported")]),
        export("a", *listed),
    ]
    assert harness.store.apply(commands) == [True, True, None, True]
    state = harness.store.feature(State)
    assert [state.list_exports(peer).value for peer in "abc"] == [expected, Exports([], []), Exports([], [])]
    harness.apply(s.PeeringEnd("a"))
    assert state.list_exports("a").value == Exports([], [])


@pytest.mark.parametrize("missing", ["peerings", "peer_nodes"])
def test_snapshot_with_imports_that_are_missing_their_owner_is_refused(harness: StoreHarness, missing: str) -> None:
    harness.apply(s.ServiceImport("a", "api", [instance("api")]))
    whole = harness.store.capture()
    sections = {name: list(whole.rows(name)).copy for name in s.PEERING.sections if name != missing}
    with pytest.raises(InvalidSnapshot, match="is missing"):
        verify_snapshot(SCHEMA, Snapshot(SCHEMA, whole.index, sections).chunks())
