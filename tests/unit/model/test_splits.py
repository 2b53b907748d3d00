"""The draw and the weights of a split. docs/guides/canary-releases.md is the source."""

import math
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService, QueryService, QuerySplit, Weights
from discovery.model.rpc.requests import PreparedQueryExecuteResponse
from discovery.model.selection.prepared_queries import select_for_query
from discovery.model.selection.splits import apply_splits, draw_part, find_split_problem, is_in_splits, list_parts, weigh_parts
from tests.framework.plugins.tiers import split_examples

TAGS = ("blue", "green", "red")
SPLITS = st.lists(st.integers(0, 5), min_size=3, max_size=3).filter(any).map(lambda all: [*map(create_split, TAGS, all)])
STATES = st.lists(st.tuples(st.sampled_from([*TAGS, "other"]), st.sampled_from(["passing", "warning", "critical"])), max_size=8)


def create_split(tag: str, weight: int) -> QuerySplit:
    return QuerySplit([tag], weight)


def create(number: int, tags: str, status: str = "passing", weight: int = 1, **meta: str) -> CheckServiceNode:
    service = NodeService(id=f"i{number}", tags=tags.split(), meta=meta, weights=Weights(weight, weight))
    return CheckServiceNode(Node(node=f"n{number}"), service, [HealthCheck(status=status)])


def execute(instances: list[CheckServiceNode], splits: list[QuerySplit]) -> PreparedQueryExecuteResponse:
    selection = select_for_query(instances, QueryService())
    return apply_splits(PreparedQueryExecuteResponse(nodes=selection.instances, is_panic=selection.is_panic), splits)


def list_weights(instances: list[CheckServiceNode], **weights: int) -> list[int]:
    reply = weigh_parts(execute(instances, [*map(create_split, weights, weights.values())]))
    return [each.service.weights.passing for each in reply.nodes]


@split_examples(short=50, long=3000)
@given(states=STATES, splits=SPLITS, threshold=st.sampled_from(["0", "0.6"]))
def test_each_part_with_a_healthy_instance_gets_its_share(states: list, splits: list[QuerySplit], threshold: str) -> None:
    instances = [create(number, *state, panic_threshold=threshold) for number, state in enumerate(states)]
    healthy = [tag for tag, status in states if status != "critical"]
    is_panic = len(healthy) < float(threshold) * len(states)
    weights = {each.tags[0]: each.weight for each in splits if each.weight}
    expected = {tag: weight for tag, weight in weights.items() if tag in healthy}
    if is_panic and not expected:
        expected = {tag: weight for tag, weight in weights.items() if tag in dict(states)}
    reply = execute(instances, splits)
    total = sum(expected.values())
    drawn = Counter()
    for step in range(total):
        answer = draw_part(reply, (step + 0.5) / total)
        tag = answer.nodes[0].service.tags[0]
        drawn[tag] += 1
        part = [each for each in instances if each.service.tags == [tag]]
        assert answer.nodes == [each for each in part if is_panic or each.checks[0].status != "critical"]
        assert answer.is_panic == any(each.checks[0].status == "critical" for each in answer.nodes)
    assert drawn == expected
    assert bool(draw_part(reply, math.nextafter(1, 0)).nodes) == bool(expected)
    assert all(is_in_splits(each, splits) for each in reply.nodes)
    sums = Counter()
    for each in weigh_parts(reply).nodes:
        sums[each.service.tags[0]] += each.service.weights.passing
    assert {tag: each / sums.total() * total for tag, each in sums.items()} == pytest.approx(expected, rel=0.001)


def test_instances_divide_a_share_by_their_own_weights() -> None:
    instances = [create(1, "blue", weight=3), create(2, "blue"), create(3, "blue", weight=0), create(4, "green", weight=500)]
    assert list_weights(instances, blue=80, green=20) == [65280, 21760, 0, 21760]
    assert list_weights([create(1, "blue"), create(2, "green", weight=0)], blue=1, green=1) == [65280, 0]
    assert list_weights([create(1, "blue", weight=0), create(2, "green", weight=0)], blue=2, green=1) == [65280, 32640]
    assert list_weights([create(1, "blue green"), create(2, "green")], blue=1, green=2) == [32640, 65280]


@pytest.mark.parametrize("count", [1, 3, 40, 80, 300])
def test_rounding_of_haproxy_keeps_the_share(count: int) -> None:
    instances = [create(0, "green"), *(create(number + 1, "blue") for number in range(count))]
    weights = [(each + 255) // 256 for each in list_weights(instances, blue=90, green=10)]
    assert 0.09 < weights[0] / sum(weights) < 0.11


@pytest.mark.parametrize(
    "splits",
    [
        [create_split("a", 0)],
        [create_split("a", -1), create_split("b", 2)],
        [create_split("a", 65536)],
        [create_split("a", 1), create_split("A", 1)],
        [create_split("!", 1)],
        [QuerySplit(None, 1)],
        [create_split(f"t{number}", 1) for number in range(17)],
    ],
)
def test_invalid_splits_have_a_problem(splits: list[QuerySplit]) -> None:
    assert find_split_problem(splits)


# --- Instances that match several parts ---


@split_examples(short=50, long=2000)
@given(
    counts=st.tuples(st.integers(1, 5), st.integers(1, 5)),
    weight=st.integers(0, 10),
    rest=st.sampled_from(["blue", "!mistyped"]),
    order=st.sampled_from([1, -1]),
)
def test_canary_that_keeps_its_old_tag_gets_only_its_share(counts: tuple[int, int], weight: int, rest: str, order: int) -> None:
    canaries = [create(number, "blue canary") for number in range(counts[0])]
    others = [create(10 + number, "blue") for number in range(counts[1])]
    reply = execute(others + canaries, [create_split(rest, 10 - weight), create_split("canary", weight)][::order])
    answers = [draw_part(reply, (step + 0.5) / 10).nodes for step in range(10)]
    assert (answers.count(canaries), answers.count(others)) == (weight, 10 - weight)
    weighted = [each.service for each in weigh_parts(reply).nodes]
    share = sum(each.weights.passing for each in weighted if "canary" in each.tags)
    assert share / sum(each.weights.passing for each in weighted) == pytest.approx(weight / 10, abs=0.001)


@split_examples(short=50, long=2000)
@given(tags=st.lists(st.sets(st.sampled_from(TAGS)), max_size=6), weights=st.tuples(*[st.integers(0, 3)] * 3))
def test_each_selected_instance_is_in_one_part(tags: list[set[str]], weights: tuple[int, ...]) -> None:
    instances = [create(number, " ".join(each)) for number, each in enumerate(tags)]
    reply = execute(instances, [*map(create_split, TAGS, weights)])
    assigned = sorted(each.service.id for part in list_parts(reply) for each in part.instances)
    assert assigned == [each.service.id for each in reply.nodes]
    unused = {tag for tag, weight in zip(TAGS, weights, strict=True) if not weight}
    assert all(each in reply.nodes for each in instances if each.service.tags and unused.isdisjoint(each.service.tags))


@pytest.mark.parametrize("weights", [(0, 1), (1, 0)])
def test_weight_0_does_not_take_the_last_instances_of_an_equal_part(weights: tuple[int, int]) -> None:
    instances = [create(1, "blue green"), create(2, "blue green")]
    splits = [QuerySplit(["blue"], weights[0]), QuerySplit(["green"], weights[1])]
    assert draw_part(execute(instances, splits), 0.5).nodes == instances
