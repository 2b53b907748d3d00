"""Prepared query templates that a real Consul rejects, compared with our responses."""

import re
from pathlib import Path

from tests.framework.agents import Agent
from tests.framework.consul import IS_OLD, ConsulAgent, run_agent
from tests.framework.installed_programs import needs

pytestmark = needs("consul")

ACCEPTED = [("", "web"), ("geo", "${name.full}}"), ("geo-db", "$${a")]
REFUSED = [("", "web"), ("geo", "web"), ("GEO", "web"), ("a", "${"), ("b", "${}"), ("c", "${ }"), ("d", "a${name.full")]


def create(agent: Agent, name: str, service: str) -> tuple[int, bytes]:
    query = {"Name": name, "Template": {"Type": "name_prefix_match"}, "Service": {"Service": service}}
    status, _, body = agent.status_of("POST", "/v1/query", query)
    return status, body


def test_conflicting_and_malformed_templates_are_refused_as_by_consul(tmp_path: Path) -> None:
    with run_agent(ConsulAgent(tmp_path, "real", "-dev")) as consul, run_agent(Agent(tmp_path, "ours", "-dev")) as ours:
        for template in ACCEPTED:
            assert create(ours, *template)[0] == create(consul, *template)[0] == 200
        for template in REFUSED:
            status, text = create(ours, *template)
            expected = create(consul, *template)[1]
            # Consul 1.16 has this prefix, and 1.8 does not. Its parser also words syntax errors differently.
            varying = rb"^raft apply failed: " + (b"" if IS_OLD else rb"|(?<=parse error).*")
            assert status == 400
            assert re.sub(varying, b"", text) == re.sub(varying, b"", expected)
