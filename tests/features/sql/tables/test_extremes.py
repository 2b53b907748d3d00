"""One object with an extreme value in one field, for each field: no table and no list of all objects may fail because of it."""

import copy
import itertools
import json
import re
import subprocess
import sys
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.features.sql.tables import TABLES
from tests.framework.features.sql.agents import SqlAgent, run_sql_agent
from tests.framework.features.sql.comparison import CALLERS, HISTORY
from tests.framework.waiting import until

NUMBERS = (2**63 - 1, -(2**63) - 1, -(2**63), -1, 2**16, 2**31, 2**64 - 1, 2**64, 1e308, float("nan"))
TEXTS = ("a\0b", "", "\ud800", "\udcff", "\uffff\U0010ffff", "'\"\\{,\n", "NULL", "İ" * 200, "[::", "a..b", "%s{0}")
"""In a request, `\\udcff` becomes a byte that is not UTF-8."""
DURATIONS = ("2562047h", "-2562047h", "1ns", "9" * 400 + "s", "0." + "0" * 400 + "1s", 2**63 - 1, -(2**63))
TIMES = ("0000-01-01T00:00:00Z", "0001-01-01T00:00:00+23:59", "9999-12-31T23:59:60-23:59", "2026-02-30T00:00:00Z", "infinity")
DURATION, TIME = "30s", "2026-01-01T00:00:00Z"
UNIQUE = "unique"
"""Text that each request replaces by its own, so that all objects exist together."""

SERVICE = {
    "ID": UNIQUE,
    "Kind": "",
    "Address": "10.0.0.2",
    "Port": 1,
    "Tags": ["a"],
    "Meta": {"a": "a"},
    "Weights": {"Passing": 1, "Warning": 1},
    "TaggedAddresses": {"wan": {"Address": "10.0.0.3", "Port": 1}},
}
INDEXES = {"CreateIndex": 1, "ModifyIndex": 1}
CHECK = {"CheckID": UNIQUE, "Name": "a", "Status": "passing", "Notes": "a"}
REQUESTS: list[tuple[str, dict[str, Any]]] = [
    ("/v1/agent/service/register", {**SERVICE, "Name": "web", "Check": {**CHECK, "TTL": DURATION}}),
    (
        "/v1/catalog/register",
        {
            "Node": UNIQUE,
            "Address": "10.0.0.1",
            "NodeMeta": {"a": "a"},
            "TaggedAddresses": {"wan": "10.0.0.4"},
            "Service": {**SERVICE, **INDEXES, "ID": "a", "Service": "web"},
            "Check": {**CHECK, **INDEXES, "Type": "ttl", "Output": "a", "StatusChangedAt": TIME}
            | {"Definition": {"Interval": DURATION}},
        },
    ),
    ("/v1/session/create", {"Name": "a", "TTL": DURATION, "LockDelay": DURATION, "Behavior": "release"}),
    (
        "/v1/config",
        {
            "Kind": "service-intentions",
            "Name": UNIQUE,
            "Sources": [{"Name": "a", "Action": "allow", "Precedence": 1, "Description": "a", "LegacyCreateTime": TIME}],
        },
    ),
]
STATEMENTS = (
    "SELECT meta->>'a', meta::jsonb, tagged_addresses->>'wan' FROM nodes",
    "SELECT meta->>'a', meta::jsonb, 'a' = ANY(tags), now() - status_since FROM instances",
)
LISTS = (
    *("/v1/catalog/nodes", "/v1/catalog/services", "/v1/catalog/service/web", "/v1/health/service/web", "/v1/session/list"),
    *("/v1/agent/services", "/v1/agent/checks", "/v1/history/health?service=web&since=1h"),
    *(f"/v1/internal/ui/{name}" for name in ("nodes", "services", "service-health", "node-health", "locks", "dns-status/web")),
    *("/v1/internal/ui/topology?service=web", "/v1/internal/ui/kv-search?q=a"),
)


def vary(value: Any, count: int | None) -> Iterator[Any]:
    """Yield copies of a JSON value, each with one number or text replaced by one of the first `count` extremes of its type."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            for changed in vary(value[key], count):
                result = copy.copy(value)
                result[key] = changed
                yield result
        if value == {"a": "a"}:
            yield from ({text: "a"} for text in TEXTS[:count])
    else:
        yield from (NUMBERS if isinstance(value, int) else {DURATION: DURATIONS, TIME: TIMES}.get(value, TEXTS))[:count]


def write_extremes(agent: SqlAgent, count: int | None) -> None:
    """Send all variants of the requests. The agent may reject any of them, except the usual one."""
    for path, usual in REQUESTS:
        for number, body in enumerate([usual, *vary(usual, count)]):
            data = json.dumps(body).replace(UNIQUE, f"n{number}").replace("\\udcff", "\xff").encode("latin-1")
            status = agent.status_of("PUT", path, data)[0]
            assert number or status == 200
    for text in TEXTS[:count]:
        data = text.encode(errors="surrogatepass")
        for key in (urllib.parse.quote(data), data.hex()[:20]):
            agent.status_of("PUT", f"/v1/kv/app/{key}?flags={2**64 - 1}", data)
        agent.status_of("GET", f"/v1/health/service/web?tag={urllib.parse.quote(data)}")
    agent.http("PUT", "/v1/agent/service/register", {"Name": "last", "Port": 2**31})
    agent.http("GET", "/v1/health/service/last")


@pytest.mark.parametrize("count", [1, pytest.param(None, marks=pytest.mark.long)])
def test_accepted_value_fails_at_most_its_own_row(tmp_path: Path, count: int | None) -> None:
    with run_sql_agent(SqlAgent(tmp_path, "extremes", "-dev", HISTORY, CALLERS)) as agent:
        # From now on, the rows come from the event stream. The command `sql` loads them all at once.
        agent.query("SELECT * FROM instances")
        write_extremes(agent, count)
        last = "SELECT port FROM instances JOIN catalog_history USING (service) WHERE service = 'last'"
        assert until(lambda: agent.query(last), "the last service in the catalog and the history") == [(None,)]
        until(lambda: agent.query("SELECT 1 FROM callers WHERE service = 'last'"), "the last lookup")
        with agent.connect() as connection:
            for statement in (*(f"SELECT * FROM {table}" for table in TABLES), *STATEMENTS):
                for is_binary in (False, True):
                    connection.execute(statement.encode(), binary=is_binary).fetchall()
        assert agent.query("SELECT count(*) FROM checks") == [(len(agent.http("GET", "/v1/health/state/any")),)]
        assert agent.query("SELECT * FROM history_gaps") == []
        for path in LISTS:
            agent.http("GET", path)
        for group in agent.http("GET", "/v1/discovery/prometheus"):
            # Prometheus rejects the whole list for one invalid name.
            assert all(re.fullmatch(r"\w+", name, re.ASCII) for name in group["labels"])
        for kind, is_tcp in itertools.product(("A", "SRV", "ANY"), (False, True)):
            assert agent.dns("web.service.consul", kind, tcp=is_tcp).rr
        commands = (["status"], ["status", "web"], ["sql", "SELECT * FROM instances"])
        for name, *arguments in commands[:count]:
            command = [sys.executable, "-m", "discovery", name, f"-http-addr={agent.address}:8500", *arguments]
            result = subprocess.run(command, capture_output=True, check=False)
            assert b"web" in result.stdout, result.stderr
            assert b"Traceback" not in result.stderr
        assert "Traceback" not in agent.log()
