"""Config entries and the rules between them (reference: HTTP API 15). The errors are those of Consul 1.8.7."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.features.mesh.chains.checker import ChainChecker
from discovery.features.mesh.schema import ConfigEntryChange
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c

from .store_helpers import LeaderHarness, StoreHarness, config_entry


@pytest.fixture
def harness() -> StoreHarness:
    return LeaderHarness()


def list_names(harness: StoreHarness, kind: str = "") -> list[tuple[str, str]]:
    return [(entry["Kind"], entry["Name"]) for entry in harness.store.feature(MeshState).list_entries(kind).value]


def defaults(name: str, protocol: str) -> ConfigEntryChange:
    return config_entry("service-defaults", name, Protocol=protocol)


def default_protocol(protocol: str) -> ConfigEntryChange:
    return config_entry("proxy-defaults", "global", Config={"protocol": protocol})


def resolver(name: str, **fields: Any) -> ConfigEntryChange:
    return config_entry("service-resolver", name, **fields)


def router(name: str, *services: str, subset: str = "") -> ConfigEntryChange:
    routes = [{"Destination": {"Service": service, **({"ServiceSubset": subset} if subset else {})}} for service in services]
    return config_entry("service-router", name, Routes=routes)


def splitter(name: str, *splits: dict[str, Any]) -> ConfigEntryChange:
    return config_entry("service-splitter", name, Splits=list(splits))


def delete(kind: str, name: str) -> ConfigEntryChange:
    return config_entry(kind, name, op="delete")


def test_config_entry_can_be_created_updated_and_deleted(harness: StoreHarness) -> None:
    assert harness.apply(defaults("web", "http")) is True
    harness.set("k")
    assert harness.apply(defaults("web", "tcp")) is True
    assert harness.store.config_entries.get("service-defaults", "web").value == {
        "Kind": "service-defaults", "Name": "web", "Protocol": "tcp", "CreateIndex": 1, "ModifyIndex": 3,
    }  # fmt: skip
    assert harness.apply(delete("service-defaults", "web")) is True
    assert harness.apply(delete("service-defaults", "web")) is True
    assert harness.store.config_entries.get("service-defaults", "web").value is None


def test_config_entry_ignores_indexes_from_the_client(harness: StoreHarness) -> None:
    harness.apply(config_entry("mesh", "mesh", CreateIndex=77, ModifyIndex=88))
    found = harness.store.config_entries.get("mesh", "mesh").value or {}
    assert (found["CreateIndex"], found["ModifyIndex"]) == (1, 1)


def test_writing_an_identical_config_entry_keeps_its_index(harness: StoreHarness) -> None:
    harness.apply(defaults("web", "http"))
    assert harness.apply(defaults("web", "http")) is True
    assert (harness.store.config_entries.get("service-defaults", "web").value or {})["ModifyIndex"] == 1


@pytest.mark.parametrize(("cas", "succeeds"), [(0, False), (1, True), (9, False)])
def test_cas_updates_a_config_entry_only_at_its_index(harness: StoreHarness, cas: int, succeeds: bool) -> None:
    harness.apply(defaults("web", "http"))
    assert harness.apply(config_entry("service-defaults", "web", op="upsert-cas", cas=cas, Protocol="tcp")) is succeeds


@pytest.mark.parametrize(("name", "cas", "succeeds"), [("web", 1, True), ("WEB", 1, True), ("web", 0, False), ("db", 0, False)])
def test_cas_deletes_a_config_entry_only_at_its_index(harness: StoreHarness, name: str, cas: int, succeeds: bool) -> None:
    harness.apply(defaults("web", "http"))
    assert harness.apply(config_entry("service-defaults", name, op="delete-cas", cas=cas)) is succeeds
    assert list_names(harness) == ([] if succeeds else [("service-defaults", "web")])


@pytest.mark.parametrize(("cas", "succeeds"), [(0, True), (1, False)])
def test_cas_creates_a_config_entry_only_with_index_zero(harness: StoreHarness, cas: int, succeeds: bool) -> None:
    assert harness.apply(config_entry("service-defaults", "web", op="upsert-cas", cas=cas, Protocol="tcp")) is succeeds
    assert list_names(harness) == ([("service-defaults", "web")] if succeeds else [])


def test_config_entries_are_listed_by_kind_and_name(harness: StoreHarness) -> None:
    for entry in (defaults("b", "http"), resolver("x"), defaults("a", "http"), config_entry("mesh", "mesh")):
        harness.apply(entry)
    expected = [("mesh", "mesh"), ("service-defaults", "a"), ("service-defaults", "b"), ("service-resolver", "x")]
    assert list_names(harness) == expected
    assert list_names(harness, "service-defaults") == expected[1:3]
    assert list_names(harness, "none") == []


def test_unknown_config_entry_operation_is_refused(harness: StoreHarness) -> None:
    assert harness.expect_error(config_entry("mesh", "mesh", op="zap")) == "Invalid config entry operation 'zap'"


ADVANCED = 'discovery chain "{}" uses a protocol "{}" that does not permit advanced routing or splitting behavior'
INCONSISTENT = 'discovery chain "{}" uses inconsistent protocols; service "{}" has "{}" which is not "{}"'


@pytest.mark.parametrize(
    ("before", "command", "text"),
    [
        ([], router("a"), ADVANCED.format("a", "tcp")),
        ([], splitter("a", {"Weight": 100}), ADVANCED.format("a", "tcp")),
        ([default_protocol("http"), defaults("a", "")], router("a"), ADVANCED.format("a", "tcp")),
        ([default_protocol("http"), defaults("a", "tcp")], router("a", "b"), INCONSISTENT.format("a", "b", "http", "tcp")),
        ([default_protocol("http"), router("b", "c")], delete("proxy-defaults", "global"), ADVANCED.format("b", "tcp")),
        ([default_protocol("http"), router("b", "c")], default_protocol("tcp"), ADVANCED.format("b", "tcp")),
        ([default_protocol("http"), router("b", "c")], defaults("c", "tcp"), INCONSISTENT.format("b", "c", "tcp", "http")),
        ([defaults("b", "http"), router("b")], delete("service-defaults", "b"), ADVANCED.format("b", "tcp")),
        ([default_protocol("http")], router("b", "c", subset="q"), 'service "c" does not have a subset named "q"'),
        ([], splitter("b", {"Weight": 100, "ServiceSubset": "v9"}), 'service "b" does not have a subset named "v9"'),
        ([], resolver("a", DefaultSubset="v1"), 'service "a" does not have a subset named "v1"'),
        (
            [],
            resolver("q", Redirect={"Service": "r", "ServiceSubset": "zz"}),
            'service "r" does not have a subset named "zz"',
        ),
        (
            [],
            resolver("c", Subsets={"v1": {}}, DefaultSubset="v1", Failover={"v1": {"Service": "d", "ServiceSubset": "zz"}}),
            'service "d" does not have a subset named "zz"',
        ),
        (
            [resolver("a", Redirect={"Service": "b"})],
            resolver("b", Redirect={"Service": "a"}),
            "detected circular resolver redirect: [b.default.default.dc1 -> a.default.default.dc1 -> b.default.default.dc1]",
        ),
        (
            [default_protocol("http"), splitter("b", {"Weight": 50, "Service": "c"}, {"Weight": 50})],
            splitter("c", {"Weight": 50, "Service": "b"}, {"Weight": 50}),
            "detected circular reference: "
            "[splitter:c.default.default -> splitter:b.default.default -> splitter:c.default.default]",
        ),
        ([resolver("a", Redirect={"Service": "b"})], defaults("b", "http"), INCONSISTENT.format("a", "b", "http", "tcp")),
        (
            [default_protocol("http"), resolver("c", Failover={"*": {"Service": "d"}})],
            defaults("d", "tcp"),
            INCONSISTENT.format("c", "d", "tcp", "http"),
        ),
    ],
)
def test_contradictory_config_entries_are_refused(
    harness: StoreHarness, before: list[c.Command], command: c.Command, text: str
) -> None:
    for earlier_command in before:
        assert harness.apply(earlier_command) is True
    entries = harness.store.feature(MeshState).list_entries("")
    watch = harness.watch(*entries.topics)
    assert harness.expect_error(command) == text
    assert harness.store.feature(MeshState).list_entries("") == entries
    assert not watch.fired


@pytest.mark.parametrize(
    "commands",
    [
        [defaults("a", "http"), router("a")],
        [default_protocol("grpc"), router("a", "b", "c"), splitter("b", {"Weight": 50, "Service": "c"}, {"Weight": 50})],
        [resolver("q", Redirect={"Service": "q"})],
        [resolver("q", Redirect={"Datacenter": "dc9"})],
        [resolver("q", Redirect={"Service": "q", "ServiceSubset": "x"}, Subsets={"x": {}})],
        [resolver("q", DefaultSubset="x", Subsets={"x": {}}, Failover={"x": {"Datacenters": ["dc2", "dc3"]}})],
        [default_protocol("http"), defaults("d", "tcp"), resolver("e", Redirect={"Service": "f"}), router("g", "f")],
        [config_entry("proxy-defaults", "other", Config={"protocol": "tcp"})],
    ],
)
def test_consistent_config_entries_are_accepted(harness: StoreHarness, commands: list[c.Command]) -> None:
    assert [harness.apply(command) for command in commands] == [True] * len(commands)


def test_chain_with_too_many_splitters_is_refused(harness: StoreHarness) -> None:
    harness.apply(default_protocol("http"))
    # The leader's size limit would reject these entries earlier, but a backup may have them.
    harness.store.apply(
        [splitter(f"s{number}", {"Weight": 50, "Service": f"s{number + 1}"}, {"Weight": 50}) for number in range(101)]
    )
    ChainChecker(harness.store.config_entries.find, "dc1").measure("s1")
    with pytest.raises(InvalidRequest, match='discovery chain "s0" has more than 100 splitters'):
        ChainChecker(harness.store.config_entries.find, "dc1").measure("s0")


def test_chain_with_too_many_splits_is_refused(harness: StoreHarness) -> None:
    """Use forty layers of two splitters that each lead to both splitters of the next layer: 2**40 paths."""
    harness.apply(default_protocol("http"))
    for layer in range(40):
        splits = [{"Weight": 50, "Service": f"{side}{layer + 1}"} for side in "ab"]
        harness.store.apply([splitter(f"{side}{layer}", *splits) for side in "ab"])
    ChainChecker(harness.store.config_entries.find, "dc1").measure("a35")
    with pytest.raises(InvalidRequest, match="splits into more than 10000 parts"):
        ChainChecker(harness.store.config_entries.find, "dc1").measure("a0")


FIELDS = [
    "Service",
    "ServiceSubset",
    "Name",
    "Routes",
    "Splits",
    "Destination",
    "Match",
    "Weight",
    "Listeners",
    "Services",
    "Protocol",
]
FIELDS += [
    "Config",
    "protocol",
    "Redirect",
    "Failover",
    "Subsets",
    "DefaultSubset",
    "Datacenters",
    "ConnectTimeout",
    "MeshGateway",
    "*",
]
json_values = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(-5, 200), st.sampled_from(["", "a", "b", "http", "*", "10s"])),
    lambda inner: st.one_of(st.lists(inner, max_size=2), st.dictionaries(st.sampled_from(FIELDS), inner, max_size=4)),
    max_leaves=12,
)
KINDS = [
    "service-defaults",
    "proxy-defaults",
    "service-router",
    "service-splitter",
    "service-resolver",
    "ingress-gateway",
    "mesh",
    "x",
]


@given(
    st.lists(
        st.tuples(
            st.sampled_from(KINDS),
            st.sampled_from(["a", "b", "global"]),
            st.dictionaries(st.sampled_from(FIELDS), json_values, max_size=4),
        ),
        max_size=8,
    )
)
def test_malformed_config_entries_never_crash_the_store(entries: list[tuple[str, str, dict[str, Any]]]) -> None:
    harness = StoreHarness()
    for kind, name, fields in entries:
        before = harness.store.feature(MeshState).list_entries("")
        result = harness.apply(config_entry(kind, name, **fields))
        if result is not True:
            assert isinstance(result, RequestFailed)
            assert harness.store.feature(MeshState).list_entries("") == before
        harness.store.catalog_reads.check_service_nodes("a", ingress=True)


def test_only_new_ingress_gateways_must_match_service_protocols() -> None:
    harness = LeaderHarness()
    gateway: dict[str, Any] = {"Listeners": [{"Port": 1, "Protocol": "tcp", "Services": [{"Name": "web"}]}]}
    assert harness.apply(config_entry("ingress-gateway", "gw", **gateway)) is True
    assert harness.apply(config_entry("service-defaults", "web", Protocol="http")) is True
    text = 'service "web" has protocol "http", which does not match defined listener protocol "tcp"'
    assert harness.expect_error(config_entry("ingress-gateway", "other", **gateway)) == text
