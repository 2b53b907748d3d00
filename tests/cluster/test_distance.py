"""Servers in three zones with a round trip of 300 ms, with TLS, ACLs and etcd's API, and a client agent in a fourth zone.

The election timeout is 1 s. The tests share the cluster, and the last one changes its servers.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import pytest

from tests.features.etcd.helpers import Client, etcd_flag
from tests.transport.certificates import Authority

from .agents import SHORT_TIMEOUTS, Agent, Cluster, until
from .distance import DelayingProxy, in_zones
from .test_tls_agents import SERVER_NAME, files

ROUND_TRIP_SECONDS = 0.3
TOKEN = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
SETTINGS = f"""
verify_incoming = true verify_outgoing = true verify_server_hostname = true
acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{TOKEN}" agent = "{TOKEN}" default = "{TOKEN}" }} }}
autopilot {{ server_stabilization_time = "1ms" }}
ports {{ serf_wan = -1 }}
dns_config {{ allow_stale = false }}
performance {{ leave_drain_time = "1ms" }}
"""


class Zones(NamedTuple):
    cluster: Cluster
    proxy: DelayingProxy

    def find_distant_followers(self) -> list[Agent]:
        leader = self.cluster.leader()
        return [server for server in self.cluster.servers if self.proxy.is_distant(server, leader)]


@pytest.fixture(scope="module")
def zones(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zones]:
    folder = tmp_path_factory.mktemp("distance")
    authority = Authority(folder)
    cluster = Cluster(
        folder, 5, clients=1, flags=[SHORT_TIMEOUTS, f"-hcl={SETTINGS}{files(authority, authority.issue('agent', SERVER_NAME))}"]
    )
    for server in cluster.servers:
        server.flags += (etcd_flag(),)
    with in_zones(cluster, (0, 0, 1, 1, 2, 3), ROUND_TRIP_SECONDS) as proxy:
        try:
            cluster.start()
            write(cluster.clients[0], "key", b"first")
            yield Zones(cluster, proxy)
        finally:
            cluster.stop()


def write(agent: Agent, key: str, value: bytes) -> None:
    """Write a key. A busy machine may cause an election at any time, so all requests of these tests are repeated."""
    until(lambda: agent.put(key, value), f"a write through {agent.name}")


def read_state(cluster: Cluster) -> Any:
    return until(lambda: cluster.leader().http("GET", "/v1/operator/autopilot/state"), "the state of autopilot")


def has_applied(server: Agent, index: int) -> bool:
    return int(server.http("GET", "/v1/agent/self")["Stats"]["raft"]["applied_index"]) >= index


def test_followers_and_client_write_and_read_after_broken_connections(zones: Zones) -> None:
    cluster, proxy = zones
    follower, client = zones.find_distant_followers()[0], cluster.clients[0]
    proxy.break_connections()
    for writer, reader in ((follower, client), (client, follower)):
        write(writer, "key", value := writer.name.encode())
        assert until(partial(reader.get, "key", "&consistent"), "a consistent read") == value
    assert until(lambda: client.dns("consul.service.consul").rr, "a DNS response that the leader has confirmed")
    for server in cluster.servers:
        server.wait_for_value("key", value)


def test_distant_follower_serves_linearizable_etcd_reads_and_leases(zones: Zones) -> None:
    follower = zones.find_distant_followers()[0]

    def call(path: str, **request: object) -> Any:
        with Client(follower.address) as client:
            return until(lambda: (future := client.start(path, **request)).exception() is None and future.result(), path)

    lease = call("LeaseGrant", TTL=600).ID
    call("Put", key=b"a", value=b"1", lease=lease)
    assert [pair.value for pair in call("Range", key=b"a").kvs] == [b"1"]
    assert call("LeaseTimeToLive", ID=lease).TTL > 0


def test_writes_continue_after_a_rolling_restart(zones: Zones) -> None:
    cluster = zones.cluster
    for follower in zones.find_distant_followers()[:3]:
        follower.kill()
        write(cluster.leader(), "key", value := f"missed by {follower.name}".encode())
        follower.start()
        # A server that replays its log passes reads to the leader, so only the index shows that it replicates.
        index = max(server["LastIndex"] for server in read_state(cluster)["Servers"].values())
        until(partial(has_applied, follower, index), f"{follower.name} to catch up")
        follower.wait_for_value("key", value)
    write(cluster.clients[0], "key", b"after")


def test_leadership_moves_to_a_distant_server(zones: Zones) -> None:
    cluster, target = zones.cluster, zones.find_distant_followers()[-1]
    target_id = target.http("GET", "/v1/agent/self")["Config"]["NodeID"]

    def transfer() -> bool:
        cluster.clients[0].http("POST", f"/v1/operator/raft/transfer-leader?id={target_id}")
        return cluster.leader() is target

    until(lambda: cluster.leader() is target or transfer(), "the transfer")
    write(cluster.clients[0], "key", b"transferred")


def test_new_server_becomes_a_voter_and_the_leader_leaves(zones: Zones) -> None:
    cluster, proxy = zones
    old = cluster.leader()
    new = Agent(old.data_dir.parent, "new", *(flag for flag in old.flags if not flag.startswith("-advertise")))
    proxy.add(new, 4)
    cluster.servers.append(new.start())
    until(lambda: len(read_state(cluster)["Voters"]) == 6, "the promotion")

    leader = cluster.leader()
    leader.http("PUT", "/v1/agent/leave", timeout=30)
    assert leader.wait() == 0
    until(lambda: len(read_state(cluster)["Voters"]) == 5, "the removal")
    write(cluster.clients[0], "key", b"last")
