"""Summaries of services and rows of nodes: equal to a computation from all rows after any commands, also after failed ones."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.model import commands as c
from discovery.model import records as m
from discovery.state.containers.chunks import join_result
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.state.commands import commands
from tests.unit.state.store_helpers import StoreHarness, check, serf, service, summarize


@pytest.fixture
def harness() -> StoreHarness:
    return StoreHarness()


def restored(store: StateStore) -> StateStore:
    copy = StateStore(SCHEMA)
    copy.restore(store.capture().chunks())
    return copy


@given(st.lists(commands, min_size=1, max_size=30))
def test_summaries_equal_a_computation_from_all_instances(log: list[c.Command]) -> None:
    store = StateStore(SCHEMA)
    for command in log:
        store.apply([command])
        assert join_result(store.catalog_reads.service_summaries()).value == summarize(
            join_result(store.catalog_reads.service_dump()).value
        )
    copy = restored(store)
    assert join_result(copy.catalog_reads.service_summaries()).value == join_result(store.catalog_reads.service_summaries()).value
    assert join_result(copy.catalog_reads.node_dump()).value == join_result(store.catalog_reads.node_dump()).value


def test_checks_of_a_node_count_for_each_of_its_instances(harness: StoreHarness) -> None:
    harness.register("n1", service=service("web"), checks=[serf(), check("alive", m.WARNING, service_id="web")])
    harness.register("n1", service=service("web", id="web-2"))
    (summary,) = join_result(harness.store.catalog_reads.service_summaries()).value
    assert (summary.instance_count, summary.nodes) == (2, ["n1", "n1"])
    assert (summary.checks_passing, summary.checks_warning, summary.checks_critical) == (2, 1, 0)
    harness.register("n1", checks=[serf(m.CRITICAL)])
    (summary,) = join_result(harness.store.catalog_reads.service_summaries()).value
    assert (summary.checks_passing, summary.checks_warning, summary.checks_critical) == (0, 1, 2)


def test_read_after_a_change_builds_only_the_changed_summary(harness: StoreHarness) -> None:
    for number in range(20):
        harness.register(f"n{number}", service=service(f"s{number}"))
    assert sum(1 for _ in harness.store.catalog.summaries.build_outdated()) == 20
    before = join_result(harness.store.catalog_reads.service_summaries()).value
    harness.register("n3", service=service("s3", tags=["new"]))
    assert sum(1 for _ in harness.store.catalog.summaries.build_outdated()) == 1
    after = join_result(harness.store.catalog_reads.service_summaries()).value
    assert [old is new for old, new in zip(before, after, strict=True)].count(False) == 1


def test_long_list_does_not_change_while_it_is_read(harness: StoreHarness) -> None:
    for number in range(5):
        harness.register(f"n{number}", service=service("web"))
    chunks = harness.store.catalog_reads.service_dump(None).value
    first = next(chunks)
    harness.deregister("n4")
    harness.register("n1", "10.0.0.9")
    harness.register("n7", service=service("web"))
    rows = [*first, *(row for chunk in chunks for row in chunk)]
    assert [(row.node.node, row.node.address) for row in rows] == [(f"n{number}", "10.0.0.1") for number in range(5)]
