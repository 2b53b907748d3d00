"""Five servers in three zones and a client agent, each on a host of a virtual network."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

from tests.framework.agents import SHORT_TIMEOUTS, Agent
from tests.framework.features.ranges import SETTLE_SECONDS, ZONES, RangeCluster, list_range_processes
from tests.framework.network import Network, network
from tests.framework.waiting import until

SERVERS = 5
PREFIX = "t/"
KEY_GROUPS = tuple(f"{PREFIX}{number}/" for number in range(8))
SPLIT_SIZE = 64 << 10


class ZonedCluster(RangeCluster):
    """Cluster on `net`. `settings` is HCL for the block `ranges`."""

    def __init__(self, directory: Path, net: Network, flags: Sequence[str], settings: str) -> None:
        flags = ("-log-level=info", SHORT_TIMEOUTS, *flags)
        super().__init__(directory, SERVERS, clients=1, flags=flags, settings=settings, addresses=net.addresses[:SERVERS])
        self.network = net
        self.client = self.clients[0]
        self.client.address = self.client.advertised = net.addresses[SERVERS]
        for host, agent in enumerate(self.agents):
            agent.prefix = net.prefix(host)

    def find_server(self, name: str) -> Agent:
        return next(server for server in self.servers if server.name == name)

    def list_zone(self, server: Agent) -> list[Agent]:
        """Return the servers in the zone of `server`."""
        return self.servers[self.servers.index(server) % len(ZONES) :: len(ZONES)]

    def wait_until_settled(self) -> list[Any]:
        """Wait until all ranges have three healthy replicas and no change is in progress. Return the ranges."""

        def find() -> list[Any]:
            ranges: list[Any] = self.list_ranges()["Ranges"]
            if any(each["State"] != "healthy" for each in ranges):
                raise ValueError({each["ID"]: each["State"] for each in ranges})
            return ranges

        return until(find, "all ranges to be healthy", SETTLE_SECONDS)


def crash(server: Agent) -> None:
    """Kill a server together with its range processes, which would otherwise hand over their leaderships."""
    for process in list_range_processes(server):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    server.kill()


@contextlib.contextmanager
def run_zones(directory: Path, *flags: str, settings: str) -> Iterator[ZonedCluster]:
    """Start a cluster in which `PREFIX` is a ranged prefix with depth 1. Logs and data are in `directory`."""
    with network(SERVERS + 1) as net:
        cluster = ZonedCluster(directory, net, flags, settings)
        try:
            cluster.start()
            cluster.create(PREFIX, Depth=1, SplitSize=SPLIT_SIZE)
            yield cluster
        finally:
            cluster.stop()
