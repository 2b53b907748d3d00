"""The work of everyday operations stays within the figures of `figures.txt`."""

from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from discovery.client.delegate import ClientDelegate
from discovery.model.rpc.methods import STATUS_LEADER
from discovery.model.rpc.requests import DCSpecificRequest

from .cluster import CountedCluster, run_cluster
from .counting import Figures
from .figures import list_deviations, read_figures
from .operations import OPERATIONS, measure


@pytest.fixture(scope="module")
def cluster() -> Iterator[CountedCluster]:
    with run_cluster() as running:
        yield running


@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_stays_within_its_budget(cluster: CountedCluster, name: str) -> None:
    deviations = list_deviations(name, measure(cluster, name).figures)
    assert not deviations, (
        f"{'; '.join(deviations)}. Compare `scripts/dev/budget --only {name} --functions` before and after your change. "
        "If the difference is intended, run `scripts/dev/budget --write`, and give the reason in the commit message."
    )


def test_file_has_exactly_the_operations_that_are_counted() -> None:
    assert read_figures().keys() == OPERATIONS.keys(), "run `scripts/dev/budget --write`"


def test_extra_rpc_in_a_lookup_exceeds_the_budget(cluster: CountedCluster) -> None:
    look_up = ClientDelegate._call

    async def ask_for_leader_first(delegate: ClientDelegate, *arguments: Any, **keywords: Any) -> Any:
        await delegate.call_unmetered(STATUS_LEADER, DCSpecificRequest(datacenter="dc1", allow_stale=True))
        return await look_up(delegate, *arguments, **keywords)

    with mock.patch.object(ClientDelegate, "_call", ask_for_leader_first):
        deviations = "\n".join(list_deviations("first_dns_lookup", measure(cluster, "first_dns_lookup").figures))
    assert " calls " in deviations
    assert " messages " in deviations


def test_write_counts_one_sync_on_each_server(cluster: CountedCluster) -> None:
    assert measure(cluster, "key_write").syncs == len(cluster.fleet.servers)


@pytest.mark.parametrize("unit", Figures._fields)
@pytest.mark.parametrize(
    ("name", "percent"),
    [
        ("change_with_100_watchers", Figures(calls=2, messages=0, bytes=10, syncs=0)),
        ("idle_minute", Figures(calls=10, messages=10, bytes=10, syncs=0)),
    ],
)
def test_figure_may_grow_to_its_limit_and_no_further(name: str, percent: Figures, unit: str) -> None:
    budget = read_figures()[name]
    limit = getattr(budget, unit) * (100 + getattr(percent, unit)) // 100
    assert not list_deviations(name, budget._replace(**{unit: limit}))
    assert len(list_deviations(name, budget._replace(**{unit: limit + 1}))) == 1


@pytest.mark.parametrize("unit", Figures._fields)
def test_figure_may_fall_to_a_half_and_no_further(unit: str) -> None:
    budget = read_figures()["idle_minute"]
    limit = (getattr(budget, unit) + 1) // 2
    assert not list_deviations("idle_minute", budget._replace(**{unit: limit}))
    assert len(list_deviations("idle_minute", budget._replace(**{unit: limit - 1}))) == 1
