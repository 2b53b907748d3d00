"""Measure how soon ranges recover from failures, with the default timeouts. It needs the right to create network namespaces."""

import argparse
import contextlib
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

from tests.framework.agents import Agent
from tests.framework.features.ranges import SETTLE_SECONDS, list_range_processes
from tests.framework.waiting import until

from .cluster import KEY_GROUPS, ZonedCluster, crash, run_zones
from .load import send

_DEFAULT_TIMEOUTS = "-hcl=performance { raft_multiplier = 5 }"
_REPAIR_AFTER_SECONDS = 15
_FIRST_GROUPS = KEY_GROUPS[::3]
"""First key group of each range."""


def time_writes(agent: Agent, groups: tuple[str, ...] = _FIRST_GROUPS) -> float:
    """Return the seconds until a write has succeeded in each of the key groups."""

    def write(group: str) -> None:
        until(
            lambda: send(agent, "PUT", f"/v1/kv/{group}key", b"x", timeout=SETTLE_SECONDS), f"a write in {group}", SETTLE_SECONDS
        )

    started = time.monotonic()
    with ThreadPoolExecutor(len(groups)) as pool:
        list(pool.map(write, groups))
    return time.monotonic() - started


@contextlib.contextmanager
def repeating(action: Callable[[], object]) -> Iterator[None]:
    """Call `action` 50 times a second during the block. Its first exception is raised at the end."""
    stop = Event()

    def repeat() -> None:
        while not stop.wait(0.02):
            action()

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        future.result()


def find_range_leader(cluster: ZonedCluster, number: int) -> Agent:
    return cluster.find_server(cluster.wait_until_settled()[number % len(_FIRST_GROUPS)]["Leader"])


def kill_processes(cluster: ZonedCluster) -> str:
    def resolve() -> None:
        for agent in cluster.agents:
            assert agent.dns("consul.service.consul").rr, f"{agent.name} has failed a DNS query"

    def list_terms() -> list[str]:
        return [server.http("GET", "/v1/agent/self")["Stats"]["raft"]["term"] for server in cluster.servers]

    terms, seconds = list_terms(), []
    with repeating(resolve):
        for number in range(6):
            for process in list_range_processes(find_range_leader(cluster, number)):
                process.kill()
            seconds.append(time_writes(cluster.client))
            # The reports must be newer than the kill.
            time.sleep(3)
    assert list_terms() == terms, "the main group has had an election"
    return f"all ranges accept writes after {', '.join(f'{each:.1f}' for each in seconds)} s"


def lose_zone(cluster: ZonedCluster) -> str:
    """Drop all packets from the zone of a range's leader. Unlike after a kill, the others get no error."""
    zone = cluster.list_zone(find_range_leader(cluster, 0))
    hosts = [cluster.agents.index(server) for server in zone]
    cluster.network.partition(hosts, [host for host in range(len(cluster.agents)) if host not in hosts], both_ways=False)
    seconds = time_writes(cluster.client)
    cluster.network.heal()
    return f"all ranges accept writes after {seconds:.1f} s"


def lose_main_majority(cluster: ZonedCluster) -> str:
    """Kill all servers but two with replicas of the first range."""
    kept = [cluster.find_server(each["Server"]) for each in cluster.wait_until_settled()[0]["Replicas"][:2]]
    killed = [server for server in cluster.servers if server not in kept]
    for server in killed:
        crash(server)
    until(lambda: not any(server.leader() for server in kept), "the main group to have no leader")
    seconds = max(time_writes(agent, _FIRST_GROUPS[:1]) for agent in (*kept, cluster.client))
    for agent in (*kept, cluster.client):
        for query in ("", "&consistent", "&stale"):
            assert agent.get(f"{_FIRST_GROUPS[0]}key", query) == b"x", f"{agent.name} has failed a read with {query!r}"
    for server in killed:
        server.start()
    for server in killed:
        server.ready()
    return f"a range with a majority serves reads, and writes within {seconds:.1f} s"


def restart_all(cluster: ZonedCluster) -> str:
    for server in cluster.servers:
        crash(server)
    for server in cluster.servers:
        server.start()
    return f"all ranges accept writes after {time_writes(cluster.client):.1f} s"


def lose_server(cluster: ZonedCluster) -> str:
    """Kill the main leader if it has a replica: its successor begins to count `repair_after` only after the election."""
    holders = sorted({replica["Server"] for each in cluster.wait_until_settled() for replica in each["Replicas"]})
    lost = leader if (leader := cluster.leader()).name in holders else cluster.find_server(holders[0])
    crash(lost)
    started = time.monotonic()
    until(
        lambda: all(replica["Server"] != lost.name for each in cluster.wait_until_settled() for replica in each["Replicas"]),
        f"the replacement of {lost.name}",
        SETTLE_SECONDS,
    )
    return f"three replicas again after repair_after and {time.monotonic() - started - _REPAIR_AFTER_SECONDS:.1f} s"


def main() -> None:
    failures = {each.__name__: each for each in (kill_processes, lose_zone, lose_main_majority, restart_all, lose_server)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", choices=list(failures), help="failure to measure; default: all")
    names = parser.parse_args().only or failures
    settings = f'repair_after = "{_REPAIR_AFTER_SECONDS}s"'
    with (
        tempfile.TemporaryDirectory(prefix="range-recovery-") as directory,
        run_zones(Path(directory), _DEFAULT_TIMEOUTS, settings=settings) as cluster,
    ):
        for group in _FIRST_GROUPS[1:]:
            send(cluster.client, "PUT", f"/v1/operator/range/split/{group}")
        until(lambda: len(cluster.wait_until_settled()) == len(_FIRST_GROUPS), "the splits", SETTLE_SECONDS)
        for name in names:
            cluster.wait_until_settled()
            time_writes(cluster.client)
            print(f"{name}: {failures[name](cluster)}", flush=True)


if __name__ == "__main__":
    main()
