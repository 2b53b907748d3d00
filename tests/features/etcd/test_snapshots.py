"""Snapshots in etcd's format, as the real etcdutl and etcd read them, and hashes."""

import base64
import json
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from discovery.features.etcd.api.export import bbolt
from discovery.features.etcd.api.export.buckets import StoreView, hash_buckets
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.store import EtcdStore
from tests.features.etcd.state.helpers import RandomOperations, Store, etcd_of, finish
from tests.framework.features.etcd.helpers import (
    ALL_KEYS,
    ETCD_PORT,
    Client,
    etcdctl,
    etcdutl,
    read_events,
    run_etcd_agent,
    run_real_etcd,
)
from tests.framework.waiting import TIMEOUT_SECONDS


def read_status(file: Path) -> Any:
    """Return the summary of a file. etcdutl also checks the structure of its pages."""
    return json.loads(etcdutl("status", file, "--write-out=json"))


@contextmanager
def restore_into_etcd(file: Path) -> Iterator[str]:
    read_status(file)
    etcdutl("restore", file, f"--data-dir={file.parent / 'etcd'}")
    with run_real_etcd(file.parent, "--heartbeat-interval=10", "--election-timeout=100") as address:
        yield address


def hash_store(store: EtcdStore) -> int:
    view = StoreView(store)
    finish(view.prepare())
    return int(finish(hash_buckets(view.data_buckets())))


def test_etcd_starts_from_an_empty_snapshot_of_the_gateway(tmp_path: Path) -> None:
    file = tmp_path / "backup.db"
    with run_etcd_agent(tmp_path) as agent:
        url = f"http://{agent.address}:{ETCD_PORT}/v3/maintenance/snapshot"
        with urllib.request.urlopen(url, b"{}", TIMEOUT_SECONDS) as response:
            file.write_bytes(b"".join(base64.b64decode(json.loads(line)["result"]["blob"]) for line in response))
    with restore_into_etcd(file) as address, Client(address) as etcd:
        assert etcd.call("Put", key=b"a").header.revision == 2


def test_etcd_serves_the_state_at_the_start_of_the_snapshot(client: Client, tmp_path: Path) -> None:
    for lease in (2**63 - 1, 7):
        client.call("LeaseGrant", ID=lease, TTL=3600)
    for number in range(24):
        client.call("Put", key=b"large/%d" % number, value=bytes([number]) * 1_000_000)
    revisions = []
    for number in range(8):
        puts = [{"request_put": {"key": b"\xff%d" % key, "value": b"%d" % number * key * 9}} for key in range(128)]
        revisions.append(client.call("Txn", success=puts).header.revision)
    client.call("DeleteRange", key=b"\xff1", range_end=b"\xff2")
    first, last = revisions[1], client.call("Put", key=b"leased", lease=7).header.revision
    client.call("Compact", revision=first)
    pairs = {revision: client.call("Range", revision=revision, **ALL_KEYS).kvs for revision in (first, last)}
    events = read_events(client, first, last)

    # The file exceeds all buffers, so the server pauses until the client reads on.
    stream = client.call("Snapshot")
    head = next(stream)
    client.call("LeaseRevoke", ID=7)
    client.call("Compact", revision=client.call("DeleteRange", **ALL_KEYS).header.revision)
    client.call("Defragment")
    file = tmp_path / "backup.db"
    file.write_bytes(b"".join(response.blob for response in (head, *stream)))

    status = read_status(file)
    assert (status["revision"], status["totalSize"]) == (last, len(head.blob) + head.remaining_bytes)
    with restore_into_etcd(file) as address, Client(address) as etcd:
        assert all(etcd.call("Range", revision=revision, **ALL_KEYS).kvs == pairs[revision] for revision in pairs)
        assert read_events(etcd, first, last) == events
        assert "has been compacted" in etcdctl(address, "get", "a", f"--rev={first - 1}", succeeds=False)
        assert {lease.ID for lease in etcd.call("LeaseLeases").leases} == {7, 2**63 - 1}
        restored = etcd.call("LeaseTimeToLive", ID=7, keys=True)
        assert (restored.grantedTTL, restored.keys) == (3600, [b"leased"])
        assert etcd.call("DeleteRange", **ALL_KEYS).header.revision == last + 1
        etcd.call("Compact", revision=last + 1, physical=True)
        etcd.call("Defragment")


