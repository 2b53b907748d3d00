"""The snapshots of the agent contain the data of etcd's API."""

import subprocess
import sys
from pathlib import Path

from tests.cluster.agents import TIMEOUT_SECONDS, Agent

from .helpers import Client, etcdctl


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
