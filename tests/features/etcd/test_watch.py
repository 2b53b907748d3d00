"""Watches, locks and elections on real agents. Tests with the fixture `either` also run against etcd."""

import json
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from tests.framework.agents import Agent, Cluster
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, Stream, etcdctl_command, run_etcd_agent
from tests.framework.waiting import TIMEOUT_SECONDS, until


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_etcd_agent(tmp_path_factory.mktemp("agent"), 'watch_progress_notify_interval = "200ms"') as started:
        yield started


@pytest.fixture(params=["agent", "real_etcd"])
def either(request: pytest.FixtureRequest) -> Iterator[Client]:
    server = request.getfixturevalue(request.param)
    with Client(server if isinstance(server, str) else server.address) as opened:
        yield opened


def put(client: Client, key: bytes, value: bytes = b"") -> int:
    return int(client.call("Put", key=key, value=value).header.revision)


def watch(client: Client, key: bytes, **fields: Any) -> Stream:
    stream = client.open("Watch")
    stream.send(create_request={"key": key, **fields})
    response = stream.receive()
    assert (response.created, response.canceled) == (True, False)
    return stream


def read_revisions(stream: Stream, count: int) -> list[int]:
    revisions: list[int] = []
    while len(revisions) < count:
        response = stream.receive()
        assert response.events, response
        revisions += [event.kv.mod_revision for event in response.events]
    return revisions


def grant(client: Client) -> int:
    return int(client.call("LeaseGrant", TTL=600).ID)


def wait_for_queue(client: Client, name: bytes, length: int) -> None:
    until(lambda: client.call("Range", key=name + b"/", range_end=name + b"0").count == length, f"a queue of {length}")


def refusal(client: Client, method: str, **fields: Any) -> str:
    error = client.start(method, **fields).exception()
    assert error.code() == grpc.StatusCode.UNKNOWN
    return str(error.details())


# --- Watches ---


def test_ids_refusals_and_cancellation(either: Client) -> None:
    stream = watch(either, b"id", watch_id=1)
    for expected in (0, 2):
        stream.send(create_request={"key": b"id"})
        assert stream.receive().watch_id == expected
    refusals: list[tuple[dict[str, object], str]] = [
        ({"watch_id": 1}, "mvcc: duplicate watch ID provided on the WatchStream"),
        ({"range_end": b"id"}, "mvcc: watcher range is empty"),
    ]
    for fields, reason in refusals:
        stream.send(create_request={"key": b"id", **fields})
        response = stream.receive()
        assert (response.watch_id, response.created, response.canceled, response.cancel_reason) == (-1, True, True, reason)
    for watch_id in (99, 0, 1):
        stream.send(cancel_request={"watch_id": watch_id})
    assert [(each.watch_id, each.canceled) for each in (stream.receive(), stream.receive())] == [(0, True), (1, True)]
    stream.end_requests()
    put(either, b"id")
    assert stream.receive().watch_id == 2


def test_a_negative_revision_is_refused(either: Client) -> None:
    stream = either.open("Watch")
    stream.send(create_request={"key": b"a", "start_revision": -1})
    assert stream.receive().cancel_reason == "etcdserver: mvcc: required revision has been compacted"


def test_replay_filters_and_previous_pairs(either: Client) -> None:
    revisions = [put(either, b"f\xff", b"1"), put(either, b"f\0", b"2")]
    puts = watch(either, b"f", range_end=b"g", start_revision=revisions[0], filters=[1])
    deletions = watch(either, b"f", range_end=b"\0", start_revision=revisions[0], filters=[0], prev_kv=True)
    deleted = either.call("DeleteRange", key=b"f", range_end=b"g").header.revision
    revisions.append(put(either, b"f"))
    assert read_revisions(puts, 3) == revisions
    seen = [(each.type, each.kv.mod_revision, each.kv.version, each.prev_kv.value) for each in deletions.receive().events]
    assert seen == [(1, deleted, 0, b"2"), (1, deleted, 0, b"1")]


def test_a_compacted_start_ends_the_watcher(either: Client) -> None:
    first, second = put(either, b"c"), put(either, b"c")
    either.call("Compact", revision=second)
    ended = watch(either, b"c", start_revision=first).receive()
    assert (ended.canceled, ended.compact_revision, ended.cancel_reason, ended.header.revision) == (True, second, "", 0)
    assert read_revisions(watch(either, b"c", start_revision=second), 1) == [second]


