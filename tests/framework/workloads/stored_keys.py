"""Numbered keys that must survive damage to the files of servers."""

import signal

from tests.framework.agents import Agent, Cluster
from tests.framework.waiting import until


def value_of(number: int) -> bytes:
    return f"<value {number}>".encode() * 20


def write(server: Agent, numbers: range) -> None:
    for number in numbers:
        assert server.put(f"k{number:02}", value_of(number))


def read_all(server: Agent, mode: str = "consistent") -> list[bytes | None]:
    return [server.get(key, f"&{mode}") for key in server.http("GET", f"/v1/kv/k?keys&{mode}")]


def stop(*servers: Agent, number: signal.Signals = signal.SIGTERM) -> None:
    for server in servers:
        server.signal(number)
    for server in servers:
        server.wait()


def wait_until_healthy(cluster: Cluster) -> None:
    """Wait until all servers vote and have the last write."""

    def is_healthy() -> bool:
        health = cluster.leader().http("GET", "/v1/operator/autopilot/health")
        return bool(health["Healthy"]) and [each["Voter"] for each in health["Servers"]] == [True] * len(cluster.servers)

    marker = str(sum(len(server.log()) for server in cluster.servers)).encode()
    until(lambda: cluster.leader().put("marker", marker), "a write")
    until(lambda: all(server.get("marker", "&stale") == marker for server in cluster.servers), "the write to arrive")
    until(is_healthy, "all servers to vote", 60)
