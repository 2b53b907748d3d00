"""The rule of `select_instances`. docs/guides/zones.md and docs/guides/health-checks.md are the sources."""

from collections.abc import Sequence
from itertools import cycle

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.model.definitions import ServiceSpec
from discovery.model.records import CheckServiceNode, HealthCheck, Locality, Node, NodeService, Weights
from discovery.model.selection.instances import Omission, Policy, ZoneDecision, find_locality, has_meta, select_instances
from discovery.validation.dns_names import find_service_dns_warnings
from tests.framework.plugins.tiers import split_examples
from tests.framework.samples.instances import INSTANCES, LOCALITIES

IN_A = Policy(locality=Locality("", "a"))


def create(place: str, status: str = "passing", *, weights: Weights | None = None, **meta: str) -> CheckServiceNode:
    """Return an instance that has opted in. `place` is `ZONE` or `REGION/ZONE`."""
    region, _, zone = place.rpartition("/")
    service = NodeService(meta={"prefer_zone": "true", **meta}, weights=weights)
    return CheckServiceNode(Node(node=place, locality=Locality(region, zone)), service, [HealthCheck(status=status)])


def select(instances: Sequence[CheckServiceNode], policy: Policy = IN_A) -> str:
    return " ".join(each.node.node for each in select_instances(instances, policy).instances)


@pytest.mark.parametrize(
    ("caller", "places", "expected"),
    [
        ("a", "a b b b", "a"),
        ("a", "a b b b b", "a b b b b"),
        ("a", "a b b c c c", "a"),
        ("a", "a b b b c c c", "a b b b c c c"),
        ("a", "a a b b b b b b", "a a"),
        ("a", "b c", "b c"),
        ("a", "A b", "A b"),
        ("", "a b", "a b"),
        ("a", "a b east/", "a b east/"),
        ("east/a", "east/a west/a east/b", "east/a"),
        ("east/a", "a west/a", "a"),
        ("a", "east/a west/a b", "east/a west/a"),
        ("east/a", "east/a b b b east/b", "east/a b b b east/b"),
    ],
)
def test_zone_needs_half_the_average(caller: str, places: str, expected: str) -> None:
    assert select(list(map(create, places.split())), Policy(locality=create(caller).node.locality)) == expected


@pytest.mark.parametrize(
    ("own", "node", "expected"),
    [
        (None, None, Locality("", "meta")),
        (None, Locality("east", ""), Locality("east", "meta")),
        (None, Locality("east", "node"), Locality("east", "node")),
        (Locality("", "own"), Locality("east", "node"), Locality("east", "own")),
        (Locality("west", "own"), Locality("east", "node"), Locality("west", "own")),
    ],
)
def test_service_overrides_node_and_node_overrides_metadata(
    own: Locality | None, node: Locality | None, expected: Locality
) -> None:
    assert find_locality(CheckServiceNode(Node(locality=node, meta={"zone": "meta"}), NodeService(locality=own), [])) == expected


def test_only_healthy_instances_decide() -> None:
    failed = [create("", "critical"), *[create("b", "critical", prefer_zone="")] * 4]
    assert select([create("a"), create("b"), *failed]) == "a"
    assert select([create("a", "critical"), create("b"), create("c")]) == "b c"
    assert select([create("a", "warning"), create("b")]) == "a"
    assert select([create("a", "warning"), create("b")], IN_A._replace(only_passing=True)) == "b"


@pytest.mark.parametrize("value", ["", "false", "yes"])
def test_all_healthy_instances_must_opt_in(value: str) -> None:
    assert select([create("a"), create("b", prefer_zone=value)]) == "a b"


def test_panic_returns_all_zones_without_the_instances_in_maintenance() -> None:
    instances = [create("a", panic_threshold="0.5"), create("b", "critical"), create("c", "critical"), create("d", "maintenance")]
    assert select(instances) == "a b c"
    assert select_instances(instances, IN_A).zone is ZoneDecision.PANIC


@pytest.mark.parametrize(
    ("thresholds", "statuses", "is_panic"),
    [
        ("0.5", "passing critical", False),
        ("0.51", "passing critical", True),
        ("0.5", "passing critical maintenance", False),
        ("0.5", "maintenance", False),
        ("1", "passing passing critical", True),
        ("0.1 0.9 0.2", "passing passing critical", True),
        ("1.5 nan many", "passing critical critical", False),
    ],
)
def test_panic_begins_below_the_highest_valid_threshold(thresholds: str, statuses: str, is_panic: bool) -> None:
    pairs = zip(statuses.split(), cycle(thresholds.split()))
    instances = [create("a", status, panic_threshold=threshold) for status, threshold in pairs]
    assert select_instances(instances, Policy()).is_panic == is_panic


