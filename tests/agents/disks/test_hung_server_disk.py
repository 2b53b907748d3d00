"""Applications that depend on servers whose disks hang, with ACLs and the default timeouts."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.framework.agents import SEEDS, BackEnd, Cluster, background, current_back_end, running
from tests.framework.virtual.agents import current_links, disk_of, run_virtual_agents
from tests.framework.waiting import until

ROOT: Final = "00000000-0000-4000-8000-000000000001"
SETTINGS: Final = f"""
    acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" default = "{ROOT}" }} }}
    performance {{ raft_multiplier = 5 }}
"""
STALE_SECONDS: Final = {"follower": 7, "leader": 13}
"""Time for which the dead service may still be listed. A follower detects the hang after 5 s, and a leader after 10 s."""


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_hung_server_keeps_serving_current_answers(tmp_path: Path, role: str) -> None:
    clock = current_back_end()
    with running(Cluster(tmp_path, 3, clients=1, flags=[f"-hcl={SETTINGS}"])) as cluster, background() as threads:
        (client,) = cluster.clients
        victim = cluster.followers()[0] if role == "follower" else cluster.leader()
        others = [each for each in cluster.servers if each is not victim]
        owner = others[0]
        current_links().cut([client], others)
        for name in ("steady", "dying"):
            owner.http("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "1h", "Status": "passing"}})
        session = victim.http("PUT", "/v1/session/create", {"TTL": "10s"})["ID"]
        assert victim.http("PUT", f"/v1/kv/lock?acquire={session}")
        until(lambda: client.dns("dying.service.consul").rr, "the service to be in DNS")
        disk_of(victim).hang()
        hung_at = clock.now()
        threads.submit(owner.http, "PUT", "/v1/agent/check/fail/service:dying")
        while (started := clock.now()) < hung_at + 25:
            for agent in (victim, client):
                agent.http("PUT", f"/v1/session/renew/{session}")
                assert agent.http("GET", "/v1/kv/lock")[0]["Session"] == session
                assert agent.dns("steady.service.consul").rr
                if started > hung_at + STALE_SECONDS[role]:
                    assert not agent.dns("dying.service.consul").rr
                    assert not agent.http("GET", "/v1/health/service/dying?passing&cached")
            assert clock.now() - started < 2, "requests waited for an election timeout"
            clock.sleep(1)
        disk_of(victim).heal()


def test_write_at_hung_leader_does_not_block_later_syncs(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=[f"-hcl={SETTINGS}"])) as cluster, background() as threads:
        (client,) = cluster.clients
        victim = cluster.leader()
        # A follower would end the forwarded write by itself when the leader changes.
        current_links().cut([client], cluster.followers())
        for name in ("first", "second"):
            client.http("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "1h", "Status": "passing"}})
        until(lambda: client.dns("second.service.consul").rr, "the services to be in DNS")
        disk_of(victim).hang()
        threads.submit(client.http, "PUT", "/v1/agent/check/fail/service:first")
        until(lambda: not client.dns("first.service.consul").rr, "the first service to leave DNS")
        client.http("PUT", "/v1/agent/check/fail/service:second")
        until(lambda: not client.dns("second.service.consul").rr, "the second service to leave DNS", 10)
        disk_of(victim).heal()


def test_dns_keeps_answering_while_all_disks_hang(tmp_path: Path) -> None:
    clock = current_back_end()
    with running(Cluster(tmp_path, 3, flags=[f"-hcl={SETTINGS}"])) as cluster, background() as threads:
        leader = cluster.leader()
        leader.http("PUT", "/v1/agent/service/register", {"Name": "steady"})
        until(lambda: all(each.dns("steady.service.consul").rr for each in cluster.servers), "the service to be in DNS")
        for server in cluster.servers:
            disk_of(server).hang()
        threads.submit(leader.status_of, "PUT", "/v1/kv/key")
        for second in range(40):
            assert all(each.dns("steady.service.consul").rr for each in cluster.servers), f"no answer after {second} s"
            clock.sleep(1)
        for server in cluster.servers:
            disk_of(server).heal()


def test_client_with_callers_stops_in_order_while_its_disk_hangs(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=["-hcl=callers { enabled = true }"])) as cluster:
        [client] = cluster.clients
        disk_of(client).hang()
        client.signal(signal.SIGTERM)
        client.wait()
        assert "exiting before the shutdown has finished" not in client.log()
