"""A hung data directory delays only the requests that promise durability. The tests freeze real file systems."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest

from tests.framework.agents import Agent, Cluster, background, running
from tests.framework.waiting import until
from tests.framework.workloads.stall_observers import DURATIONS, create_gossip_key, run_applications

pytestmark = pytest.mark.processes("disks")

# The shell thaws the file system when its input closes, so even a killed test leaves no frozen process behind.
_HOLD_MOUNT = 'mkfs.ext4 -q "$1.image" 256m >&2 && mount -o loop "$1.image" "$1" && { echo mounted; read _; fsfreeze -u "$1"; }'


@contextmanager
def own_disk(agent: Agent) -> Iterator[None]:
    """Give an agent a mount namespace in which its data directory is a file system of its own."""
    agent.data_dir.mkdir()
    command = ["unshare", "--mount", "sh", "-c", _HOLD_MOUNT, "sh", str(agent.data_dir)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True) as holder:
        assert holder.stdout is not None
        if not holder.stdout.readline():
            pytest.skip(f"needs the permission to mount a loop device: {holder.communicate()[1].decode()}")
        agent.prefix = ["nsenter", f"--target={holder.pid}", "--mount"]
        yield


@contextmanager
def frozen_disk(agent: Agent) -> Iterator[None]:
    # On an ordinary directory, fsfreeze would freeze the machine's own file system.
    subprocess.run([*agent.prefix, "mountpoint", "--quiet", agent.data_dir], check=True)
    subprocess.run([*agent.prefix, "fsfreeze", "--freeze", agent.data_dir], check=True)
    try:
        yield
    finally:
        subprocess.run([*agent.prefix, "fsfreeze", "--unfreeze", agent.data_dir], check=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    tokens = 'enable_token_persistence = true tokens { initial_management = "root" default = "root" }'
    flags = [f"-encrypt={create_gossip_key()}", f'-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}']
    cluster = Cluster(tmp_path_factory.mktemp("disks"), 3, clients=1, flags=flags)
    with ExitStack() as stack:
        for agent in cluster.agents:
            stack.enter_context(own_disk(agent))
        yield stack.enter_context(running(cluster))


@pytest.mark.parametrize("seconds", DURATIONS)
@pytest.mark.parametrize("role", ["client", "follower", "leader"])
def test_applications_survive_a_hung_disk(cluster: Cluster, role: str, seconds: int) -> None:
    victim = {"client": cluster.clients[0], "follower": cluster.followers()[0], "leader": cluster.leader()}[role]
    with run_applications(victim, cluster.leader() if role == "client" else cluster.clients[0]) as applications:
        with frozen_disk(victim):
            applications.verify_stall(seconds)
        applications.verify_recovery()


def test_durable_changes_report_an_unknown_outcome_until_the_disk_returns(cluster: Cluster) -> None:
    [client] = cluster.clients
    key = create_gossip_key()
    client.http("PUT", "/v1/agent/service/register", {"Name": "stored"})
    changes = [
        ("PUT", "/v1/agent/service/register", {"Name": "late"}),
        ("PUT", "/v1/agent/token/agent", {"Token": "root"}),
        ("POST", "/v1/operator/keyring", {"Key": key}),
    ]
    with frozen_disk(client), background() as threads:
        responses = list(threads.map(lambda change: client.status_of(*change, timeout=60), changes))
        assert [status for status, _, _ in responses] == [500, 500, 500]
        assert all(b"outcome unknown" in text for _, _, text in responses[:2])
        client.http("PUT", "/v1/agent/service/register", {"Name": "stored"})
        client.http("PUT", "/v1/agent/reload")
        until(lambda: "the disk of the data directory does not respond" in client.log(), "the log to name the disk")
    until(lambda: all(client.exchange(*change) for change in changes), "the changes to be confirmed")
    client.kill()
    assert "late" in client.start().ready().http("GET", "/v1/agent/services")
    assert key.encode() in subprocess.check_output([*client.prefix, "cat", client.data_dir / "serf/local.keyring"])


def test_doctor_names_the_hung_disk_and_exits(cluster: Cluster) -> None:
    [client] = cluster.clients
    command = [*client.prefix, *client.program, "doctor", *client.command()[client.command().index("agent") + 1 :]]
    with ExitStack() as stack, frozen_disk(client):
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        report, _ = process.communicate(timeout=90)
    assert report.startswith(f"error    disk           A disk on this machine is hung: writes in {client.data_dir} ")


@pytest.mark.long
def test_sigterm_does_not_wait_for_a_hung_disk(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    with ExitStack() as stack:
        for agent in cluster.agents:
            agent.flags += (f"-pid-file={agent.data_dir}/pid",)
            stack.enter_context(own_disk(agent))
        stack.enter_context(running(cluster))
        processes = [psutil.Process(agent.process.pid) for agent in cluster.agents if agent.process]
        for agent in cluster.agents:
            stack.enter_context(frozen_disk(agent))
        for agent in cluster.agents:
            agent.signal(signal.SIGTERM)
        # The kernel keeps a process that has exited until its threads return from the frozen file system.
        until(lambda: all(each.status() == psutil.STATUS_ZOMBIE for each in processes), "the agents to exit", 60)
