"""A follower with open watches that misses so many entries that the leader sends it a snapshot."""

import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.features.etcd.helpers import Client, Stream, etcd_flag
from tests.framework.waiting import until

from .load import select_prefix

MORE_THAN_IN_FLIGHT = bytes(600_000)
"""After this value, the leader sends no further entries to a silent follower."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    snapshots = '-hcl=raft_snapshot_threshold = 1 raft_snapshot_interval = "200ms" raft_trailing_logs = 1'
    # While one follower is stopped, the leader steps down if the other one is silent for half of the election timeout.
    flags = [etcd_flag('election_timeout = "4s"'), KEEP_FAILED_SERVERS, snapshots]
    with running(Cluster(tmp_path_factory.mktemp("cluster"), 3, flags=flags)) as started:
        yield started


def find_snapshot_index(server: Agent, event: str) -> int:
    return max(map(int, re.findall(rf"{event}.*?index=(\d+)", server.log())), default=0)


@contextmanager
def replicated_by_snapshot(leader: Agent, follower: Agent) -> Iterator[None]:
    """Make the writes of the block reach the follower only in a snapshot."""
    follower.signal(signal.SIGSTOP)
    try:
        with Client(leader.address) as client:
            client.call("Put", key=b"filler", value=MORE_THAN_IN_FLIGHT)
            yield
            index = client.call("Status").raftIndex
        until(lambda: find_snapshot_index(leader, "log compacted") >= index, "the leader to compact its log")
    finally:
        follower.signal(signal.SIGCONT)
    until(lambda: find_snapshot_index(follower, "snapshot installed") >= index, "the follower to install the snapshot")


def watch(client: Client, prefix: bytes) -> Stream:
    stream = client.open("Watch")
    stream.send(create_request=select_prefix(prefix) | {"prev_kv": True})
    assert stream.receive().created
    return stream


def receive_events(stream: Stream, last_revision: int) -> list[Any]:
    events: list[Any] = []
    while not events or events[-1].kv.mod_revision < last_revision:
        events += stream.receive().events
    return events


@pytest.mark.long
def test_watcher_ends_if_the_snapshot_is_missing_its_events(cluster: Cluster) -> None:
    leader, follower = cluster.leader(), cluster.followers()[0]
    with Client(leader.address) as writer, Client(follower.address) as reader:
        stream = watch(reader, b"compacted")
        with replicated_by_snapshot(leader, follower):
            revisions = [writer.call("Put", key=b"compacted").header.revision for _ in range(3)]
            writer.call("Compact", revision=revisions[-1])
        response = stream.receive()
        assert (response.canceled, response.compact_revision, len(response.events)) == (True, revisions[-1], 0)


def test_keys_watches_locks_and_leases_continue_after_a_snapshot(cluster: Cluster) -> None:
    leader, follower = cluster.leader(), cluster.followers()[0]
    with Client(leader.address) as writer, Client(follower.address) as reader:
        expected, stream = watch(writer, b"k/"), watch(reader, b"k/")
        revoked = reader.call("LeaseGrant", TTL=600).ID
        reader.call("Put", key=b"k/revoked", lease=revoked)
        reader.call("Lock", name=b"lock", lease=revoked)
        waiting = reader.start("Lock", name=b"lock")
        until(lambda: reader.call("Range", **select_prefix(b"lock/")).count == 2, "the second call to wait for the lock")
        with replicated_by_snapshot(leader, follower):
            granted = writer.call("LeaseGrant", TTL=600).ID
            old = writer.call("Put", key=b"k/a", value=b"old").header.revision
            writer.call("Txn", success=[{"request_put": {"key": key, "lease": granted}} for key in (b"k/a", b"k/b")])
            revision = writer.call("LeaseRevoke", ID=revoked).header.revision

        assert receive_events(stream, revision) == receive_events(expected, revision)
        assert waiting.result().key.startswith(b"lock/")
        assert reader.call("Range", key=b"k/a", revision=old, serializable=True).kvs[0].value == b"old"

        servers = leader.http("GET", "/v1/operator/raft/configuration")["Servers"]
        (server_id,) = (each["ID"] for each in servers if each["Node"] == follower.name)
        transfer = f"/v1/operator/raft/transfer-leader?id={server_id}"
        until(lambda: leader.status_of("POST", transfer) and cluster.leader() is follower, "the follower to lead")
        lease = reader.call("LeaseTimeToLive", ID=granted, keys=True)
        assert (lease.TTL > 0, lease.grantedTTL, sorted(lease.keys)) == (True, 600, [b"k/a", b"k/b"])
        assert reader.call("LeaseTimeToLive", ID=revoked).TTL == -1
        revision = reader.call("LeaseRevoke", ID=granted).header.revision
        assert [(event.kv.key, event.kv.version) for event in receive_events(stream, revision)] == [(b"k/a", 0), (b"k/b", 0)]
