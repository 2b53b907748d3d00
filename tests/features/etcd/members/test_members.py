"""Changes of the members and of the leader, mostly with the real etcdctl."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from discovery.features.etcd.rpc import install
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.roster import derive_id
from discovery.raft.messages import AppendEntries
from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.features.etcd.helpers import Client, etcd_flag, etcdctl, run_etcd_agent
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import until

FLAGS = (
    etcd_flag(),
    SHORT_TIMEOUTS,
    '-hcl=performance { leave_drain_time = "1ms", rpc_hold_timeout = "20s" }',
    '-hcl=autopilot { server_stabilization_time = "1h", cleanup_dead_servers = false }',
)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, flags=FLAGS)) as started:
        yield started


def list_members(agent: Agent) -> dict[str, Any]:
    with Client(agent.address) as client:
        return {member.name: member for member in client.call("MemberList", linearizable=True).members}


def find_id(agent: Agent) -> str:
    with Client(agent.address) as client:
        return f"{client.call('Status').header.member_id:x}"


def describe_error(client: Client, method: str, **fields: Any) -> tuple[Any, str]:
    with pytest.raises(grpc.RpcError) as caught:
        client.call(method, **fields)
    return caught.value.code(), caught.value.details()


class SequentialClient(Client):
    """Client that lets a real etcd finish the previous call, by writing a key before each call.

    etcd replies to a change of the members before its Raft loop has recorded the change as applied. Until then it drops the
    next change and never replies to it ("ignoring conf change" in its log). The loop has caught up once a later write is done.
    """

    def call(self, method: str, /, **fields: Any) -> Any:
        super().call("Put", key=b"barrier")
        return super().call(method, **fields)


def test_unstarted_members_and_errors_are_those_of_etcd(agent: Agent, real_etcd: str) -> None:
    def run(client: Client) -> list[Any]:
        [own] = client.call("MemberList").members
        urls = ["http://127.0.0.1:2"]
        added = client.call("MemberAdd", peerURLs=["http://127.0.0.1:1"], isLearner=True).member
        client.call("MemberUpdate", ID=own.ID, peerURLs=own.peerURLs)
        client.call("MoveLeader", targetID=own.ID)
        members = client.call("MemberUpdate", ID=added.ID, peerURLs=urls).members
        assert [(each.name, each.peerURLs) for each in members if each.ID == added.ID] == [("", urls)]
        client.call("MemberRemove", ID=added.ID)
        added = client.call("MemberAdd", peerURLs=urls, isLearner=True).member
        taken = [[*urls, "http://127.0.0.1:3"], own.peerURLs]
        refusals = [
            *(describe_error(client, "MemberAdd", peerURLs=each, isLearner=True) for each in ([], ["a"], *taken)),
            describe_error(client, "MemberAdd", peerURLs=["http://127.0.0.1:4"], isLearner=True),
            *(describe_error(client, "MemberPromote", ID=each) for each in (1, own.ID, added.ID)),
            *(describe_error(client, "MemberUpdate", ID=each, peerURLs=own.peerURLs) for each in (1, added.ID)),
            *(describe_error(client, "MemberRemove", ID=each)[1] for each in (1, own.ID)),
            *(describe_error(client, "MoveLeader", targetID=each) for each in (1, added.ID)),
            *(describe_error(client, "Downgrade", version=each) for each in ("", "3", "3.1", "3.9.0")),
        ]
        assert client.call("MemberRemove", ID=added.ID).members == [own]
        return refusals

    with Client(agent.address) as ours, SequentialClient(real_etcd) as theirs:
        assert run(ours) == run(theirs)


def move_leader(cluster: Cluster) -> Agent:
    target = cluster.followers()[0]
    with Client(target.address) as client:
        assert describe_error(client, "MoveLeader", targetID=1)[1] == "etcdserver: not leader"
    etcdctl(cluster.leader().address, "move-leader", find_id(target))
    assert target.leader() == target.address
    return target


def add_and_promote(cluster: Cluster, old: Agent, tmp_path: Path) -> Agent:
    new = Agent(tmp_path, "new", "-server", f"-retry-join={old.address}", *FLAGS)
    cluster.servers.append(new)
    added_id = etcdctl(old.address, "member", "add", "new", "--learner", f"--peer-urls=http://{new.address}:8300").split()[1]
    assert "unstarted" in etcdctl(old.address, "member", "list")
    new.start().ready()
    until(lambda: all(member.clientURLs for member in list_members(old).values()), "all servers to publish their URLs")
    assert find_id(new) == added_id
    assert list_members(old)["new"].isLearner
    with Client(old.address) as client:
        until(lambda: client.start("MemberPromote", ID=int(added_id, 16)).exception() is None, "the promotion")
    assert not list_members(old)["new"].isLearner
    until(lambda: "false, false" in etcdctl(new.address, "endpoint", "status"), "the new server to learn of its promotion")
    return new


def test_members_change_without_loss_of_the_quorum(cluster: Cluster, tmp_path: Path) -> None:
    old = move_leader(cluster)
    etcdctl(old.address, "put", "a", "1")
    new = add_and_promote(cluster, old, tmp_path)
    hashes = json.loads(etcdctl(old.address, "endpoint", "hashkv", "--cluster", "--write-out=json"))
    assert [each["HashKV"]["hash"] for each in hashes] == [hashes[0]["HashKV"]["hash"]] * 4

    etcdctl(old.address, "member", "remove", find_id(old))
    assert set(list_members(new)) == {server.name for server in cluster.servers if server is not old}
    assert etcdctl(new.address, "get", "a") == "a\n1\n"

    leader, dead, alive = sorted(set(cluster.servers) - {old}, key=lambda server: server.leader() != server.address)
    dead_id = find_id(dead)
    dead.kill()
    assert "unhealthy cluster" in etcdctl(leader.address, "member", "remove", find_id(alive), succeeds=False)
    assert "unhealthy cluster" in etcdctl(alive.address, "member", "add", "x", "--peer-urls=http://127.0.0.1:1", succeeds=False)
    etcdctl(alive.address, "member", "remove", dead_id)
    assert set(list_members(leader)) == {leader.name, alive.name}
    assert old.wait() == 0

    leader.kill()
    etcdctl(alive.address, "snapshot", "save", str(tmp_path / "backup.db"))
    until(lambda: "may be missing recent writes" in alive.log(), "the log line")


async def test_removal_needs_a_quorum_that_stores_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 3, rpc_hold_time=15.0) as servers:
        backends = {node: await node.server.context.load_feature(install) for node in servers.nodes}
        leader = await servers.wait_for_reconciliation()
        healthy, stalled = await servers.followers()
        backends[healthy].membership.start_leaving = lambda: None
        # Like a server with a full disk, it still replies to heartbeats.
        replica, receive = stalled.server.replica, stalled.server.replica.receive
        monkeypatch.setattr(
            replica, "receive", lambda batch: receive([each for each in batch if type(each) is not AppendEntries])
        )
        await leader.put("a")
        with pytest.raises(EtcdError, match="unhealthy cluster"):
            await backends[leader].change_member("remove", derive_id(healthy.id))
        assert await leader.put("b") is True


def test_etcd_clients_cannot_change_servers_while_acls_are_on(tmp_path: Path) -> None:
    with run_etcd_agent(tmp_path, "", "-hcl=acl { enabled = true }") as agent:
        for words in (("member", "remove"), ("member", "promote"), ("move-leader",)):
            assert "ACLs are enabled" in etcdctl(agent.address, *words, find_id(agent), succeeds=False)
        learner = ("member", "add", "x", "--learner", "--peer-urls=http://127.0.0.1:1")
        assert "ACLs are enabled" in etcdctl(agent.address, *learner, succeeds=False)
