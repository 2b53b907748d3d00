"""Agents that copy the name or ID of a node, and agents that really move, are renamed or are replaced, with ACLs."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent, current_back_end, run_agent
from tests.framework.waiting import until

MANAGEMENT = "00000000-0000-4000-8000-00000000aaaa"
OLD_ID, NEW_ID = "11111111-1111-4111-8111-111111111111", "22222222-2222-4222-8222-222222222222"
RECONCILIATION_SECONDS = 3


def build_acl_flag(tokens: str) -> str:
    return f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}'


class Site:
    """One server, and the clients that a test starts. Each client has a new data directory."""

    def __init__(self, directory: Path, server: Agent, stack: contextlib.ExitStack) -> None:
        self.server = server
        self._directory = directory
        self._stack = stack
        self._count = 0

    def create_token(self, **links: object) -> str:
        return str(self.server.http("PUT", "/v1/acl/token", links)["SecretID"])

    def start(self, name: str, node_id: str, *, has_token: bool, service: str = "", address: str | None = None) -> Agent:
        """Start a client. If `has_token`, it may write the node `name`, like a named client of `discovery init`."""
        self._count += 1
        policy = {"Name": f"client-{self._count}", "Rules": f'node "{name}" {{ policy = "write" }}'}
        token = self.create_token(Policies=[{"ID": self.server.http("PUT", "/v1/acl/policy", policy)["ID"]}]) if has_token else ""
        flags = [f"-node-id={node_id}", f"-retry-join={self.server.address}", "-retry-interval=1s"]
        flags.append(build_acl_flag(f'agent = "{token}"'))
        if service:
            secret = self.create_token(ServiceIdentities=[{"ServiceName": service}])
            flags.append(f'-hcl=service {{ name = "{service}" token = "{secret}" }}')
        directory = self._directory / str(self._count)
        directory.mkdir()
        agent = Agent(directory, name, *flags, address=address).start()
        self._stack.callback(agent.kill)
        return agent

    def wait_for_member(self, agent: Agent) -> None:
        def is_listed() -> bool:
            members = self.server.http("GET", "/v1/agent/members")
            return any((each["Name"], each["Addr"], each["Status"]) == (agent.name, agent.address, 1) for each in members)

        until(is_listed, f"{agent.name} to be a member", 90)

    def wait_for_instance(self, service: str, agent: Agent, node_id: str) -> None:
        def list_healthy() -> list[tuple[str, str, str]]:
            nodes = (each["Node"] for each in self.server.http("GET", f"/v1/health/service/{service}?passing"))
            return [(node["Node"], node["ID"], node["Address"]) for node in nodes]

        until(lambda: list_healthy() == [(agent.name, node_id, agent.address)], f"{service} to be at {agent.address}", 60)

    def fail(self, agent: Agent) -> None:
        agent.kill()
        until(lambda: self.server.http("GET", "/v1/health/state/critical"), f"{agent.name} to fail", 60)

    def read_node(self, name: str) -> Any:
        return self.server.http("GET", f"/v1/catalog/node/{name}")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    acl = build_acl_flag(f'initial_management = "{MANAGEMENT}" default = "{MANAGEMENT}"')
    with run_agent(tmp_path, "s1", "-server", "-bootstrap-expect=1", acl) as server, contextlib.ExitStack() as stack:
        yield Site(tmp_path, server, stack)


@pytest.mark.parametrize(
    ("name", "node_id"),
    [("c1", OLD_ID), ("c1", NEW_ID), ("other", OLD_ID)],
    ids=["name and ID", "name", "ID"],
)
def test_copy_without_token_does_not_change_node(site: Site, name: str, node_id: str) -> None:
    original = site.start("c1", OLD_ID, has_token=True, service="pay")
    site.wait_for_instance("pay", original, OLD_ID)
    before = site.read_node("c1")
    site.fail(original)
    copy = site.start(name, node_id, has_token=False)
    site.wait_for_member(copy)
    current_back_end().sleep(RECONCILIATION_SECONDS)
    assert site.read_node("c1") == before


@pytest.mark.parametrize("has_token", [True, False], ids=["agent token", "no agent token"])
@pytest.mark.parametrize(
    ("name", "node_id"),
    [("c1", OLD_ID), ("c1", NEW_ID), ("c2", OLD_ID), ("C1", OLD_ID)],
    ids=["move", "rebuild", "rename", "case"],
)
def test_agent_returns_at_new_address(site: Site, name: str, node_id: str, has_token: bool) -> None:
    original = site.start("c1", OLD_ID, has_token=has_token, service="pay" if has_token else "")
    until(lambda: site.server.http("GET", "/v1/health/node/c1"), "the node")
    if has_token:
        site.wait_for_instance("pay", original, OLD_ID)
    site.fail(original)
    successor = site.start(name, node_id, has_token=has_token, service="pay")
    site.wait_for_instance("pay", successor, node_id)
    assert {node["Node"] for node in site.server.http("GET", "/v1/catalog/nodes")} == {"s1", name}


@pytest.mark.parametrize(("name", "node_id"), [("c1", NEW_ID), ("c2", OLD_ID)], ids=["rebuild", "rename"])
def test_agent_needs_no_token_to_return_at_its_address(site: Site, name: str, node_id: str) -> None:
    original = site.start("c1", OLD_ID, has_token=True, service="pay")
    site.wait_for_instance("pay", original, OLD_ID)
    site.fail(original)
    site.start(name, node_id, has_token=False, address=original.address)
    expected = {"s1": site.read_node("s1")["Node"]["ID"], name: node_id}
    until(lambda: {each["Node"]: each["ID"] for each in site.server.http("GET", "/v1/catalog/nodes")} == expected, "the new node")


def test_agent_changes_letter_case_at_its_address(site: Site) -> None:
    original = site.start("c1", OLD_ID, has_token=True, service="pay")
    site.wait_for_instance("pay", original, OLD_ID)
    site.fail(original)
    site.wait_for_instance("pay", site.start("C1", OLD_ID, has_token=True, service="pay", address=original.address), OLD_ID)
