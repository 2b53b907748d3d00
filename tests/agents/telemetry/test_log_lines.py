"""Lines of the log that programs wait for, and lines that name what an operator must correct."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.waiting import until

AWAITED_LINES = {
    "==> Consul agent running!": 1,  # our own tests, and programs that were written for old releases of Consul
    "agent: Consul agent running!": 1,  # Testcontainers for Rust; without the prefix, Testcontainers for Go
    "agent: Synced node info": 1,  # the tests of Quarkus and of consul-client, dockertest-server, and many more
    "agent: Node info in sync": 2,  # test containers with `-dev`, which logs at the level DEBUG
    "agent.server: cluster leadership acquired": 1,
    "agent.server: New leader elected": 1,
    "agent.server: member joined, marking health alive": 1,
}
"""Texts that must stay, with the number of times that each must appear soon after a start."""


@pytest.mark.parametrize("definitions", ["", 'services { name = "web" }', 'checks { name = "disk" ttl = "1m" }'])
def test_start_logs_the_lines_that_programs_wait_for(tmp_path: Path, definitions: str) -> None:
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap", f'-hcl=log_level = "debug" {definitions}')
    with ExitStack() as stack:
        stack.callback(agent.start().kill)
        agent.ready()
        assert [line for line, count in AWAITED_LINES.items() if agent.log().count(line) < count] == []
        # After a restart, the catalog has the node already.
        agent.kill()
        before = agent.log().count("agent: Synced node info")
        assert agent.start().ready().log().count("agent: Synced node info") > before


@pytest.mark.parametrize(
    ("tokens", "service", "line"),
    [
        ('agent = "wrong"', "", "Node registration blocked by ACLs: node=s1 setting=acl.tokens.agent "),
        ('default = "wrong"', "", "Node registration blocked by ACLs: node=s1 setting=acl.tokens.default "),
        ("", "", 'Node registration blocked by ACLs: node=s1 setting="acl.tokens.agent (not set)"'),
        ('agent = "root" config_file_service_registration = "wrong"', "", "=web setting=acl.tokens.config_file_service_reg"),
        ('agent = "root" default = "wrong"', 'token = "wrong"', 'service=web setting="the token of the registration"'),
    ],
)
def test_refused_sync_names_the_setting_of_its_token(tmp_path: Path, tokens: str, service: str, line: str) -> None:
    acl = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "root" {tokens} }} }}'
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap", acl, f'-hcl=services {{ name = "web" {service} }}')
    with ExitStack() as stack:
        stack.callback(agent.start().kill)
        until(lambda: line in agent.log(), line, 30)
        assert "wrong" not in agent.log()
