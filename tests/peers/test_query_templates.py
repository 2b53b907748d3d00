"""Prepared query templates that a real Consul refuses, compared with our responses."""

from pathlib import Path

from ..cluster.agents import Agent
from ..transport.peers import needs
from .test_consul import ConsulAgent, run_agent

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
            # Consul 1.16 has this prefix, and 1.8 does not.
            prefix = b"raft apply failed: "
            assert (status, text.removeprefix(prefix)) == (400, create(consul, *template)[1].removeprefix(prefix))
