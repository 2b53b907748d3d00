"""With the feature callers, a DNS lookup and a health request cost at most a tenth more than their budget."""

from collections.abc import Iterator

import pytest

from .cluster import CountedCluster, run_cluster
from .figures import read_figures
from .operations import measure


@pytest.fixture(scope="module")
def cluster() -> Iterator[CountedCluster]:
    with run_cluster(hcl="callers { enabled = true }") as running:
        yield running


@pytest.mark.parametrize(
    "name",
    [
        "first_dns_lookup",
        "repeated_dns_lookup",
        "health_after_change",
        "health_after_change_at_leader",
        "repeated_health_at_leader",
        pytest.param("change_with_100_watchers", marks=pytest.mark.long),
        pytest.param("change_with_100_watchers_at_leader", marks=pytest.mark.long),
    ],
)
def test_counted_lookup_costs_at_most_a_tenth_more(cluster: CountedCluster, name: str) -> None:
    budget = read_figures()[name]
    limit = budget.calls * 11 // 10
    # The first lookups create their entries, so fewer repetitions are left in which no timer of the agents may be due.
    for _ in range(3):
        if (work := measure(cluster, name)).figures.calls <= limit:
            break
    assert work.calls["features/callers/counter.py:Counter.count"], "the lookup was not counted"
    assert work.figures.calls <= limit
    assert work.messages <= budget.messages
    assert work.syncs <= budget.syncs
