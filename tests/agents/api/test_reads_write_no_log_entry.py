"""No HTTP route adds an entry to the log for a read, or for a token that may not write."""

from pathlib import Path
from typing import Final

from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until
from tests.unit.http.conftest import ROUTES

ACL: Final = '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" } } disable_coordinates = true'
UNKNOWN_ID: Final = "aaaaaaaa-2222-3333-4444-555555555555"
ENDLESS: Final = ("/v1/agent/monitor", "/v1/agent/metrics/stream", "/v1/events/stream")
BODIES: Final[dict[str, object]] = {
    "/v1/query": {"Session": UNKNOWN_ID, "Service": {"Service": "web"}},
    "/v1/txn": [{"KV": {"Verb": "get", "Key": "a"}}],
}
SIGNING: Final = "GET /v1/agent/connect/ca/leaf/"
"""It signs a certificate and needs `service:write`, so it is not a read."""


def count_entries(agent: Agent) -> int:
    return int(agent.http("GET", "/v1/agent/self?token=root")["Stats"]["raft"]["last_log_index"])


def find_writes(agent: Agent, token: str, methods: tuple[str, ...]) -> set[str]:
    found, entries = set(), count_entries(agent)
    for route in ROUTES:
        for method in methods:
            if method in route.methods and route.path not in ENDLESS:
                path = route.path + (UNKNOWN_ID if route.path.endswith("/") else "") + route.suffix
                agent.status_of(method, f"{path}?token={token}", None if method == "GET" else BODIES.get(route.path, {}))
                before, entries = entries, count_entries(agent)
                found |= {f"{method} {route.path}"} if entries != before else set()
    return found


def test_reads_and_refused_requests_add_no_entry(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", "-server", "-bootstrap", ACL) as agent:
        until(lambda: agent.http("GET", "/v1/connect/ca/roots")["Roots"], "the CA")
        until(lambda: agent.http("GET", "/v1/health/node/server?token=root"), "the node")
        reader = agent.http("PUT", "/v1/acl/token?token=root", {"Policies": [{"Name": "builtin/global-read-only"}]})["SecretID"]
        for token in ("", reader):
            assert find_writes(agent, token, ("GET", "PUT", "POST", "DELETE")) == set()
        assert find_writes(agent, "root", ("GET",)) <= {SIGNING}
