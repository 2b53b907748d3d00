"""Each panel of the dashboard, and the guide's queries of the history, after an incident with replaced nodes and a restore.

The expected values follow from `play_incident`. The dashboard shows the last three hours, in steps of 30 minutes.
"""

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.model.authors import Author
from tests.unit.state.store_helpers import check, intention, serf, service

from .examples import PAGE, SERVICE_VARIABLE, ago, expand_panel, lasting
from .recorded_cluster import RecordedCluster, Tables, run_cluster

OLD_NODES = ("old1", "old2", "old3")


def play_incident(cluster: RecordedCluster) -> Iterator[int]:
    """Yield the minutes before now at which the next event happens."""
    yield 200
    for node in OLD_NODES:
        cluster.register(node, service=service("web"), check=serf())
    cluster.register("db1", service=service("db"), check=check("tcp", service_id="db"))
    cluster.set("config/web", b"before-backup")
    yield 160
    cluster.save()
    yield 140
    cluster.set("config/web", b"after-backup")
    for minutes, node in zip((130, 129, 128), OLD_NODES, strict=True):
        yield minutes
        cluster.register(node, check=serf("critical"))
    for minutes, node in zip((112, 111, 110), OLD_NODES, strict=True):
        yield minutes
        cluster.deregister(node)
    yield 107
    cluster.register("new1", service=service("web"), check=serf())
    yield 106
    cluster.register("new2", check=serf("critical"))
    yield 105
    cluster.register("new2", service=service("web"))
    yield 100
    cluster.register("new2", check=serf())
    yield 95
    cluster.register("new1", service=service("batch"))
    for minutes, status in ((80, "critical"), (75, "passing"), (70, "critical")):
        yield minutes
        cluster.register("db1", check=check("tcp", status, service_id="db"))
    yield 51
    yield 50
    cluster.restore()
    yield 25
    cluster.register("db1", check=check("_node_maintenance", "critical"))
    yield 22
    cluster.deregister("db1", check="_node_maintenance")
    yield 21
    cluster.apply(replace(intention(1, "web", "db"), author=Author("a1", "deploy", "n1")))
    yield 20
    cluster.register("old1", check=serf("critical"))
    yield 19
    cluster.register("old1", check=serf("warning"))
    yield 0


@pytest.fixture(scope="module")
def tables() -> Iterator[Tables]:
    with run_cluster() as cluster:
        for minutes in play_incident(cluster):
            if cluster.now:
                cluster.record()
            cluster.set_time(ago(minutes))
        yield Tables(cluster)


def show(tables: Tables, title: str, services: str = "'*'") -> list[tuple[Any, ...]]:
    return tables.query(expand_panel(title, services))


@pytest.mark.parametrize(
    ("services", "counts"),
    [("'*'", [0, 3, 4, 1, 1, 1]), ("'web'", [0, 3, 4, 0, 0, 1]), ("'db','batch'", [0, 0, 0, 1, 1, 0])],
)
def test_critical_instances_include_those_of_removed_nodes(tables: Tables, services: str, counts: list[int]) -> None:
    assert show(tables, "Critical instances", services) == [(ago(180 - 30 * step), n) for step, n in enumerate(counts)]


def test_failures_end_with_their_node_or_the_restore(tables: Tables) -> None:
    assert show(tables, "Failures of instances") == [
        (ago(19), None, "web", "old1", "web", "warning", None, False),
        (ago(20), ago(19), "web", "old1", "web", "critical", "warning", False),
        (ago(25), ago(22), "db", "db1", "db", "maintenance", "passing", False),
        (ago(70), ago(50), "db", "db1", "db", "critical", "passing", True),
        (ago(80), ago(75), "db", "db1", "db", "critical", "passing", False),
        (ago(105), ago(100), "web", "new2", "web", "critical", "passing", False),
        (ago(128), ago(110), "web", "old3", "web", "critical", "deregistered", False),
        (ago(129), ago(111), "web", "old2", "web", "critical", "deregistered", False),
        (ago(130), ago(112), "web", "old1", "web", "critical", "deregistered", False),
    ]
    assert len(show(tables, "Failures of instances", "'db'")) == 3


def test_changes_of_checks_include_that_by_the_restore(tables: Tables) -> None:
    counts = {150: 3, 120: 1, 90: 3, 60: 1, 30: 2}
    assert show(tables, "Changes of checks") == [(ago(start).timestamp(), count) for start, count in counts.items()]
    assert show(tables, "Checks that change often") == [
        ("db1", "db", "tcp", 4, ago(50)),
        ("old1", None, "serfHealth", 3, ago(19)),
    ]


def test_restore_is_the_only_gap(tables: Tables) -> None:
    assert show(tables, "Gaps in the history") == [(ago(51), ago(50), "snapshot", "checks, catalog, kv, objects")]


def test_recent_changes_are_in_the_order_of_the_incident(tables: Tables) -> None:
    rows = show(tables, "Recent changes")
    # The restore brings back three nodes with an instance and a check, removes two with a third instance, and changes two rows.
    by_minute = {19: 1, 20: 1, 21: 1, 22: 1, 25: 1, 50: 9 + 7 + 2, 70: 1, 75: 1, 80: 1, 95: 1, 100: 1, 105: 1, 106: 2, 107: 3}
    by_minute |= {110: 3, 111: 3, 112: 3, 128: 1, 129: 1, 130: 1, 140: 1}
    assert [row[0].replace(microsecond=0) for row in rows] == [ago(minutes) for minutes, n in by_minute.items() for _ in range(n)]
    assert rows[2][1:] == ("intention", None, None, "web => db", "created", None, "deploy")
    assert [row[5] for row in show(tables, "Recent changes", "'db'")] == ["critical to passing", "passing to critical"] * 2


def test_variable_lists_removed_service_without_checks(tables: Tables) -> None:
    assert tables.query(SERVICE_VARIABLE["query"]) == [("batch",), ("db",), ("web",)]


def test_guide_shows_the_restored_value_as_the_newest(tables: Tables) -> None:
    assert [row[1:] for row in tables.query(PAGE["What was a key's previous value?"])] == [
        ("found", "after-backup", "before-backup"),
        ("modified", "before-backup", "after-backup"),
        ("created", None, "before-backup"),
    ]


def test_guide_counts_failures_of_nodes_for_their_services(tables: Tables) -> None:
    assert tables.query(PAGE["How long did failures last?"]) == [("db", 2, lasting(20)), ("web", 5, lasting(18))]
    assert tables.query(PAGE["What changed before an outage?"]) == [
        (lasting(5), "db1/_node_maintenance", "critical"),
        (lasting(2), "db1/_node_maintenance", "deleted"),
        (lasting(1), "intention web => db", "created"),
        (lasting(0), "old1/serfHealth", "critical"),
    ]
