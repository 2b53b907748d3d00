"""Tests of `sql`: results with a real agent, and requests with a fake one."""

import csv
import io
import json
import signal
import subprocess
import sys
from datetime import datetime

import pytest

from discovery.features.sql import commands
from discovery.features.sql.tables import TABLES
from tests.framework.agents import Agent
from tests.framework.command_line import FakeAgent, Result, run_in_process
from tests.framework.paths import ROOT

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
        ("SELECT * FROM services WHERE name = 'web'", [["web", ["a", "b", "c"], 3, 1, 1, 1]]),
        ("SELECT node, address FROM instances WHERE status = 'critical' AND port = '80';", [["c", "c.test"]]),
        ("SELECT node FROM instances WHERE 'b' = ANY (tags)", [["b"]]),
        ("select COUNT(*) from KV", [[3]]),
        ("SELECT key, value, node, ttl FROM kv JOIN sessions ON session = sessions.id", [["lock", "", "a", 3600]]),
        ("SELECT value, data, size, flags FROM kv WHERE key = 'binary'", [[None, "/wA=", 2, 2**64 - 1]]),
        ("SELECT meta, meta->>'version' FROM instances WHERE node = 'a'", [[{"version": "2"}, "2"]]),
        ("SELECT count(*) FROM instances JOIN sessions USING (node)", [[1]]),
        ("SELECT count(*) FROM kv JOIN kv AS other USING (session)", [[1]]),
        ("WITH bad AS (SELECT * FROM checks WHERE status = 'critical') SELECT node, service FROM bad", [["c", None]]),
        ("SELECT name, name, status, type FROM members", [["node1", "node1", "alive", "server"]]),
    ],
)
def test_query_returns_rows(address: str, statement: str, rows: list) -> None:
    result = sql(address, "-format=json", statement)
    assert result.code == 0, result.err
    assert [list(row.values()) for row in json.loads(result.out)] == rows


@pytest.mark.parametrize("table", TABLES)
def test_table_has_the_documented_columns(table: str) -> None:
    columns = ", ".join(f"`{column.name}`" for column in TABLES[table].columns)
    assert f"| `{table}` | {columns} |" in (ROOT / "docs/advanced/sql.md").read_text()


def test_status_times_are_shown_only_on_request(agent: Agent, address: str) -> None:
    assert "StatusChangedAt" not in agent.http("GET", "/v1/health/state/critical")[0]
    [check] = agent.http("GET", "/v1/health/state/critical?status-times")
    for table in ("checks", "instances"):
        result = sql(address, "-format=json", f"SELECT status_since FROM {table} WHERE status = 'critical'")
        [row] = json.loads(result.out)
        assert datetime.fromisoformat(row["status_since"]) == datetime.fromisoformat(check["StatusChangedAt"])


def test_table_escapes_and_csv_preserves_special_characters(address: str) -> None:
    arguments = ("-kv-prefix=te", "SELECT key, value FROM kv")
    assert sql(address, *arguments).out == 'key   value\ntext  ä,"b"\\n\\x1b[2J\n'
    assert list(csv.reader(io.StringIO(sql(address, "-format=csv", *arguments).out))) == [["key", "value"], ["text", TEXT]]


def test_csv_shows_lists_and_maps_as_json(address: str) -> None:
    statement = "SELECT tags, meta, port > 1, '2026-01-02 03:04:05+01'::timestamptz, NULL FROM instances WHERE node = 'a'"
    _, row = csv.reader(io.StringIO(sql(address, "-format=csv", statement).out))
    assert row == ['["a"]', '{"version":"2"}', "true", "2026-01-02T02:04:05Z", ""]


@pytest.mark.parametrize(
    ("condition", "keys"),
    [("true", ["text"]), ("key LIKE 't%'", ["text"]), ("key LIKE 'tex%'", ["text"]), ("key LIKE 'l%'", []), ("key = 'lock'", [])],
)
def test_kv_prefix_hides_other_keys(address: str, condition: str, keys: list[str]) -> None:
    assert sql(address, "-kv-prefix=/te", f"SELECT key FROM kv WHERE {condition}").out.split() == ["key", *keys]


@pytest.mark.parametrize(
    ("arguments", "requests"),
    [
        (["SELECT 'nodes'"], []),
        (["SELECT table_name FROM information_schema.tables"], []),
        (["SELECT size FROM kv"], ["GET /v1/kv/?recurse="]),
        (["SELECT key FROM kv"], ["GET /v1/kv/?keys="]),
        (["-kv-prefix=a/", "SELECT size FROM kv"], ["GET /v1/kv/a/?recurse="]),
    ],
)
def test_query_requests_only_what_it_names(fake_agent: FakeAgent, arguments: list[str], requests: list[str]) -> None:
    assert sql(fake_agent.address, *arguments).code == 0
    assert fake_agent.request_lines == requests


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("DELETE FROM kv", "expected a SELECT"),
        ("DELETE FROM kv RETURNING key", "expected a SELECT"),
        ("INSERT INTO kv (key) SELECT key FROM kv", "expected a SELECT"),
        ("UPDATE kv SET value = (SELECT 'a')", "expected a SELECT"),
        ("WITH a AS (DELETE FROM kv RETURNING key) SELECT * FROM a", "not supported"),
        ("LISTEN checks", "expected a SELECT"),
        ("ATTACH 'file' AS other", "Error in the query"),
        ("SET default_transaction_read_only = off; DELETE FROM kv RETURNING key", "one statement"),
        ("/* a */ SELECT FROM", "syntax error"),
        ("SELECT '\udcff'", "not valid UTF-8"),
    ],
)
def test_invalid_statement_fails_before_any_request(fake_agent: FakeAgent, statement: str, error: str) -> None:
    result = sql(fake_agent.address, statement)
    assert (result.code, result.out, fake_agent.requests) == (1, "", [])
    assert error in result.err


def test_failed_request_names_its_subject(address: str) -> None:
    assert "could not read the catalog: No path" in sql(address, "-datacenter=unknown", "SELECT * FROM nodes").err


def test_missing_extra_gives_the_install_command(fake_agent: FakeAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "find_spec", lambda _: None)
    result = sql(fake_agent.address, "SELECT 1")
    assert result.code == 1
    assert "install 'duckdb" in result.err


def test_help_loads_no_library_of_the_extra() -> None:
    command = [sys.executable, "-X", "importtime", "-m", "discovery", "sql", "-help"]
    imports = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stderr
    assert "discovery.cli.flags" in imports
    assert "duckdb" not in imports
    assert "sqlglot" not in imports


def test_interrupt_ends_a_running_query(address: str) -> None:
    endless = "SELECT max(a % b) FROM generate_series(1, 1000000) AS x (a), generate_series(1, 1000000) AS y (b)"
    command = [sys.executable, "-m", "discovery", "sql", f"-http-addr={address}", endless]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            assert "Running the query" in process.stderr.readline()
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 128 + signal.SIGINT
        finally:
            process.kill()
