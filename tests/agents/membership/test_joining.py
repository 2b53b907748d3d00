"""Agents find their cluster and no other one, also after changes of addresses."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from tests.framework.agents import SERVER_PORT, Agent, fresh_address
from tests.framework.waiting import until

FAST = (
    "-retry-interval=1s",
    "-hcl=performance { raft_multiplier = 1 }",
    '-hcl=gossip_lan { probe_interval = "300ms" }',
)
Start = Callable[..., Agent]


def flags(joins: Sequence[str], expect: int) -> tuple[str, ...]:
    server = ("-server", f"-bootstrap-expect={expect}") if expect else ()
    return (*FAST, *server, *(f"-retry-join={address}" for address in joins))


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a client or, with `expect`, a server. A name that was used before has its old data."""
    agents: list[Agent] = []

    def start_agent(name: str, *joins: str, expect: int = 0, address: str | None = None) -> Agent:
        agents.append(Agent(tmp_path, name, *flags(joins, expect), address=address).start())
        return agents[-1]

    yield start_agent
    for agent in agents:
        agent.kill()


def alive(agent: Agent) -> dict[str, str]:
    return {member["Name"]: member["Addr"] for member in agent.http("GET", "/v1/agent/members") if member["Status"] == 1}


def wait_for_cluster(*agents: Agent) -> None:
    """Wait until exactly these agents are alive for each other, name one cluster, and are healthy in its catalog."""
    expected = {agent.name: agent.address for agent in agents}

    def catalog(agent: Agent) -> dict[str, str]:
        checks = agent.http("GET", "/v1/health/state/passing")
        nodes = agent.http("GET", "/v1/catalog/nodes")
        return {node["Node"]: node["Address"] for node in nodes if node["Node"] in {check["Node"] for check in checks}}

    def has_one_cluster(agent: Agent) -> bool:
        tags = [member["Tags"] for member in agent.http("GET", "/v1/agent/members") if member["Status"] == 1]
        clusters = {each.get("cluster") or each.get("member_of") for each in tags}
        return len(clusters) == 1 and None not in clusters

    def wait(agent: Agent) -> None:
        until(lambda: alive(agent) == expected and has_one_cluster(agent), f"{agent.name} to have the members {expected}")
        until(lambda: catalog(agent) == expected, f"the catalog of {agent.name} to have {expected}")

    for agent in agents:
        wait(agent)


def wait_for_snapshot(agent: Agent, *others: Agent) -> None:
    file = agent.data_dir / "serf" / "local.snapshot"
    until(lambda: all(f"alive: {other.name} {other.address}:" in file.read_text() for other in others), "the gossip snapshot")


def test_agents_join_until_they_have_a_server_and_again_without_one(start: Start) -> None:
    own, first, second = fresh_address(), fresh_address(), fresh_address()
    client = start("c1", own, first, second, address=own)
    until(lambda: "no other agent responded" in client.log(), "the client to have joined itself")
    old = start("old", expect=1, address=first)
    wait_for_cluster(old, client)
    old.kill()
    wait_for_cluster(start("new", expect=1, address=second), client)


def test_clusters_stay_apart(start: Start) -> None:
    a, b = start("a", expect=1), start("b", expect=1)
    wait_for_cluster(a)
    wait_for_cluster(b)
    status, _, body = a.status_of("PUT", f"/v1/agent/join/{b.address}")
    assert (status, b"belong to different clusters" in body) == (500, True)

    client = start("c1", a.address, b.address)
    wait_for_cluster(a, client)
    until(lambda: "belong to different clusters" in client.log(), "the client to name the mistake")
    assert alive(b) == {"b": b.address}

    wait_for_snapshot(client, a)
    client.kill()
    client = start("c1", fresh_address(), address=client.address)
    wait_for_cluster(a, client)

    client.kill()
    # An agent that restarts at once misses no probe of its former cluster, which then still lists it as alive.
    until(lambda: "c1" not in alive(a), "the former cluster to notice the failure")
    client = start("c1", b.address, address=client.address)
    wait_for_cluster(b, client)
    wait_for_cluster(a)

    a.kill()
    a = start("a", b.address, expect=1, address=a.address)
    until(lambda: "belong to different clusters" in a.log(), "the server with old data to name the mistake")
    wait_for_cluster(a)
    wait_for_cluster(b, client)


def test_running_client_uses_rebuilt_server(start: Start) -> None:
    server = start("s1", expect=1)
    client = start("c1", server.address)
    wait_for_cluster(server, client)
    client.http("PUT", "/v1/agent/service/register", {"Name": "web"})
    server.kill()
    shutil.rmtree(server.data_dir)
    server = start("s1", expect=1, address=server.address)
    wait_for_cluster(server, client)
    until(lambda: server.http("GET", "/v1/health/service/web?passing"), "the service in the new catalog")


def test_single_founder_without_its_data_returns_to_its_cluster(start: Start) -> None:
    other = fresh_address()
    founder = start("s1", other, expect=1)
    second = start("s2", founder.address, expect=2, address=other)
    wait_for_cluster(founder, second)
    assert founder.put("key", b"old")
    second.wait_for_value("key", b"old")
    founder.kill()
    shutil.rmtree(founder.data_dir)
    founder = start("s1", other, expect=1, address=founder.address)
    until(lambda: "already has a cluster" in founder.log() or founder.leader() == founder.address, "the decision")
    assert founder.log().count("attempting bootstrap") == 1


def test_changes_of_addresses_heal(start: Start) -> None:
    def start_servers(addresses: Sequence[str]) -> list[Agent]:
        return [start(f"s{number}", *addresses, expect=3, address=address) for number, address in enumerate(addresses)]

    def has_raft_addresses() -> bool:
        peers = client.http("GET", "/v1/operator/raft/configuration")["Servers"]
        expected = {(each.name, f"{each.address}:{SERVER_PORT}", True, each.address == client.leader()) for each in servers}
        return {(peer["Node"], peer["Address"], peer["Voter"], peer["Leader"]) for peer in peers} == expected

    first, second, third = (fresh_address() for _ in range(3))
    servers = start_servers([first, second, third])
    client = start("c1", first, second, third)
    wait_for_cluster(*servers, client)
    for addresses in ([second, third, first], [fresh_address() for _ in range(3)]):
        for server in servers:
            wait_for_snapshot(server, client)
        for server in servers:
            server.kill()
        servers = start_servers(addresses)
        wait_for_cluster(*servers, client)
        until(has_raft_addresses, "the new addresses in the Raft configuration")
    client.kill()
    client = start("c1", servers[0].address)
    wait_for_cluster(*servers, client)
    assert "server has moved to a new address" in client.log()
    assert "client has moved to a new address" in servers[0].log()
    assert not [agent.name for agent in (*servers, client) if "same name" in agent.log()]
