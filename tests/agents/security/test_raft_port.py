"""Attacks on the Raft protocol of real servers without TLS, by a host that is not a server of the cluster."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.messages import InstallSnapshot
from tests.framework.agents import Agent, Cluster, running
from tests.framework.faults.raft_attacks import (
    encode_frame,
    encode_hello,
    forge_messages,
    forge_snapshot,
    raft_state,
    send,
    send_messages,
    snapshot_frames,
)
from tests.framework.waiting import until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("cluster"), 3)) as started:
        wait_for_cluster_id(started.servers)
        yield started


def wait_for_cluster_id(servers: Sequence[Agent]) -> None:
    """Wait until all servers have applied the entry with the cluster id."""
    until(lambda: any("cluster id created" in server.log() for server in servers), "the cluster id")
    servers[0].put("has-cluster-id", b"1")
    for server in servers:
        server.wait_for_value("has-cluster-id", b"1")


def check_unharmed(cluster: Cluster, terms: list[int]) -> None:
    """Check that all servers run in the same term as before, and replicate a write."""
    assert cluster.servers[0].put("after", str(terms).encode())
    for server in cluster.servers:
        assert server.process is not None
        assert server.process.poll() is None
        server.wait_for_value("after", str(terms).encode())
    assert [raft_state(server)[1] for server in cluster.servers] == terms


def test_messages_of_unknown_server_are_refused(cluster: Cluster) -> None:
    terms = [raft_state(server)[1] for server in cluster.servers]
    for server in cluster.servers:
        for _, message in forge_messages("evil", *raft_state(server)):
            send_messages(server, encode_hello("evil"), [message])
    check_unharmed(cluster, terms)


@pytest.mark.parametrize("from_known_address", [False, True])
@pytest.mark.parametrize("cluster_id", ["", "0" * 32])
def test_messages_in_the_name_of_a_server_are_refused(cluster: Cluster, from_known_address: bool, cluster_id: str) -> None:
    terms = [raft_state(server)[1] for server in cluster.servers]
    leader = cluster.leader()
    for target in cluster.servers:
        for victim in cluster.servers:
            sender = raft_state(victim)[0]
            hello = encode_hello(sender, cluster_id=cluster_id)
            messages = [message for _, message in forge_messages(sender, *raft_state(target))]
            source = victim.address if from_known_address else ""
            for message in messages if victim is leader else messages[:1]:
                send_messages(target, hello, [message], source=source)
    check_unharmed(cluster, terms)


def test_forged_snapshot_is_refused(cluster: Cluster) -> None:
    terms = [raft_state(server)[1] for server in cluster.servers]
    leader_id = raft_state(cluster.leader())[0]
    for server in cluster.servers:
        server_id, term, last = raft_state(server)
        for sender in ("evil", leader_id):
            for state in (b"", b"garbage"):
                header = InstallSnapshot(
                    ServerId(sender), ServerId(server_id), term, forge_snapshot(sender, term, last + 1000, state)
                )
                send(server, encode_hello(sender, snapshot=True) + b"".join(snapshot_frames(header, state)))
        assert not list((server.data_dir / "raft" / "snapshots").iterdir())
    check_unharmed(cluster, terms)


@pytest.fixture
def single_server(tmp_path: Path) -> Iterator[Agent]:
    agent = Agent(
        tmp_path,
        "n1",
        "-server",
        "-bootstrap",
        '-hcl=limits { rpc_handshake_timeout = "1s" }',
    )
    try:
        wait_for_cluster_id([agent.start().ready()])
        yield agent
    finally:
        agent.kill()


def test_attacked_single_server_keeps_running_and_starts_again(single_server: Agent) -> None:
    server_id, term, last = raft_state(single_server)
    single_server.put("a", b"1")
    for sender in ("evil", server_id):
        for _, message in forge_messages(sender, server_id, term, last):
            send_messages(single_server, encode_hello(sender), [message])
        header = InstallSnapshot(
            ServerId(sender), ServerId(server_id), term + 1, forge_snapshot(sender, term + 1, last + 1000, b"garbage")
        )
        send(single_server, encode_hello(sender, snapshot=True) + b"".join(snapshot_frames(header, b"garbage")))
    for data in (
        b"",
        encode_hello("evil")[:9],
        b"\xff\xff\xff\xff",
        encode_frame(b"\xdd\xff\xff\xff\xff"),
        encode_frame(bytes(4096)),
    ):
        send(single_server, data)
    assert single_server.put("b", b"2")
    assert raft_state(single_server)[1] == term
    single_server.kill()
    single_server.start().ready()
    until(lambda: (single_server.get("a"), single_server.get("b")) == (b"1", b"2"), "the data after the restart")
    assert "Traceback" not in single_server.log()
