"""Read replicas: one voter, and two replicas that share a DNS port."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from dnslib import DNSRecord

from tests.framework.agents import Agent, Cluster, current_back_end, fresh_address, running
from tests.framework.waiting import TIMEOUT_SECONDS, until

SOURCE_PORTS = 256
"""With so many, the chance that a replica gets less than a quarter of them is below 1e-12."""


@contextlib.contextmanager
def run_replicas(directory: Path, dns_address: str) -> Iterator[list[Agent]]:
    """Start the voter and the replicas. Each replica has its own number as the TTL of nodes, which shows in its responses."""
    cluster = Cluster(directory, 1, flags=['-hcl=autopilot { server_stabilization_time = "100ms" }'])
    for number, flag in enumerate(("-read-replica", "-non-voting-server"), 1):
        dns = f'-hcl=addresses {{ dns = "{dns_address}" }} dns_config {{ reuse_port = true, node_ttl = "{number}s" }}'
        join = (f"-retry-join={cluster.servers[0].address}", "-retry-interval=1s")
        cluster.servers.append(Agent(directory, f"r{number}", "-server", flag, dns, *join))
    with running(cluster):
        yield cluster.servers


def query_ttls(address: str, count: int, *, tcp: bool = False) -> list[int]:
    """Return the TTLs in the responses for the voter's name. Each query has its own socket."""
    query = DNSRecord.question("s1.node.consul")
    responses = (
        DNSRecord.parse(current_back_end().send_dns(query, address, tcp=tcp, timeout=TIMEOUT_SECONDS)) for _ in range(count)
    )
    return [record.ttl for response in responses for record in response.rr[:1]]


def list_node_types(agent: Agent) -> dict[str, Any]:
    servers = agent.http("GET", "/v1/operator/autopilot/state")["Servers"].values()
    return {each["Name"]: (each["NodeType"], each["Status"]) for each in servers}


def read_applied_index(server: Agent) -> int:
    return int(server.http("GET", "/v1/agent/self")["Stats"]["raft"]["applied_index"])


@pytest.mark.effect_of("read_replica", "dns_config.reuse_port")
def test_read_replicas_share_dns_port_and_serve_without_leader(tmp_path: Path) -> None:
    address = fresh_address()
    with run_replicas(tmp_path, address) as (voter, *replicas):
        replica = ("read-replica", "non-voter")
        until(lambda: list_node_types(voter) == {"s1": ("voter", "leader"), "r1": replica, "r2": replica}, "the replicas")
        tags = replicas[1].http("GET", "/v1/agent/self")["Member"]["Tags"]
        assert (tags["read_replica"], tags["nonvoter"]) == ("1", "1")
        assert replicas[0].put("key", b"value")
        until(lambda: replicas[1].get("key", "&consistent") == b"value", "a consistent read")
        until(lambda: voter.http("GET", "/v1/catalog/node/s1"), "the voter's node")
        index = read_applied_index(voter)
        until(lambda: min(map(read_applied_index, replicas)) >= index, "the replicas to apply the log")
        until(lambda: set(query_ttls(address, 8, tcp=True)) == {1, 2}, "both replicas to listen")

        voter.kill()
        assert [each.get("key", "&stale") for each in replicas] == [b"value"] * 2
        for tcp in (False, True):
            ttls = query_ttls(address, SOURCE_PORTS, tcp=tcp)
            assert len(ttls) == SOURCE_PORTS
            assert min(ttls.count(1), ttls.count(2)) >= SOURCE_PORTS / 4