def test_only_the_ignored_checks_may_fail() -> None:
    instances = [replace(create(name), checks=[HealthCheck(check_id=name, status="critical")]) for name in ("Disk", "port")]
    assert select(instances, Policy(ignored_checks=frozenset({"disk"}))) == "Disk"


def test_metadata_must_have_every_wanted_pair() -> None:
    metas = [{"a": "1", "b": "2", "c": "3"}, {"a": "1", "b": "3"}, {"a": "1"}, None]
    assert [has_meta(meta, {"a": "1", "b": "2"}) for meta in metas] == [True, False, False, False]
    assert has_meta(None, {})


def test_instances_without_weight_do_not_count() -> None:
    assert select([create("a", "warning", weights=Weights(1, 0)), create("b")]) == "a b"
    assert select([create("a", weights=Weights(1, 0)), create("b")]) == "a"
    assert select([create("a"), *[create("b", "warning", weights=Weights(1, 0))] * 4]) == "a"


@pytest.mark.parametrize(
    ("near", "far", "expected"), [([1], [100, 100], "a b b"), ([100], [1] * 4, "a"), ([1], [3], "a"), ([1], [4], "a b")]
)
def test_zone_is_measured_by_its_weights(near: list[int], far: list[int], expected: str) -> None:
    zones = {"a": near, "b": far}
    assert select([create(zone, weights=Weights(weight, 1)) for zone in zones for weight in zones[zone]]) == expected


@given(st.lists(st.sampled_from("abc"), max_size=9), st.integers(1, 65535))
def test_equal_weights_select_like_no_weights(zones: list[str], weight: int) -> None:
    assert select([create(zone, weights=Weights(weight, 1)) for zone in zones]) == select(list(map(create, zones)))


@pytest.mark.parametrize(
    ("key", "valid", "invalid"),
    [
        ("prefer_zone", ["true", "1", "false", "F", ""], ["yes", "on", " true"]),
        ("panic_threshold", ["0", "0.3", "1", ""], ["30", "30%", "-1", "nan", "0,3"]),
    ],
)
def test_metadata_value_without_effect_gets_a_warning(key: str, valid: list[str], invalid: list[str]) -> None:
    for text in (*valid, *invalid):
        for service in (NodeService(service="web", meta={key: text}), ServiceSpec(name="web", meta={key: text})):
            assert [key in each for each in find_service_dns_warnings(service)] == [True] * (text in invalid), text


def test_unusable_instances_do_not_count() -> None:
    instances = [create("a"), *[create("b") for _ in range(4)]]
    assert select(instances, IN_A._replace(find_usable=lambda healthy: healthy[:4])) == "a"
    assert select(instances[:2], IN_A._replace(find_usable=lambda healthy: healthy[1:])) == "a b"


@split_examples(short=100, long=3000)
@given(INSTANCES, LOCALITIES, st.booleans())
def test_preference_only_narrows_a_selection(
    instances: list[CheckServiceNode], caller: Locality | None, only_passing: bool
) -> None:
    def find_usable(healthy: list[CheckServiceNode]) -> list[CheckServiceNode]:
        return [each for each in healthy if not each.service.address]

    policy = Policy(only_passing, locality=caller, find_usable=find_usable)
    plain, preferred = select_instances(instances, Policy(only_passing)), select_instances(instances, policy)
    assert preferred.instances == [each for each in plain.instances if each in preferred.instances]
    assert bool(preferred.instances) == bool(plain.instances)
    assert bool(find_usable(preferred.instances)) == bool(find_usable(plain.instances))
    assert preferred.is_panic == plain.is_panic
    assert preferred.omitted[Omission.UNHEALTHY] == plain.omitted[Omission.UNHEALTHY]
    explained = [*preferred.instances, *(each for omitted in preferred.omitted.values() for each in omitted)]
    assert sorted(map(id, explained)) == sorted(map(id, instances))
    opted_out = [replace(each, service=replace(each.service, meta=None)) for each in instances]
    assert select_instances(opted_out, policy).instances == select_instances(opted_out, Policy(only_passing)).instances
