"""The length of a check's output does not decide whether its status counts."""

from collections.abc import Iterator
from urllib.parse import quote

import pytest

from tests.framework.agents import Agent, run_agent

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" default = "root" } }'
LINES = {"log": "ERROR connection refused\n", "commas": "1,", "json": '[{"a":"\\"",', "unicode": "é😀 "}


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("agent"), "server", "-server", "-bootstrap", ACL) as agent:
        agent.http("PUT", "/v1/agent/check/register", {"Name": "c", "TTL": "1h"})
        yield agent


def report(agent: Agent, way: str, status: str, output: str) -> int:
    if way == "note":
        return agent.status_of(
            "PUT", f"/v1/agent/check/{'pass' if status == 'passing' else 'fail'}/c?note={quote(output)}&token=root"
        )[0]
    if way == "update":
        return agent.status_of("PUT", "/v1/agent/check/update/c", {"Output": output, "Status": status})[0]
    check = {"CheckID": "c", "Name": "c", "Status": status, "Output": output}
    body = {"Node": "external", "Address": "127.0.0.9", way: check if way == "Check" else [check]}
    return agent.status_of("PUT", "/v1/catalog/register", body)[0]


@pytest.mark.parametrize("way", ["update", "note", "Check", "Checks"])
@pytest.mark.parametrize("line", LINES.values(), ids=LINES)
def test_failure_with_a_long_output_counts(agent: Agent, way: str, line: str) -> None:
    output = line * (900_000 // len(quote(line) if way == "note" else line.encode()))
    assert (report(agent, way, "passing", ""), report(agent, way, "critical", output)) == (200, 200)
    checks = agent.http("GET", "/v1/health/node/external") if "Check" in way else [agent.http("GET", "/v1/agent/checks")["c"]]
    assert [check["Status"] for check in checks] == ["critical"]
    kept, _, _ = checks[0]["Output"].partition(" ... (captured 4096 of ")
    assert 1000 < len(kept) <= 4096
    assert output.startswith(kept)


def test_other_fields_keep_their_limit(agent: Agent) -> None:
    body = {"Node": "external", "Address": "127.0.0.9", "Check": {"Name": "c", "Notes": "a" * 600_000}}
    assert agent.status_of("PUT", "/v1/catalog/register", body)[0] == 413
    assert agent.status_of("PUT", f"/v1/agent/check/fail/{'c' * 70_000}?note=a")[0] == 414