def test_only_fragments_split_a_revision(either: Client) -> None:
    for number in range(3):
        put(either, b"big%d" % number, bytes(700_000))
    whole, split = (watch(either, b"big", range_end=b"bih", prev_kv=True, fragment=flag) for flag in (False, True))
    either.call("DeleteRange", key=b"big", range_end=b"bih")
    assert len(whole.receive().events) == 3
    assert [(len(part.events), part.fragment) for part in (split.receive(), split.receive())] == [(2, True), (1, False)]


def test_a_slow_client_gets_all_events_before_the_progress_response(client: Client, agent: Agent) -> None:
    with Client(agent.address) as slow:
        stream = watch(slow, b"slow", prev_kv=True)
        revisions = [put(client, b"slow", bytes(500_000)) for _ in range(40)]
        newest = put(client, b"unrelated")
        stream.send(progress_request={})
        assert read_revisions(stream, 40) == revisions
        progress = stream.receive()
        assert (progress.watch_id, progress.header.revision) == (-1, newest)


@pytest.mark.effect_of("etcd.watch_progress_notify_interval")
def test_progress_is_not_reported_before_the_start_revision(client: Client) -> None:
    start = put(client, b"other") + 5
    stream = watch(client, b"quiet", start_revision=start, progress_notify=True)
    stream.send(progress_request={})
    until(lambda: put(client, b"other") >= start, "the start revision")
    ids: set[int] = set()
    while ids != {-1, 0}:
        response = stream.receive()
        assert response.header.revision >= start - 1
        ids.add(response.watch_id)


def test_a_cancelled_watcher_does_not_delay_the_progress_response(client: Client) -> None:
    stream = watch(client, b"future", start_revision=2**60)
    stream.send(progress_request={})
    stream.send(cancel_request={"watch_id": 0})
    stream.send(create_request={"key": b"future"})
    assert [stream.receive().watch_id for _ in range(2)] == [0, -1]


def test_the_gateway_streams_events(client: Client, agent: Agent) -> None:
    url, body = f"http://{agent.address}:{ETCD_PORT}/v3/watch", b'{"create_request": {"key": "YQ=="}}'
    with urllib.request.urlopen(url, body, TIMEOUT_SECONDS) as lines:
        assert json.loads(next(lines))["result"]["created"]
        revision = put(client, b"a")
        assert json.loads(next(lines))["result"]["events"][0]["kv"]["mod_revision"] == str(revision)


def test_a_restore_ends_watchers(client: Client, agent: Agent) -> None:
    client.call("Compact", revision=put(client, b"restored"))
    backup = agent.exchange("GET", "/v1/snapshot")[2]
    revision = put(client, b"restored")
    stream = watch(client, b"restored")
    agent.http("PUT", "/v1/snapshot", backup)
    assert stream.receive().compact_revision > revision
    stream = watch(client, b"restored")
    assert [put(client, b"restored")] == read_revisions(stream, 1)


# --- Locks and elections ---


def test_a_lock_passes_on_in_order_and_skips_cancelled_calls(either: Client) -> None:
    leases, calls = [grant(either) for _ in range(4)], []
    for lease in leases:
        calls.append(either.start("Lock", name=b"lock", lease=lease))
        wait_for_queue(either, b"lock", len(calls))
    assert calls[0].result().key == either.call("Lock", name=b"lock", lease=leases[0]).key == b"lock/%x" % leases[0]
    calls[1].cancel()
    wait_for_queue(either, b"lock", 3)
    assert not calls[2].done()
    either.call("Unlock", key=calls[0].result().key)
    assert calls[2].result().key
    assert not calls[3].done()
    either.call("LeaseRevoke", ID=leases[2])
    assert calls[3].result().key


