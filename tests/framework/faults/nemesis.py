"""Sequences of faults for clusters on either back end. Each step waits until the clients have made progress."""

import contextlib
import random
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, current_back_end, running
from tests.framework.network import Network, can_create_namespaces, network
from tests.framework.virtual.agents import current_links
from tests.framework.waiting import until
from tests.framework.workloads.kv_load import Load

TIMEOUT_SECONDS = 60.0

KEEP_FAILED_SERVERS = "-hcl=autopilot { cleanup_dead_servers = false }"
"""Failed servers stay voters, so that the quorum does not depend on the speed of this machine."""

needs_namespaces = pytest.mark.skipif(not can_create_namespaces(), reason="this machine does not allow network namespaces")


class _VirtualNetwork:
    """The partitions of `Network` for agents in virtual time."""

    def __init__(self, hosts: Sequence[Agent]) -> None:
        self._hosts = hosts
        self._links = current_links()

    def partition(self, sources: Sequence[int], targets: Sequence[int], *, both_ways: bool = True) -> None:
        self._links.silence([self._hosts[each] for each in sources], [self._hosts[each] for each in targets], both_ways=both_ways)

    def heal(self) -> None:
        self._links.heal_all()


class NetworkedCluster(Cluster):
    """Cluster whose servers run on separate hosts of `net`, or without it in virtual time."""

    def __init__(self, directory: Path, size: int, net: Network | None, flags: Sequence[str]) -> None:
        super().__init__(
            directory, size, addresses=net.addresses if net else (), flags=[SHORT_TIMEOUTS, KEEP_FAILED_SERVERS, *flags]
        )
        self.network = net or _VirtualNetwork(self.servers)
        for host, server in enumerate(self.servers):
            server.prefix = net.prefix(host) if net else []

    def host_of(self, server: Agent) -> int:
        return self.servers.index(server)


@contextlib.contextmanager
def running_on_network(directory: Path, size: int, *flags: str) -> Iterator[NetworkedCluster]:
    hosts = contextlib.nullcontext() if current_back_end().is_virtual else network(size)
    with hosts as net, running(NetworkedCluster(directory, size, net, flags)) as cluster:
        assert isinstance(cluster, NetworkedCluster)
        yield cluster


def wait_for_writes(load: Load, count: int, what: str) -> None:
    """Wait until `count` more writes have succeeded."""
    reached = load.succeeded() + count
    until(lambda: load.succeeded() >= reached, f"{count} writes {what}", TIMEOUT_SECONDS)


def kill_servers(cluster: Cluster, load: Load) -> None:
    """Kill and restart the leader, a follower, and then the new leader."""
    wait_for_writes(load, 20, "before the first failure")
    for victim in _choose_victims(cluster, load.seed):
        victim.kill()
        wait_for_writes(load, 10, f"after {victim.name} was killed")
        victim.start().ready()


def pause_servers(cluster: Cluster, load: Load) -> None:
    """Stop and continue the leader, a follower, and then the new leader."""
    wait_for_writes(load, 20, "before the first failure")
    for victim in _choose_victims(cluster, load.seed):
        victim.signal(signal.SIGSTOP)
        wait_for_writes(load, 10, f"while {victim.name} is paused")
        victim.signal(signal.SIGCONT)
        wait_for_writes(load, 10, f"after {victim.name} continued")


def _choose_victims(cluster: Cluster, seed: int) -> Iterator[Agent]:
    yield cluster.leader()
    yield random.Random(seed).choice(cluster.followers())
    yield cluster.leader()


def partition_servers(cluster: NetworkedCluster, load: Load) -> None:
    """Put the leader into the largest minority. Then drop only the outgoing packets of the next leader."""
    net, size = cluster.network, len(cluster.servers)
    wait_for_writes(load, 20, "before the first failure")
    leader = cluster.host_of(cluster.leader())
    hosts = [(leader + offset) % size for offset in range(size)]
    net.partition(hosts[: size // 2], hosts[size // 2 :])
    wait_for_writes(load, 15, "while the leader is in the minority")
    load.read_without_quorum(cluster.servers[leader])
    net.heal()
    wait_for_writes(load, 15, "after the network healed")
    leader = cluster.host_of(cluster.leader())
    net.partition([leader], [host for host in hosts if host != leader], both_ways=False)
    wait_for_writes(load, 15, "while the other servers do not receive messages of the leader")
    net.heal()
    wait_for_writes(load, 10, "after the network healed again")


def kill_zones(cluster: Cluster, load: Load) -> None:
    """Divide five servers into zones of one, two and two. Each zone fails once."""
    wait_for_writes(load, 20, "before the first failure")
    for zone in (cluster.servers[4:], cluster.servers[:2], cluster.servers[2:4]):
        for server in zone:
            server.kill()
        wait_for_writes(load, 10, f"without {' and '.join(server.name for server in zone)}")
        for server in zone:
            server.start()
        for server in zone:
            server.ready()
