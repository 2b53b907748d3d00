"""Clusters with ranges, on both back ends."""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import psutil

from tests.framework.agents import HTTP_PORT, Agent, Cluster, current_back_end
from tests.framework.command_line import run
from tests.framework.virtual.agents import list_children
from tests.framework.waiting import until

ZONES = "abc"
SETTLE_SECONDS = 90.0
"""Time limit for a change of ranges, which starts several processes one after the other."""


class RangeCluster(Cluster):
    """Cluster whose servers are in the zones a, b, c, a, ..., and start one range process at most.

    With ACLs, `flags` must give the agents a default token that may operate ranges.
    `settings` is HCL for the block `ranges`.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        clients: int = 0,
        flags: Sequence[str] = (),
        settings: str = "",
        addresses: Sequence[str] = (),
    ) -> None:
        super().__init__(directory, size, clients=clients, flags=flags, addresses=addresses)
        for number, server in enumerate(self.servers):
            zone = ZONES[number % len(ZONES)]
            server.flags = (
                *server.flags,
                f"-node-meta=zone:{zone}",
                "-hcl=ranges { processes = 1 }",
                f"-hcl=ranges {{ {settings} }}",
            )

    def _find_running(self) -> Agent:
        return next(server for server in self.servers if server.process is not None)

    def list_ranges(self) -> Any:
        """Return the reply of `/v1/operator/range/list`."""
        return self._find_running().http("GET", "/v1/operator/range/list")

    def create(self, prefix: str, **settings: object) -> Any:
        """Declare a ranged prefix, and return its first range when it is healthy. `settings` has fields such as `MaxSize`.

        The range has three replicas unless `settings` says otherwise, so that a larger cluster has spare servers.
        """
        self._send("POST", prefix, {"Replicas": 3} | settings)
        return self.wait_until_healthy(prefix)

    def delete(self, prefix: str) -> None:
        """Move the keys of a ranged prefix back into the main group, and wait for that."""
        self._send("DELETE", prefix, None)
        until(lambda: not self._get_state(prefix), f"the end of {prefix}", SETTLE_SECONDS)

    def _get_state(self, prefix: str) -> str:
        return next((each["State"] for each in self.list_ranges()["Prefixes"] if each["Prefix"] == prefix), "")

    def _send(self, method: str, prefix: str, body: object) -> None:
        status, _, text = self._find_running().status_of(method, f"/v1/operator/range/prefix/{prefix}", body)
        assert status == 200, text

    def wait_until_healthy(self, prefix: str) -> Any:
        """Wait until a prefix is ready and its ranges have all their replicas. Return the first range."""

        def find() -> Any:
            listed = self.list_ranges()
            declared = next(each for each in listed["Prefixes"] if each["Prefix"] == prefix)
            ranges = [each for each in listed["Ranges"] if each["Prefix"] == prefix]
            wanted = min(declared["Replicas"], len(self.servers))
            is_complete = all(each["Healthy"] and [r["Voter"] for r in each["Replicas"]] == [True] * wanted for each in ranges)
            return declared["State"] == "ready" and is_complete and ranges and ranges[0]

        return until(find, f"{prefix} to be healthy", SETTLE_SECONDS)

    def find_range_leader(self, prefix: str) -> Agent:
        """Return the server with the leader of the first range of a prefix, when the prefix is healthy."""
        name = self.wait_until_healthy(prefix)["Leader"]
        return next(server for server in self.servers if server.name == name)


def run_command(agent: Agent, *arguments: str, must_succeed: bool = True) -> str:
    """Run a command of the program against an agent, and return its output. Raises `AssertionError` with its errors."""
    address = f"{agent.address}:{HTTP_PORT}"
    if current_back_end().is_virtual:
        code, out, err = run(*arguments, address=address)
        assert not must_succeed or code == 0, err
        return out
    environment = {**os.environ, "CONSUL_HTTP_ADDR": address}
    result = subprocess.run(
        [*agent.program, *arguments], env=environment, capture_output=True, text=True, timeout=2 * SETTLE_SECONDS, check=False
    )
    assert not must_succeed or result.returncode == 0, result.stderr
    return result.stdout


def list_range_processes(server: Agent) -> list[psutil.Process]:
    """Return the range processes of a running server. In virtual time, they have only `kill`, `suspend` and `resume`."""
    assert server.process is not None
    if current_back_end().is_virtual:
        return cast(list[psutil.Process], list_children(server))
    found = []
    for child in psutil.Process(server.process.pid).children():
        with contextlib.suppress(psutil.NoSuchProcess):
            if "discovery.features.ranges.process" in child.cmdline():
                found.append(child)
    return found


def kill_with_range_processes(server: Agent) -> None:
    """Kill a server, and wait until its range processes no longer use their directories."""

    def has_ended(process: psutil.Process) -> bool:
        try:
            return bool(process.status() == psutil.STATUS_ZOMBIE)
        except psutil.NoSuchProcess:
            return True

    processes = [] if current_back_end().is_virtual else list_range_processes(server)
    server.kill()
    until(lambda: all(map(has_ended, processes)), f"the range processes of {server.name} to end")


def list_replica_directories(server: Agent) -> list[Path]:
    return sorted(server.data_dir.glob("ranges/range-*"))


@contextlib.contextmanager
def run_ranges(cluster: RangeCluster, *prefixes: str) -> Iterator[RangeCluster]:
    """Start a cluster with ranged prefixes. Its range processes end with their servers."""
    try:
        cluster.start()
        for prefix in prefixes:
            cluster.create(prefix)
        yield cluster
    finally:
        cluster.stop()


def elect(server: Agent) -> None:
    server.http("POST", f"/v1/operator/raft/transfer-leader?id={(server.data_dir / 'node-id').read_text()}")


def gather_leaders(cluster: RangeCluster) -> Agent:
    """Let the server that leads the range of `r/` lead the main group too, and return it."""
    server = cluster.find_range_leader("r/")
    if cluster.leader() is not server:
        elect(server)
    until(lambda: cluster.leader() is server, "the transfer")
    return server


def get_range(cluster: RangeCluster) -> Any:
    return cluster.list_ranges()["Ranges"][0]


def list_replica_ids(cluster: RangeCluster) -> set[int]:
    return {each["ID"] for each in get_range(cluster)["Replicas"]}


def count_voters(agent: Agent) -> int:
    return sum(each["Voter"] for each in agent.http("GET", "/v1/operator/raft/configuration")["Servers"])


def wait_for_holders(cluster: RangeCluster, *, without: Sequence[Agent] = ()) -> list[Agent]:
    """Wait until the range has three healthy replicas on other servers than `without`, and return their servers."""

    def find() -> list[Agent]:
        found = get_range(cluster)
        names = {each["Server"] for each in found["Replicas"]} - {each.name for each in without}
        is_placed = found["State"] == "healthy" and len(names) == 3
        return [server for server in cluster.servers if is_placed and server.name in names]

    return until(find, f"three replicas, none on {[each.name for each in without]}", SETTLE_SECONDS)
