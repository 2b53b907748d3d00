"""Requests without a token to a server that has no leader yet, or that has just started, with `default_policy = "deny"`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent, background
from tests.framework.waiting import until
from tests.unit.http.conftest import ROUTES

MANAGEMENT = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
SETTINGS = f"""
acl {{
  enabled = true
  default_policy = "deny"
  tokens {{ initial_management = "{MANAGEMENT}" }}
}}
performance {{ rpc_hold_timeout = "10ms" }}
"""
OPEN = (
    "/v1/status/", "/v1/catalog/datacenters", "/v1/coordinate/datacenters", "/v1/connect/ca/roots",
    "/v1/agent/connect/ca/roots", "/v1/acl/replication", "/v1/openapi.json",
)  # fmt: skip
"""Paths that never check a token."""
EMPTY = (b"", b"null", b"[]", b"{}")
REQUESTS = [
    (method, route.path + (f"x{route.suffix}" if route.path.endswith("/") else ""))
    for route in ROUTES
    if not route.path.startswith(OPEN)
    for method in route.methods
    if method != "OPTIONS"
]


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    agent = Agent(tmp_path, "s1", "-server", f"-hcl={SETTINGS}")
    try:
        yield agent
    finally:
        agent.kill()


def request_everything(agent: Agent) -> list[str]:
    """Send each request without a token. Return those that were neither rejected nor answered by an empty list."""

    def send(request: tuple[str, str]) -> str:
        method, path = request
        status, _, body = agent.status_of(method, f"{path}?stale", b"{}" if method != "GET" else None)
        return "" if status >= 400 or body.strip() in EMPTY else f"{method} {path}: {status} {body!r}"

    with background(8) as threads:
        return [answer for answer in threads.map(send, REQUESTS) if answer]


def test_nothing_is_open_before_there_is_a_leader(agent: Agent) -> None:
    agent.flags += ("-bootstrap-expect=3",)
    agent.start()
    until(lambda: agent.status_of("GET", "/v1/status/leader")[0] == 200, "the HTTP port")
    service = {"Name": "web"}
    assert agent.status_of("PUT", "/v1/agent/service/register", service)[0] == 403
    assert request_everything(agent) == []
    assert agent.http("GET", "/v1/status/leader") == ""
    assert [file for file in (agent.data_dir / "services").rglob("*") if file.is_file()] == []


@pytest.mark.processes("crashes")
def test_stored_data_is_closed_from_the_first_response_after_a_start(agent: Agent) -> None:
    agent.flags += ("-bootstrap",)
    agent.start().ready()
    path = "/v1/kv/secret?raw&stale"
    assert agent.http("PUT", f"/v1/kv/secret?token={MANAGEMENT}", b"x")
    agent.kill()
    agent.start()
    found: set[int] = set()

    def is_readable() -> bool:
        found.add(agent.status_of("GET", path)[0])
        found.add(agent.status_of("PUT", "/v1/kv/secret", b"y")[0])
        return agent.status_of("GET", f"{path}&token={MANAGEMENT}")[2] == b"x"

    until(is_readable, "the stored value")
    assert found <= {403, 500}
    assert until(lambda: agent.http("GET", f"/v1/kv/secret?raw&token={MANAGEMENT}"), "a read from the leader") == b"x"