def test_a_lock_needs_a_living_lease(either: Client) -> None:
    assert refusal(either, "Lock", name=b"ends", lease=5) == "etcdserver: requested lease not found"
    key, lease = either.call("Lock", name=b"ends").key, grant(either)
    assert either.call("LeaseTimeToLive", ID=int(key.removeprefix(b"ends/"), 16)).grantedTTL == 60
    waiting = either.start("Lock", name=b"ends", lease=lease)
    wait_for_queue(either, b"ends", 2)
    either.call("LeaseRevoke", ID=lease)
    either.call("Unlock", key=key)
    assert waiting.exception().details() == "mutex: session is expired"


def test_election(either: Client) -> None:
    assert refusal(either, "Leader", name=b"vote") == "election: no leader"
    assert refusal(either, "Resign") == '"leader" field must be provided'
    observed = either.call("Observe", name=b"vote")
    first = either.call("Campaign", name=b"vote", lease=grant(either), value=b"1").leader
    assert next(observed).kv.value == b"1"
    second = either.start("Campaign", name=b"vote", lease=grant(either), value=b"3")
    wait_for_queue(either, b"vote", 2)
    either.call("Proclaim", leader=first, value=b"2")
    either.call("Resign", leader=first)
    assert [next(observed).kv.value for _ in range(2)] == [b"2", b"3"]
    assert second.result().leader.key == either.call("Leader", name=b"vote").kv.key
    assert refusal(either, "Proclaim", leader=first) == "election: not leader"


@pytest.mark.parametrize(("method", "words"), [("Lock", ["lock", "mixed"]), ("Campaign", ["elect", "shared", "value"])])
def test_the_services_share_queues_with_etcdctl(client: Client, agent: Agent, method: str, words: list[str]) -> None:
    name, lease = words[1].encode(), grant(client)
    client.call(method, name=name, lease=lease)
    with subprocess.Popen(etcdctl_command(agent.address, *words), stdout=subprocess.PIPE) as process:
        try:
            wait_for_queue(client, name, 2)
            last = client.start(method, name=name, lease=grant(client))
            wait_for_queue(client, name, 3)
            client.call("LeaseRevoke", ID=lease)
            assert process.stdout is not None
            assert process.stdout.readline().startswith(name + b"/")
            assert not last.done()
            process.send_signal(signal.SIGINT)
            last.result()
        finally:
            process.kill()


# --- Failures of servers ---


def test_watches_and_locks_survive_a_change_of_leader(cluster: Cluster) -> None:
    leader, (one, other) = cluster.leader(), cluster.followers()
    with Client(one.address) as reader, Client(other.address) as writer:
        stream = watch(reader, b"failover")
        key = writer.call("Lock", name=b"held", lease=grant(writer)).key
        waiting = reader.start("Lock", name=b"held", lease=grant(reader))
        wait_for_queue(reader, b"held", 2)
        revisions = [put(writer, b"failover") for _ in range(5)]
        leader.kill()
        cluster.leader()
        revisions += [put(writer, b"failover") for _ in range(5)]
        assert read_revisions(stream, 10) == revisions
        writer.call("Unlock", key=key)
        assert waiting.result().key
    leader.start().ready()


def test_etcdctl_resumes_after_the_restart_of_its_follower(cluster: Cluster) -> None:
    follower = cluster.followers()[0]
    with Client(cluster.leader().address) as writer:
        command = etcdctl_command(follower.address, "watch", "resume", f"--rev={put(writer, b'resume', b'1')}")
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                lines = [process.stdout.readline() for _ in range(3)]
                follower.kill()
                put(writer, b"resume", b"2")
                follower.start().ready()
                put(writer, b"resume", b"3")
                lines += [process.stdout.readline() for _ in range(6)]
            finally:
                process.kill()
    assert lines[2::3] == [b"1\n", b"2\n", b"3\n"]


def test_only_streams_that_require_a_leader_end_without_one(cluster: Cluster) -> None:
    leader, (remaining, other) = cluster.leader(), cluster.followers()
    with Client(remaining.address, hasleader="true") as strict, Client(remaining.address) as patient:
        ending, staying = watch(strict, b"alone"), watch(patient, b"alone")
        try:
            for server in (leader, other):
                server.signal(signal.SIGSTOP)
            with pytest.raises(grpc.RpcError, match="etcdserver: no leader"):
                ending.receive()
            staying.send(progress_request={})
            assert staying.receive().watch_id == -1
        finally:
            for server in (leader, other):
                server.signal(signal.SIGCONT)
