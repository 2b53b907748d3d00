"""Servers in three zones with a round trip of 300 ms, with TLS, ACLs and etcd's API, and a client agent in a fourth zone.

The election timeout is 1 s. Real processes are behind a proxy.
"""

import contextlib
import json
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, BackEnd, Cluster, current_back_end, running
from tests.framework.certificates import Ca
from tests.framework.faults.latency import DelayingProxy
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.operations.tls import SERVER_NAME, files
from tests.framework.virtual.agents import current_links
from tests.framework.waiting import until

ROUND_TRIP_SECONDS = 0.3
TOKEN = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
SETTINGS = f"""
verify_incoming = true verify_outgoing = true verify_server_hostname = true
acl {{ enabled = true tokens {{ initial_management = "{TOKEN}" agent = "{TOKEN}" default = "{TOKEN}" }} }}
autopilot {{ server_stabilization_time = "1ms" }}
ports {{ serf_wan = -1 }}
dns_config {{ allow_stale = false }}
performance {{ leave_drain_time = "1ms" }}
"""


class DelayedLinks:
    """What `DelayingProxy` does, for agents in virtual time."""

    def __init__(self, round_trip: float) -> None:
        self._seconds = round_trip / 2
        self._zones: dict[Agent, int] = {}

    def add(self, agent: Agent, zone: int) -> None:
        self._zones[agent] = zone
        current_links().delay(agent, [other for other in self._zones if self.is_distant(agent, other)], self._seconds)

    def is_distant(self, one: Agent, other: Agent) -> bool:
        return self._zones[one] != self._zones[other]

    def break_connections(self) -> None:
        current_links().cut(self._zones, self._zones)
        current_links().heal_all()


class Zones(NamedTuple):
    cluster: Cluster
    proxy: DelayingProxy | DelayedLinks

    def find_distant_followers(self) -> list[Agent]:
        leader = self.cluster.leader()
        return [server for server in self.cluster.servers if self.proxy.is_distant(server, leader)]


@pytest.fixture
def zones(tmp_path: Path, back_end: BackEnd) -> Iterator[Zones]:
    ca = Ca(tmp_path)
    settings = f"-hcl={SETTINGS}{files(ca, ca.issue('agent', SERVER_NAME))}"
    cluster = Cluster(tmp_path, 5, clients=1, flags=[SHORT_TIMEOUTS, settings])
    for server in cluster.servers:
        # With default deny, etcd's clients would need a login. The tokens of the other requests are still checked.
        server.flags += (etcd_flag(),)
    with (
        contextlib.nullcontext(DelayedLinks(ROUND_TRIP_SECONDS))
        if back_end.is_virtual
        else contextlib.closing(DelayingProxy(ROUND_TRIP_SECONDS))
    ) as proxy:
        for agent, zone in zip(cluster.agents, (0, 0, 1, 1, 2, 3), strict=True):
            proxy.add(agent, zone)
        with running(cluster):
            until(lambda: cluster.clients[0].status_of("GET", "/v1/acl/token/self")[0] == 200, "the management token")
            until(lambda: len(read_state(cluster)["Voters"]) == 5, "all voters")
            write(cluster.clients[0], "key", b"first")
            yield Zones(cluster, proxy)


def succeed(request: Callable[[], Any], what: str) -> Any:
    """Return a true result of one request. Repeat it only for real processes, where a busy machine may cause an election."""
    result = request() if current_back_end().is_virtual else until(request, what)
    assert result, f"{what} has failed"
    return result


def write(agent: Agent, key: str, value: bytes) -> None:
    succeed(lambda: agent.put(key, value), f"a write through {agent.name}")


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
        assert succeed(partial(reader.get, "key", "&consistent"), "a consistent read") == value
    succeed(lambda: client.dns("consul.service.consul").rr, "a DNS response that the leader has confirmed")
    for server in cluster.servers:
        server.wait_for_value("key", value)


def test_distant_follower_serves_linearizable_etcd_reads_and_leases(zones: Zones) -> None:
    follower = zones.find_distant_followers()[0]

    def call(path: str, **request: object) -> Any:
        def send() -> Any:
            url = f"http://{follower.address}:2379/v3/{path}"
            with urllib.request.urlopen(url, json.dumps(request).encode(), timeout=15) as response:
                return json.load(response)

        return succeed(send, path)

    lease = call("lease/grant", TTL=600)["ID"]
    call("kv/put", key="YQ==", value="MQ==", lease=lease)
    assert [pair["value"] for pair in call("kv/range", key="YQ==")["kvs"]] == ["MQ=="]
    assert int(call("lease/timetolive", ID=lease)["TTL"]) > 0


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

    succeed(lambda: cluster.leader() is target or transfer(), "the transfer")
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
