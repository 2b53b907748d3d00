"""The queries of `docs/advanced/sql-queries.md` and of the Grafana dashboard, on the data of an outage.

The key `config/web` changes 120 minutes before the test. Two minutes later, `web` fails on `app1`, and recovers after three
more. It fails again for ten minutes, one hour before the test. The node `db1` has been down for 30 minutes.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from unittest.mock import ANY

import pytest
import yaml

from discovery.features.sql.engine import Connection, Database
from discovery.features.sql.tables import TABLES
from tests.features.sql.examples import DASHBOARD, PAGE, PANELS, SERVICE_VARIABLE, ago, expand_panel, lasting, run
from tests.framework.paths import ROOT

CHECK_CHANGES = [
    (ago(20_000), "app2", "web", "web", "http", "passing", "critical"),
    (ago(19_000), "app2", "web", "web", "http", "critical", "passing"),
    (ago(170), "app2", "api", "api", "tcp", None, "passing"),
    (ago(118), "app1", "web", "web", "http", "passing", "critical"),
    (ago(115), "app1", "web", "web", "http", "critical", "passing"),
    (ago(65), "app1", "web", "web", "http", "passing", "critical"),
    (ago(55), "app1", "web", "web", "http", "critical", "passing"),
    (ago(30), "db1", None, None, "serfHealth", "passing", "critical"),
]
DATA: Mapping[str, tuple[str, Sequence[Sequence[object]]]] = {
    "nodes": ("name meta", [("app1", '{"zone": "a"}'), ("app2", '{"zone": "b"}'), ("db1", '{"zone": "a"}')]),
    "services": ("name", [("web",), ("api",), ("db",)]),
    "instances": (
        "service id node status tags meta",
        [
            ("web", "web", "app1", "passing", ["production"], '{"version": "2"}'),
            ("web", "web", "app2", "passing", ["production"], '{"version": "1"}'),
            ("web", "web-b", "app2", "warning", ["production"], '{"version": "2"}'),
            ("web", "web-c", "app2", "passing", ["canary"], '{"version": "3"}'),
            ("api", "api", "app2", "passing", [], "{}"),
            ("db", "db", "db1", "critical", [], "{}"),
        ],
    ),
    "checks": (
        "node service service_id name status status_since output",
        [("app1", "web", "web", "HTTP", "passing", ago(55), "200"), ("db1", None, None, "Serf", "critical", ago(30), "failed")],
    ),
    "kv": (
        "key size session",
        [("config/web", 30_000, None), ("config/db", 720, None), ("service/web/leader", 4, "s1"), ("service/db/leader", 0, None)],
    ),
    "sessions": ("id node name", [("s1", "app1", "web leader"), ("s2", "app2", "idle")]),
    "check_history": (
        "time node service service_id check_id old_status status",
        CHECK_CHANGES,
    ),
    "catalog_history": ("time kind action node service service_id", [(ago(70), "service", "modified", "app1", "web", "web")]),
    "failure_history": (
        "start_time end_time node service service_id status",
        [
            (ago(20_000), ago(19_000), "app2", "web", "web", "critical"),
            (ago(118), ago(115), "app1", "web", "web", "critical"),
            (ago(65), ago(55), "app1", "web", "web", "critical"),
            (ago(30), None, "db1", "db", "db", "critical"),
        ],
    ),
    "kv_history": (
        "index time key action value",
        [
            (1, ago(500), "config/web", "created", "workers=4"),
            (2, ago(120), "config/web", "modified", "workers=40"),
            (3, ago(66), "config/db", "modified", "pool=1"),
        ],
    ),
    "object_history": ("time", []),
    "history_gaps": (
        "start_time end_time reason",
        [(ago(900), ago(890), "old"), (ago(190), ago(175), "restart"), *[(ago(20), ago(19), "overwritten")] * 100],
    ),
}

PAGE_RESULTS = {
    "Which checks are flapping?": [("app1", "web", "http", 2), ("db1", None, "serfHealth", 1)],
    "What changed before an outage?": [
        (lasting(5), "app1/web", "modified"),
        (lasting(1), "config/db", "modified"),
        (lasting(0), "app1/http", "critical"),
    ],
    "What was a key's previous value?": [
        (ago(120), "modified", "workers=4", "workers=40"),
        (ago(500), "created", None, "workers=4"),
    ],
    "How long did failures last?": [("db", 1, ANY), ("web", 2, lasting(10))],
    "What is failing right now?": [("db", "db1", "Serf", ago(30), "failed")],
    "Which services run in only one zone?": [("api", "b", 1)],
    "Is it safe to restart this node?": [("api",)],
    "How far along is a deployment?": [("1", 1, 1), ("2", 2, 1)],
    "Which nodes hold locks?": [("service/web/leader", "app1", "web leader")],
    "What is using space in the KV store?": [("config", 2, "30 kB"), ("service", 2, "4 bytes")],
}


@pytest.fixture(scope="module")
def connection() -> Iterator[Connection]:
    database = Database(256 * 1024 * 1024)
    connection = database.connect()
    for name, (names, rows) in DATA.items():
        columns = TABLES[name].columns
        records = [dict(zip(names.split(), row, strict=True)) for row in rows]
        for record in records:
            time = record.get("time") or record.get("start_time")
            record["sequence"] = int(time.timestamp()) if isinstance(time, datetime) else None
        connection.create_table(name, columns)
        connection.load(name, [[record.get(column.name) for column in columns] for record in records])
    yield connection
    database.close()


def run_panel(connection: Connection, title: str, services: str = SERVICE_VARIABLE["allValue"]) -> list[tuple]:
    return run(connection, expand_panel(title, services))


@pytest.mark.parametrize("question", PAGE)
def test_query_of_the_page_answers_its_question(connection: Connection, question: str) -> None:
    assert run(connection, PAGE[question]) == PAGE_RESULTS[question]


def test_every_query_and_panel_is_tested() -> None:
    assert PAGE.keys() == PAGE_RESULTS.keys()
    assert len(PANELS) == 6


@pytest.mark.parametrize(
    ("services", "counts"), [("'*'", [0, 0, 1, 1, 1, 1]), ("'web'", [0, 0, 1, 1, 1, 0]), ("'api','db'", [0, 0, 0, 0, 0, 1])]
)
def test_panel_counts_critical_instances_in_each_step(connection: Connection, services: str, counts: list[int]) -> None:
    assert run_panel(connection, "Critical instances", services) == [(ago(180 - 30 * i), n) for i, n in enumerate(counts)]


def test_panel_counts_changes_in_each_step(connection: Connection) -> None:
    counts = {120: 2, 90: 1, 60: 1, 30: 1}
    assert run_panel(connection, "Changes of checks") == [(ago(start).timestamp(), count) for start, count in counts.items()]


def test_panel_lists_checks_that_change_often(connection: Connection) -> None:
    assert run_panel(connection, "Checks that change often") == [("app1", "web", "http", 4, ago(55))]
    assert run_panel(connection, "Checks that change often", "'api'") == []


def test_panel_lists_gaps_that_reach_into_the_period(connection: Connection) -> None:
    """Those of a busy key must not displace the others."""
    expected = [(ago(190), ago(175), "restart", ANY), *[(ago(20), ago(19), "overwritten", ANY)] * 99]
    assert run_panel(connection, "Gaps in the history") == expected


def test_panel_lists_recent_changes(connection: Connection) -> None:
    subjects = [row[4] for row in run_panel(connection, "Recent changes")]
    assert subjects == ["serfHealth", "http", "http", "config/db", "web", "http", "http", "config/web", "tcp"]
    expected = (ago(170), "check", "app2", "api", "tcp", "new to passing", None, None)
    assert run_panel(connection, "Recent changes", "'api'") == [expected]


def test_variable_lists_services(connection: Connection) -> None:
    assert run(connection, SERVICE_VARIABLE["query"]) == [("api",), ("db",), ("web",)]


def test_data_source_has_the_type_of_the_panels() -> None:
    [source] = yaml.safe_load((ROOT / "monitoring/sql-datasource.yml").read_text())["datasources"]
    assert {panel["datasource"]["type"] for panel in DASHBOARD["panels"]} == {source["type"]}
