"""Keys, leases and compaction on three servers. The API is on at only one of them, which does not lead at first."""

from collections.abc import Iterator

import grpc
import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.features.etcd.helpers import Client, etcd_flag, etcdctl
from tests.framework.waiting import until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("cluster"), 3)) as started:
        yield started


@pytest.fixture(scope="module")
def agent(cluster: Cluster) -> Agent:
    follower = cluster.followers()[0]
    follower.kill()
    follower.flags += (etcd_flag('auto_compaction_retention = "1s"'),)
    follower.start().ready()
    until(lambda: "serving etcd's API" in follower.log(), "the listener")
    return follower


def test_follower_returns_own_writes(client: Client) -> None:
    for _ in range(20):
        revision = client.call("Put", key=b"own").header.revision
        assert client.call("Range", key=b"own", serializable=True).kvs[0].mod_revision == revision
    with pytest.raises(grpc.RpcError, match="etcdserver: request is too large"):
        client.call("Put", key=b"own", value=bytes(1_600_000))


def test_etcdctl(agent: Agent) -> None:
    output = etcdctl(agent.address, "txn", stdin='version("a") = "0"\n\nput a 1\nget a\ndel a2\n\n\n')
    assert output.split() == ["SUCCESS", "OK", "a", "1", "0"]
    assert etcdctl(agent.address, "member", "list").count(":2379") == 1
    assert "3.5.30" in etcdctl(agent.address, "endpoint", "status")


def test_leases_expire_and_history_is_compacted(client: Client) -> None:
    first = client.call("Put", key=b"short").header.revision
    grants = [client.start("LeaseGrant", TTL=2) for _ in range(1000)]
    leases = {each.result().ID for each in grants}
    client.call("Put", key=b"short", lease=client.call("LeaseGrant", TTL=3).ID)
    until(lambda: not client.call("Range", key=b"short").count, "the key to expire")
    assert leases.isdisjoint(each.ID for each in client.call("LeaseLeases").leases)
    until(lambda: "compacted" in str(client.start("Range", key=b"short", revision=first).exception()), "a compaction")


def test_leases_survive_the_leader(cluster: Cluster, client: Client) -> None:
    lease = client.call("LeaseGrant", TTL=600).ID
    client.call("Put", key=b"kept", lease=lease)
    client.call("Put", key=b"ending", lease=client.call("LeaseGrant", TTL=3).ID)
    stream, leader = client.open("LeaseKeepAlive"), cluster.leader()
    leader.kill()
    cluster.leader()
    stream.send(ID=lease)
    assert stream.receive().TTL == 600
    assert client.call("LeaseTimeToLive", ID=lease, keys=True).keys == [b"kept"]
    client.call("LeaseRevoke", ID=lease)
    stream.send(ID=lease)
    assert stream.receive().TTL == 0
    leader.start()
    until(lambda: not client.call("Range", key=b"ending").count, "the key to expire")
