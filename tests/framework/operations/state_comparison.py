"""Servers whose states differ, and the comparison that detects them."""

import signal
from contextlib import closing
from typing import Any

from msgspec.structs import replace

from discovery.storage.files import LOG_FILE
from discovery.storage.log import LogStore
from tests.framework.agents import HTTP_PORT, Agent, Cluster
from tests.framework.command_line import Result, run
from tests.framework.waiting import until

PATH = "/v1/operator/state/comparison"


def write_key(cluster: Cluster) -> None:
    assert cluster.servers[0].put("key", b"right")
    for server in cluster.servers:
        server.wait_for_value("key", b"right")
    until(lambda: set(compare(cluster.servers[0]).values()) == {"agrees"}, "all servers to be compared")


def change_log(server: Agent, value: bytes = b"wrong") -> None:
    """Restart a server with another value in an entry of the same index and term, which Raft cannot notice."""
    server.signal(signal.SIGTERM)
    server.wait()
    with closing(LogStore(server.data_dir / "raft" / LOG_FILE)) as log:
        hard_state = log.load().hard_state
        log.append([replace(entry, data=entry.data.replace(b"right", value)) for entry in list(log.iterate(1))], hard_state)
    server.start().ready().wait_for_value("key", value)


def compare(agent: Agent) -> dict[str, str]:
    return {each["Node"]: each["Status"] for each in agent.http("PUT", PATH, timeout=60)["Servers"]}


def wait_for_difference(cluster: Cluster, *differing: Agent) -> None:
    expected = {each.name: "differs" if each in differing else "agrees" for each in cluster.servers}
    until(lambda: compare(cluster.leader()) == expected, f"the result {expected}")


def call(agent: Agent, *arguments: str) -> Result:
    return run(*arguments, address=f"{agent.address}:{HTTP_PORT}")


def read_gauge(server: Agent) -> Any:
    (value,) = (each["Value"] for each in server.http("GET", "/v1/agent/metrics")["Gauges"] if "differing_s" in each["Name"])
    return value


def compare_states(server: Agent) -> set[str] | None:
    statuses = {each["Status"] for each in server.http("PUT", "/v1/operator/state/comparison")["Servers"]}
    return None if "unknown" in statuses else statuses
