"""Forged gossip packets against running agents without gossip encryption."""

import shutil
import socket
from collections.abc import Iterator

import msgpack
import pytest

from tests.framework.agents import SERF_PORT, Agent, Cluster, running, time_of_day
from tests.framework.waiting import until

EVIL_ADDRESS = bytes((127, 0, 99, 99))
HIGHEST_INCARNATION = 2**32 - 1
VSN = bytes((1, 5, 2, 2, 5, 4))
SUSPECT, ALIVE, DEAD, LEAVE_INTENT = b"\x03", b"\x04", b"\x05", b"\x08\x00"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("agents"), 3, clients=1)) as started:
        for agent in started.agents:
            until(lambda agent=agent: len(agent.http("GET", "/v1/agent/members")) == 4, "all members")
        yield started


def forge(target: Agent, kind: bytes, **fields: object) -> None:
    """Send one message to the gossip port of an agent. The field names are those on the wire."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.sendto(kind + msgpack.packb(fields, use_bin_type=False), (target.address, SERF_PORT))


def forge_leave(target: Agent, victim: Agent, incarnation: int, *, time: int = 1000) -> None:
    """Report to `target` that `victim` has left, and that it is back at another address."""
    forge(target, LEAVE_INTENT, LTime=time, Node=victim.name, Prune=True)
    forge(target, DEAD, Incarnation=incarnation, Node=victim.name, From=victim.name)
    meta = b"\xff" + msgpack.packb(own_tags(victim), use_bin_type=False)
    forge(target, ALIVE, Incarnation=incarnation, Node=victim.name, Addr=EVIL_ADDRESS, Port=SERF_PORT, Meta=meta, Vsn=VSN)


def own_tags(agent: Agent) -> dict[str, str]:
    tags: dict[str, str] = agent.http("GET", "/v1/agent/self")["Member"]["Tags"]
    return tags


def raft_servers(agent: Agent) -> list[tuple[str, str, bool]]:
    servers = agent.http("GET", "/v1/operator/raft/configuration")["Servers"]
    return sorted((server["Node"], server["Address"], server["Voter"]) for server in servers)


def are_all_alive(cluster: Cluster) -> bool:
    """Return whether every agent sees all agents alive, at their own addresses."""
    expected = {(agent.name, agent.address, 1) for agent in cluster.agents}
    return all(
        {(member["Name"], member["Addr"], member["Status"]) for member in agent.http("GET", "/v1/agent/members")} == expected
        for agent in cluster.agents
    )


def test_forged_leaves_remove_no_voter(cluster: Cluster) -> None:
    leader = cluster.leader()
    before, term = raft_servers(leader), leader.http("GET", "/v1/agent/self")["Stats"]["raft"]["term"]
    now = int(time_of_day())
    for attempt in range(20):
        for target in cluster.servers:
            for victim in cluster.servers:
                if victim is not target:
                    forge_leave(target, victim, now + 1000 * attempt, time=1000 + attempt)
        assert leader.put("key", b"value")
        assert raft_servers(leader) == before
    until(lambda: are_all_alive(cluster), "all members to be alive again")
    assert raft_servers(leader) == before
    assert leader.http("GET", "/v1/agent/self")["Stats"]["raft"]["term"] == term


def test_service_of_client_returns_after_forged_leave(cluster: Cluster) -> None:
    leader, client = cluster.leader(), cluster.clients[0]
    client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})

    def is_registered() -> bool:
        return bool(leader.http("GET", "/v1/health/service/web?passing"))

    until(is_registered, "the service to be registered")
    for target in (leader, *cluster.followers()):
        forge_leave(target, client, int(time_of_day()) + 5000)
        until(lambda: are_all_alive(cluster), "the client to be alive again")
    until(is_registered, "the service to be registered again")
    assert "refuted wrong gossip about this agent" in client.log()


def test_forged_tags_do_not_remove_service(cluster: Cluster) -> None:
    """A new node ID means a new machine, without the services of the old one."""
    leader, client = cluster.leader(), cluster.clients[0]
    client.http("PUT", "/v1/agent/service/register", {"Name": "db", "Port": 82})
    until(lambda: leader.http("GET", "/v1/health/service/db?passing"), "the service to be registered")
    tags = own_tags(client) | {"id": "99999999-9999-9999-9999-999999999999"}
    address = bytes(map(int, client.address.split(".")))
    fields = {"Addr": address, "Port": SERF_PORT, "Meta": b"\xff" + msgpack.packb(tags, use_bin_type=False), "Vsn": VSN}
    for number in range(10):
        forge(leader, ALIVE, Incarnation=int(time_of_day()) + 9000 + 10 * number, Node=client.name, **fields)
        assert leader.http("GET", "/v1/health/service/db?passing")
    until(lambda: are_all_alive(cluster), "all members to be alive")
    assert leader.http("GET", "/v1/health/service/db?passing")


def test_deregistered_client_registers_again_after_refuting(cluster: Cluster) -> None:
    """The leader may have believed the message, for example while the network lost the refutation."""
    leader, client = cluster.leader(), cluster.clients[0]
    client.http("PUT", "/v1/agent/service/register", {"Name": "api", "Port": 81})
    until(lambda: leader.http("GET", "/v1/health/service/api?passing"), "the service to be registered")
    leader.http("PUT", "/v1/catalog/deregister", {"Node": client.name})
    assert leader.http("GET", "/v1/health/service/api") == []
    forge(leader, DEAD, Incarnation=int(time_of_day()) + 7000, Node=client.name, From=client.name)
    until(lambda: leader.http("GET", "/v1/health/service/api?passing"), "the service to be registered again")


@pytest.mark.parametrize("kind", [SUSPECT, DEAD], ids=["suspect", "dead"])
def test_highest_incarnation_does_not_make_member_fail(cluster: Cluster, kind: bytes) -> None:
    for incarnation in (2**31, HIGHEST_INCARNATION - 1, HIGHEST_INCARNATION):
        for target in cluster.agents:
            forge(target, kind, Incarnation=incarnation, Node="c1", From="x")
    until(lambda: are_all_alive(cluster), "all members to be alive")


def test_name_with_line_break_reaches_neither_log_nor_snapshot(cluster: Cluster) -> None:
    target = cluster.leader()
    name = "x\n2026-01-01T00:00:00.000Z [ERROR] agent: forged\nalive: forged 127.0.0.1:1"
    meta = b"\xff" + msgpack.packb({"dc": "dc1", "role": "node", "id": "x\nforged"}, use_bin_type=False)
    forge(target, ALIVE, Incarnation=1, Node=name, Addr=EVIL_ADDRESS, Port=1, Meta=meta, Vsn=VSN)
    forge(target, ALIVE, Incarnation=1, Node="last", Addr=EVIL_ADDRESS, Port=1, Meta=meta, Vsn=VSN)
    snapshot = target.data_dir / "serf" / "local.snapshot"
    until(lambda: "alive: last " in snapshot.read_text(), "the later member in the snapshot")
    assert "forged" not in snapshot.read_text()
    assert not [line for line in target.log().splitlines() if line.startswith("2026-01-01T00")]


def test_copied_machine_does_not_replace_original(cluster: Cluster) -> None:
    leader, original = cluster.leader(), cluster.clients[0]
    copy = Agent(original.data_dir.parent, "copy", *original.flags)
    shutil.copytree(original.data_dir, copy.data_dir)
    copy.start()
    try:
        until(lambda: "two nodes have the same node ID, delete the file node-id" in leader.log(), "the leader to log the copy")
        line = next(line for line in leader.log().splitlines() if "two nodes have the same node ID" in line)
        assert "node=copy" in line
        assert f"other_node={original.name}" in line
        until(lambda: "two nodes have the same node ID" in copy.log(), "the copy to log its mistake")
        names = {node["Node"] for node in leader.http("GET", "/v1/catalog/nodes")}
        assert original.name in names
        assert copy.name not in names
    finally:
        copy.kill()
