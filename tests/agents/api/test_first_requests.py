"""Simultaneous requests for something that the agent builds or imports on first use."""

from pathlib import Path
from typing import Final

import pytest

from tests.framework.agents import background, run_agent

# Agents in virtual time share the modules of the test process, and have no threads.
pytestmark = pytest.mark.processes("real clock")

REQUESTS: Final = [
    ("GET", "catalog/nodes?filter=Node==a", None),
    ("PUT", "acl/policy", {"Rules": 'key "a" { policy = "read" }'}),
    ("PUT", "config", {"Kind": "service-resolver", "Subsets": {"a": {"Filter": 'Service.ID matches "a+"'}}}),
    ("GET", "discovery-chain/name-0", None),
    ("GET", "agent/metrics?format=prometheus", None),
    ("GET", "snapshot", None),
    ("GET", "peerings", None),
    ("GET", "openapi.json", None),
]


def test_simultaneous_first_requests_all_succeed(tmp_path: Path) -> None:
    settings = 'acl { enabled = true tokens { initial_management = "root" } } telemetry { prometheus_retention_time = "1m" }'
    with run_agent(tmp_path, "a", "-dev", f"-hcl={settings}") as agent, background(16) as pool:
        for method, path, body in REQUESTS:
            url = f"/v1/{path}{'&' if '?' in path else '?'}token=root"
            bodies = [body and {"Name": f"name-{number}", **body} for number in range(16)]
            replies = [pool.submit(agent.status_of, method, url, each, timeout=60) for each in bodies]
            assert [(status, text) for status, _, text in (each.result() for each in replies) if status != 200] == [], path