def test_restore_ends_a_running_snapshot(tmp_path: Path) -> None:
    with run_etcd_agent(tmp_path) as agent, Client(agent.address) as client:
        empty = agent.exchange("GET", "/v1/snapshot")[2]
        for number in range(24):
            client.call("Put", key=b"large/%d" % number, value=bytes([number]) * 1_000_000)
        stream = client.call("Snapshot")
        next(stream)
        agent.exchange("PUT", "/v1/snapshot", empty)
        with pytest.raises(grpc.RpcError, match="a snapshot is replacing the state"):
            list(stream)


def test_etcd_enforces_the_saved_users_and_roles(tmp_path: Path) -> None:
    file = tmp_path / "backup.db"
    setup = ["user add root:secret", "user grant-role root root", "user add ann:word", "user add host --no-password", "put a/1 x"]
    setup += ["role add reader", "role grant-permission reader read a/ --prefix", "role grant-permission reader write b"]
    queries = [(*each.split(), "--user=root:secret") for each in ("auth status", "user list", "user get ann --detail")]
    with run_etcd_agent(tmp_path) as agent:
        for command in (*setup, "user grant-role ann reader", "auth enable"):
            etcdctl(agent.address, *command.split())
        expected = [etcdctl(agent.address, *query) for query in queries]
        assert "permission denied" in etcdctl(agent.address, "--user=ann:word", "snapshot", "save", str(file), succeeds=False)
        etcdctl(agent.address, "--user=root:secret", "snapshot", "save", str(file))
    with restore_into_etcd(file) as address:
        assert [etcdctl(address, *query) for query in queries] == expected
        assert etcdctl(address, "--user=ann:word", "get", "a/1") == "a/1\nx\n"
        etcdctl(address, "--user=ann:word", "put", "b", "y")
        assert "permission denied" in etcdctl(address, "--user=ann:word", "put", "a/1", "y", succeeds=False)


def test_trees_of_any_height_are_valid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bbolt, "_CHILDREN_PER_BRANCH", 2)
    # The sizes are around that of a row which fills a page exactly.
    rows = [(b"%04d" % number, bytes(4058 + number % 5)) for number in range(40)]
    buckets = {b"%0200d" % count: rows[:count].copy for count in range(40)}
    file = tmp_path / "trees.db"
    file.write_bytes(b"".join(bbolt.encode_file(buckets, finish(bbolt.measure(buckets)))))
    assert read_status(file)["totalKey"] == sum(range(40))


def test_hash_of_a_revision_ignores_later_writes_until_it_is_compacted(client: Client) -> None:
    old = client.call("Put", key=b"a").header.revision
    before = client.call("HashKV").hash
    new = client.call("Put", key=b"a").header.revision
    assert client.call("HashKV", revision=old).hash == before != client.call("HashKV").hash
    client.call("Compact", revision=new)
    assert client.call("HashKV", revision=new).compact_revision == new
    for revision, error in ((old, "has been compacted"), (new + 1, "future revision")):
        with pytest.raises(grpc.RpcError, match=error):
            client.call("HashKV", revision=revision)


def test_hash_is_equal_on_a_server_that_has_installed_a_raft_snapshot() -> None:
    store, copy, revisions = Store(), Store(), [1]
    operations = RandomOperations(Random(1), revisions)
    for _ in range(20):
        for _ in range(50):
            store.write(operations.any())
            revisions[:] = [*revisions[-5:], etcd_of(store).revision]
        copy.restore([store.save()])
        assert hash_store(etcd_of(copy)) == hash_store(etcd_of(store))


def test_hash_never_sees_a_part_of_a_command() -> None:
    store = Store()
    for number in range(1200):
        store.write(o.Put(b"%d" % number))
    etcd = etcd_of(store)
    for operation in (o.DeleteRange(b"\0", o.NO_END), o.Compact(etcd.revision + 1)):
        before = hash_store(etcd)
        steps = etcd.apply(o.encode(o.Request(operation)), 5000)
        assert isinstance(steps, Iterator)
        during = {hash_store(etcd) for _ in steps}
        assert during
        assert during <= {before, hash_store(etcd)}
