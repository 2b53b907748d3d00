"""An instance that matches several parts of a split counts for only one. docs/guides/canary-releases.md is the source."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.model.records import QuerySplit
from discovery.model.selection.splits import draw_part, list_parts, weigh_parts
from tests.framework.plugins.tiers import split_examples

from .test_splits import TAGS, create, create_split, execute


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
