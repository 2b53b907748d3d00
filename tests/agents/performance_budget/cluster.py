"""Three servers and two client agents with TLS and ACLs in virtual time, whose work can be counted.

An unrelated change of the source alters the random numbers and the moments of the timers. It must not alter the figures. So the
leader is always the same server, client agents always ask the same follower, and only the cheapest of several repetitions
counts. That is the one in which no heartbeat or gossip message happened to be due.
"""

import asyncio
import contextlib
import math
import random
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final
from unittest import mock

from discovery.daemon import server_settings
from discovery.transport.rpc import server_selection
from discovery.transport.rpc.server_selection import ServerList
from tests.framework.virtual.agents import run_virtual_agents
from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Part

from .counting import Work, count_work

TOKEN: Final = "00000000-0000-4000-8000-0000000000b1"
"""Token of the application. A management token would skip most checks of permissions."""
REPETITIONS: Final = range(6)
_RULES: Final = """
    key_prefix "app/" { policy = "write" } service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }
    service_prefix "job" { policy = "write" intentions = "write" } node_prefix "ext" { policy = "write" }
    session_prefix "" { policy = "write" } query_prefix "" { policy = "read" } event_prefix "job" { policy = "write" }
"""
_AFTERMATH_SECONDS: Final = 0.02
"""Time after an operation in which the followers apply its write, and watchers send their next queries."""
_PAUSE_SECONDS: Final = 0.117
"""Time between two repetitions. No period of a timer is a multiple of it."""
_START_SECONDS: Final = 20
_COORDINATE_SECONDS: Final = 30.0
"""Period of the leader's writes of coordinates. With so few agents, chance would decide which of the usual periods have one."""


class _Settings(Part):
    def __init__(self, fleet: Fleet, hcl: str, server_hcl: str) -> None:
        super().__init__(fleet)
        self._hcl, self._server_hcl = hcl, server_hcl

    def configure(self, machine: Machine) -> None:
        # The simulation shortens these times, and the budget is for the defaults.
        for key in ("performance", "raft_snapshot_threshold", "raft_trailing_logs", "raft_snapshot_interval"):
            machine.config.pop(key, None)
        machine.flags += tuple(f"-hcl={text}" for text in (self._hcl, self._server_hcl * machine.is_server) if text)


class CountedCluster:
    """Running agents. Applications use `client`, and the instances that they look up are on `other_client`."""

    def __init__(self, fleet: Fleet) -> None:
        async def get_loop() -> asyncio.AbstractEventLoop:
            return asyncio.get_running_loop()

        self.fleet, self.leader = fleet, fleet.servers[-1]
        self.client, self.other_client = (machine for machine in fleet.machines if not machine.is_server)
        self._test_loop = fleet.run(get_loop())
        self.samples: list[Work] = []

    def call(self, machine: Machine, method: str, path: str, body: object = None) -> Any:
        """Send a request of the application, which must succeed. Return the decoded response."""
        return self.fleet.call(machine, method, path, body, token=TOKEN)

    @contextlib.contextmanager
    def counting(self, *, after_seconds: float = _PAUSE_SECONDS, aftermath_seconds: float = _AFTERMATH_SECONDS) -> Iterator[None]:
        """Wait, and then add the work of a block to `samples`, with the work that it causes shortly afterwards."""
        self.fleet.sleep(after_seconds)
        with count_work(self._test_loop) as work:
            yield
            self.fleet.sleep(aftermath_seconds)
        self.samples.append(work)


@contextlib.contextmanager
def run_cluster(*, hcl: str = "", server_hcl: str = "", seed: int = 0) -> Iterator[CountedCluster]:
    """Start the agents. `hcl` is further configuration for all of them, and `server_hcl` for the servers."""
    update = ServerList.update

    def update_in_order(servers: ServerList, addresses: Sequence[str]) -> list[str]:
        removed = update(servers, addresses)
        servers.prefer(min(addresses, default=""))
        return removed

    with (
        tempfile.TemporaryDirectory() as directory,
        run_virtual_agents(seed) as back_end,
        mock.patch.multiple(ServerList, update=update_in_order, rebalance=lambda _: None),
        mock.patch.object(server_selection, "BUSY_REQUESTS", math.inf),
        mock.patch.object(server_settings, "COORDINATE_UPDATE_PERIOD", _COORDINATE_SECONDS),
    ):
        fleet = Fleet(Path(directory), back_end, random.Random(0))
        fleet.sizes = {"dc1": 3}
        fleet.policies, fleet.tokens = fleet.policies | {"app": _RULES}, {**fleet.tokens, TOKEN: "app"}
        fleet.parts = [_Settings(fleet, hcl, server_hcl)]
        with fleet.running():
            while len(fleet.machines) < 5:
                fleet.start(fleet.add_machine(is_server=False))
            cluster = CountedCluster(fleet)
            if fleet.find_leader() is not cluster.leader:
                fleet.call(cluster.leader, "POST", f"/v1/operator/raft/transfer-leader?id={cluster.leader.config['node_id']}")
            fleet.sleep(_START_SECONDS)
            assert fleet.find_leader() is cluster.leader
            yield cluster
