"""The snapshots of the agent contain the data of etcd's API."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from discovery.cli.commands import operator_recover
from discovery.features.etcd.rpc import install
from discovery.features.etcd.state import operations as o
from discovery.replication.peers_file import PEERS_FILE
from tests.framework.agents import Agent
from tests.framework.features.etcd.helpers import Client, etcdctl, run_etcd_agent, write
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import TIMEOUT_SECONDS, until


def run_snapshot_command(*words: str | Path) -> None:
    subprocess.run([sys.executable, "-m", "discovery", "snapshot", *words], check=True, timeout=TIMEOUT_SECONDS)


def test_restore_brings_back_keys_and_leases_and_cancels_watches(agent: Agent, client: Client, tmp_path: Path) -> None:
    address, backup = f"-http-addr={agent.address}:8500", tmp_path / "backup.snap"
    client.call("LeaseGrant", ID=7, TTL=3600)
    etcdctl(agent.address, "put", "a", "saved", "--lease=7")
    run_snapshot_command("save", address, backup)
    run_snapshot_command("inspect", backup)
    revision = client.call("LeaseRevoke", ID=7).header.revision
    watch = client.open("Watch")
    watch.send(create_request={"key": b"a"})
    assert watch.receive().created

    run_snapshot_command("restore", address, backup)
    assert watch.receive().compact_revision > revision
    assert client.call("LeaseTimeToLive", ID=7, keys=True).keys == [b"a"]
    agent.kill()
    agent.start().ready()
    assert etcdctl(agent.address, "get", "a") == "a\nsaved\n"
    assert "has been compacted" in etcdctl(agent.address, "get", "a", f"--rev={revision}", succeeds=False)


def test_watchers_of_lost_clusters_end_as_compacted(agent: Agent, client: Client, tmp_path: Path) -> None:
    client.call("Put", key=b"saved")
    archive = agent.exchange("GET", "/v1/snapshot")[2]
    etcd_file = b"".join(response.blob for response in client.call("Snapshot"))
    seen = max(client.call("Put", key=b"lost").header.revision for _ in range(20))
    for name, backup in (("second", archive), ("third", etcd_file)):
        (tmp_path / name).mkdir()
        with run_etcd_agent(tmp_path / name) as new, Client(new.address) as new_client:
            until(lambda: not new_client.start("Range", key=b"lost").exception(), "etcd's API")
            early, late = new_client.open("Watch"), new_client.open("Watch")
            early.send(create_request={"key": b"lost", "start_revision": seen + 1})
            assert early.receive().created
            new.http("PUT", "/v1/snapshot", backup)
            late.send(create_request={"key": b"lost", "start_revision": seen + 1})
            assert late.receive().created
            assert early.receive().compact_revision == late.receive().compact_revision > seen
            seen = new_client.call("Put", key=b"lost").header.revision


@pytest.mark.parametrize("uses_peers_file", [False, True])
async def test_recovery_continues_above_the_revisions_of_the_lost_majority(tmp_path: Path, uses_peers_file: bool) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, [survivor, other] = await cluster.leader(), await cluster.followers()
        backend = await leader.server.context.load_feature(install)
        await write(backend, o.Put(b"kept"))
        await cluster.wait_for_replication()
        await survivor.stop()
        await write(backend, *[o.Put(b"lost")] * 50)
        seen = backend.store.revision
        await asyncio.gather(leader.stop(), other.stop())
        for node in cluster.nodes:
            cluster.pool.reap(node.name)
        if uses_peers_file:
            (survivor.directory / PEERS_FILE).write_text(json.dumps([{"id": survivor.id, "address": survivor.address}]))
        else:
            assert await asyncio.to_thread(operator_recover.run, ["-yes", str(survivor.directory)]) == 0

        revisions = set()
        for _ in range(2):
            await survivor.restart()
            backend = await (await cluster.leader()).server.context.load_feature(install)
            assert backend.store.get(b"kept")
            assert backend.store.revision == backend.store.compact_revision > seen + 1
            revisions.add(backend.store.revision)
        assert len(revisions) == 1
