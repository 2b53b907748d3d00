"""What operators see of ranges: the commands, `doctor`, the metrics and SQL."""

import json
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from tests.framework.agents import Agent, run_agent
from tests.framework.command_line import FakeAgent
from tests.framework.features.ranges import RangeCluster, run_command, run_ranges
from tests.framework.features.sql.agents import SQL_PORT
from tests.framework.waiting import until


def read_gauges(agent: Agent) -> dict[str, float]:
    gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
    return {each["Name"].partition(".ranges.")[2]: each["Value"] for each in gauges if ".ranges." in each["Name"]}


def read_findings(agent: Agent) -> dict[str, str]:
    """Return the level of each finding of `doctor` that concerns ranges, by its text."""
    report = json.loads(run_command(agent, "doctor", "-format=json", must_succeed=False))
    return {each["Text"]: each["Level"] for each in report if "range" in each["Text"].lower()}


def check_sql(agent: Agent) -> None:
    until(lambda: socket.create_connection((agent.address, SQL_PORT)), "the SQL port").close()
    with psycopg.connect(host=agent.address, port=SQL_PORT, user="test", dbname="discovery", autocommit=True) as connection:
        rows = connection.execute("SELECT prefix, end_key, keys, size, cardinality(replicas), healthy FROM ranges").fetchall()
        assert rows == [("é ?/", None, 1, 1000, 3, True)]
        assert connection.execute("SELECT count(*) FROM kv WHERE key IN ('é ?/a', 'main')").fetchall() == [(2,)]
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="key groups"):
            connection.execute("UPDATE kv SET value = 'x'")


def test_operator_creates_inspects_drains_and_deletes_a_range(tmp_path: Path) -> None:
    cluster = RangeCluster(tmp_path, 4)
    agent = cluster.servers[0]
    agent.flags += (f"-sql-port={SQL_PORT}",)
    with run_ranges(cluster):
        until(cluster.list_ranges, "the servers to offer ranges")
        assert agent.put("main", b"1")
        run_command(agent, "kv", "put", "é ?/a", "x" * 995)
        assert run_command(agent, "range", "create", "-max-size=1MiB", "é ?/") == 'The keys under "é ?/" are in a range\n'
        until(lambda: cluster.wait_until_healthy("é ?/")["Keys"], "the report of the key")
        header, row = run_command(agent, "range", "list").splitlines()
        assert header.split() == ["ID", "Start", "End", "Keys", "Size", "Limit", "Writes/s", "Leader", "Replicas", "State"]
        assert row.split()[1:7] == ["é", "?/", "(end)", "1", "1000B", "1MiB"]
        check_sql(agent)

        run_command(agent, "range", "update", "-max-size=1kB", "é ?/")
        assert json.loads(run_command(agent, "range", "list", "-format=json"))["Prefixes"][0]["MaxSize"] == 1000
        assert read_findings(agent)['Ranged prefix "é ?/" uses 1000B of 1000B.'] == "error"
        expected = {"count": 1, "unhealthy": 0, "without_leader": 0, "failure_tolerance": 1, "max_size_usage": 1}
        until(lambda: read_gauges(cluster.leader()).items() >= expected.items(), "the gauges of the leader")
        with pytest.raises(AssertionError, match="does not need recovery"):
            run_command(agent, "range", "recover", "-id=1", "-yes")

        drained = cluster.find_range_leader("é ?/").name
        assert run_command(agent, "range", "drain", drained) == f"{drained} holds no replicas\n"
        assert drained not in [each["Server"] for each in cluster.wait_until_healthy("é ?/")["Replicas"]]
        run_command(agent, "range", "drain", "-cancel", drained)
        run_command(agent, "range", "delete", "é ?/")
        assert run_command(agent, "range", "list") == "No ranges: all keys are in the main group\n"
        assert run_command(agent, "kv", "get", "é ?/a") == "x" * 995 + "\n"


def test_errors_are_refused_with_advice(tmp_path: Path) -> None:
    problems = {
        "create": "Missing PREFIX argument",
        "create vault": "400 .* must end with a slash",
        "create vault/": "400 .* need 3 running servers",
        "create -replicas=0 vault/": "400 .* must be 3, 5 or 7",
        "create -max-size=8 vault/": 'Invalid -max-size "8"',
        "update vault/": "Nothing to update",
        "delete vault/": "404 .* is not a ranged prefix",
        "drain other": "404 .*Unknown server",
        "recover": "Missing -id",
        "recover -id=3": "there is no range 3",
    }
    with run_agent(tmp_path, "only", "-dev") as agent:
        until(lambda: agent.http("GET", "/v1/operator/range/list"), "the server to offer ranges")
        for arguments, error in problems.items():
            with pytest.raises(AssertionError, match=error):
                run_command(agent, "range", *arguments.split())
        assert read_findings(agent) == {}


@pytest.fixture
def fake_agent() -> Iterator[FakeAgent]:
    with closing(FakeAgent("127.0.0.1")) as agent:
        yield agent


def test_recovery_of_all_ranges_names_those_without_a_survivor(fake_agent: FakeAgent) -> None:
    ranges = [
        {"ID": 1, "Start": "a/", "Recovery": {"Survivor": "s1", "Lost": ["s2", "s3"]}},
        {"ID": 2, "Start": "b/", "Recovery": {"Survivor": "", "Lost": ["s2", "s3", "s4"]}},
        {"ID": 3, "Start": "c/", "Leader": "s1"},
        {"ID": 4, "Start": "d/", "Recovery": {"Survivor": "s5", "Lost": ["s3", "s4"]}},
    ]
    fake_agent.set_response("GET /v1/operator/range/list", {"Ranges": ranges})
    fake_agent.set_response("POST /v1/operator/range/recover/1,4", {"Server": "s1, s5"})
    assert "-yes is required" in fake_agent.run("range", "recover", "-all", "-format=json").err
    code, out, err = fake_agent.run("range", "recover", "-all", "-yes", "-detach", "-format=json")
    assert (code, json.loads(out)["Server"], [row["ID"] for row in json.loads(out)["Ranges"]]) == (1, "s1, s5", [1, 2, 4])
    assert "stay unavailable: 2. " in err
    assert "loses all changes" in err


@pytest.mark.long
def test_range_has_a_replica_for_each_voter_by_default(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path, 5)) as cluster:
        agent = cluster.leader()
        until(
            lambda: sum(each["Voter"] for each in agent.http("GET", "/v1/operator/raft/configuration")["Servers"]) == 5, "votes"
        )
        run_command(agent, "range", "create", "-detach", "vault/")
        run_command(agent, "range", "create", "-detach", "-replicas=3", "cache/")
        assert {each["Prefix"]: each["Replicas"] for each in cluster.list_ranges()["Prefixes"]} == {"vault/": 5, "cache/": 3}
