"""Tests of `sql`: results with a real agent, and requests with a fake one."""

import csv
import io
import json
from pathlib import Path

import pytest

from discovery.features.sql.query_tables import TABLES
from tests.cli.programs import FakeAgent, Result, run_in_process
from tests.cluster.agents import Agent

TEXT = 'ä,"b"\n\x1b[2J'


def sql(address: str, *arguments: str) -> Result:
    return run_in_process("sql", *arguments, address=address, variables={})


@pytest.fixture(scope="module", autouse=True)
def _data(agent: Agent) -> None:
    for node, status, service_id in (("a", "passing", "web"), ("b", "warning", "web"), ("c", "critical", "")):
        service = {"Service": "web", "Port": 80, "Tags": [node], "Meta": {"version": "2"}}
        check = {"Name": "probe", "Status": status, "ServiceID": service_id}
        agent.http("PUT", "/v1/catalog/register", {"Node": node, "Address": f"{node}.test", "Service": service, "Check": check})
    session = agent.http("PUT", "/v1/session/create", {"Node": "a", "TTL": "1h", "NodeChecks": ["probe"]})["ID"]
    assert agent.put(f"lock?acquire={session}", b"")
    assert agent.put(f"binary?flags={2**64 - 1}", b"\xff\x00")
    assert agent.put("text", TEXT.encode())


@pytest.mark.parametrize(
    ("statement", "rows"),
    [
        ("SELECT * FROM services WHERE name = 'web'", [["web", '["a","b","c"]', 3, 1, 1, 1]]),
        ("SELECT node, address FROM instances WHERE status = 'critical' AND port = '80';", [["c", "c.test"]]),
        ("SELECT node FROM instances, json_each(tags) WHERE value = 'b'", [["b"]]),
        ("select COUNT(*) from KV", [[3]]),
        ("SELECT key, value, node, ttl FROM kv JOIN sessions ON session = sessions.id", [["lock", "", "a", 3600]]),
        ("SELECT value, size, printf('%u', flags) FROM kv WHERE key = 'binary'", [["/wA=", 2, str(2**64 - 1)]]),
        ("SELECT count(*) FROM instances JOIN sessions USING (node)", [[1]]),
        ("SELECT count(*) FROM kv NATURAL JOIN kv AS other", [[1]]),
        ("WITH bad AS (SELECT * FROM checks WHERE status = 'critical') SELECT node, service FROM bad", [["c", None]]),
        ("SELECT name, name, status, type FROM members", [["node1", "node1", "alive", "server"]]),
    ],
)
def test_query_returns_rows(address: str, statement: str, rows: list) -> None:
    result = sql(address, "-format=json", statement)
    assert result.code == 0, result.err
    assert [list(row.values()) for row in json.loads(result.out)] == rows


@pytest.mark.parametrize("table", TABLES)
def test_table_has_the_documented_columns(address: str, table: str) -> None:
    row = json.loads(sql(address, "-format=json", f"SELECT * FROM {table}").out)[0]
    columns = ", ".join(f"`{name}`" for name in row)
    assert f"| `{table}` | {columns} |" in (Path(__file__).parents[3] / "docs/sql.md").read_text()


def test_status_times_are_shown_only_on_request(agent: Agent, address: str) -> None:
    assert "StatusChangedAt" not in agent.http("GET", "/v1/health/state/critical")[0]
    [check] = agent.http("GET", "/v1/health/state/critical?status-times")
    for table in ("checks", "instances"):
        result = sql(address, "-format=json", f"SELECT status_since FROM {table} WHERE status = 'critical'")
        assert json.loads(result.out) == [{"status_since": check["StatusChangedAt"]}]


@pytest.mark.parametrize(
    ("statuses", "expected"), [(["passing", "passing"], "1"), (["warning", "critical", "critical"], "1"), ([], None)]
)
def test_instance_has_time_of_deciding_check(statuses: list[str], expected: str | None) -> None:
    checks = [{"Status": status, "StatusChangedAt": str(time)} for time, status in enumerate(statuses)]
    assert TABLES["instances"].columns["status_since"].get_value({"Checks": checks}) == expected


def test_table_escapes_and_csv_preserves_special_characters(address: str) -> None:
    arguments = ("-kv-prefix=te", "SELECT key, value FROM kv")
    assert sql(address, *arguments).out == 'key   value\ntext  ä,"b"\\n\\x1b[2J\n'
    assert list(csv.reader(io.StringIO(sql(address, "-format=csv", *arguments).out))) == [["key", "value"], ["text", TEXT]]


@pytest.mark.parametrize(
    ("statement", "requests"),
    [
        ("SELECT 'nodes'", []),
        ("SELECT key FROM kv", ["GET /v1/kv/?keys="]),
        ("SELECT size FROM kv", ["GET /v1/kv/?recurse="]),
        ("SELECT name FROM services", ["GET /v1/catalog/services"]),
    ],
)
def test_query_requests_only_what_it_names(fake_agent: FakeAgent, statement: str, requests: list[str]) -> None:
    fake_agent.set_response("GET /v1/catalog/services", {})
    assert sql(fake_agent.address, statement).code == 0
    assert fake_agent.request_lines == requests


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("DELETE FROM kv", "expected a SELECT"),
        ("INSERT INTO kv SELECT * FROM kv", "expected a SELECT"),
        ("UPDATE kv SET value = (SELECT 1)", "expected a SELECT"),
        ("ATTACH 'file' AS other", "expected a SELECT"),
        ("VACUUM INTO (SELECT 'file')", "expected a SELECT"),
        ("PRAGMA temp_store = FILE", "expected a SELECT"),
        ("SELECT 1; SELECT 2", "one statement"),
        ("SELECT nme FROM nodes", "no such column: nme\n\nThe tables are:\nnodes(name, "),
        ("/* a */ SELECT FROM", "syntax error"),
        ("WITH a AS (SELECT 1) DELETE FROM kv", "not authorized"),
    ],
)
def test_invalid_statement_fails_before_any_request(fake_agent: FakeAgent, statement: str, error: str) -> None:
    result = sql(fake_agent.address, statement)
    assert (result.code, result.out, fake_agent.requests) == (1, "", [])
    assert error in result.err


def test_failed_request_names_the_table(address: str) -> None:
    assert "Error reading the table nodes: " in sql(address, "-datacenter=unknown", "SELECT * FROM nodes").err
