"""Servers that cannot apply an entry: leaders, all servers at once, revoked tokens, backups, and the commands of operators."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final
from unittest import mock

import pytest
from dnslib import RCODE

from discovery.features.diagnostics.commands import doctor
from discovery.features.diagnostics.doctor.cluster import check_raft
from discovery.features.diagnostics.doctor.findings import Finding, Level
from discovery.features.diagnostics.doctor.target import Target
from tests.framework.agents import HTTP_PORT, SEEDS, Agent, BackEnd, Cluster, current_back_end, running
from tests.framework.command_line import run_in_process
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.faults.unapplied_entries import failing_to_apply
from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster, run_ranges
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.virtual.doctor import on_machine_of
from tests.framework.waiting import until

ROOT: Final = "00000000-0000-4000-8000-000000000001"
LEAKED: Final = "00000000-0000-4000-8000-000000000002"
ACL: Final = (
    f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" default = "{ROOT}" }} }}'
)


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes have no faults of links and disks."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def run(agent: Agent, *command: str) -> tuple[int, str]:
    result = run_in_process(*command, address=f"{agent.address}:{HTTP_PORT}", variables={})
    return result.code, result.out + result.err


def list_errors(agent: Agent) -> list[str]:
    """Return the errors that `doctor` finds in Raft."""
    found: list[Finding] = []

    def examine(target: Target) -> list[object]:
        found.extend(check_raft(target))
        return []

    with mock.patch.object(doctor, "examine", examine), on_machine_of(agent):
        run(agent, "doctor")
    return [each.text for each in found if each.level is Level.ERROR]


def wait_for_problem(agent: Agent) -> None:
    until(lambda: b"cannot apply" in agent.status_of("GET", "/v1/operator/autopilot/health")[2], "the report to the leader")


def read_age(server: Agent) -> float:
    return int(server.exchange("GET", "/v1/catalog/nodes?stale")[1]["X-Consul-Lastcontact"]) / 1000


def test_commands_name_a_former_leader_and_backups_come_from_the_next(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3)) as cluster, failing_to_apply(frozen := cluster.leader(), "poison"):
        other = cluster.followers()[0]
        frozen.status_of("PUT", "/v1/kv/poison", b"")
        wait_for_problem(other)
        other.put("key", b"new")
        assert frozen.get("key", "&stale") == b"new"
        text = f"Server {frozen.name} has been lagging since 20"
        for agent in (frozen, other):
            code, output = run(agent, "status")
            assert code == 3
            assert text in output
            assert any(text in each for each in list_errors(agent))
        written = int(other.exchange("GET", "/v1/kv/key")[1]["X-Consul-Index"])
        assert int(frozen.exchange("GET", "/v1/snapshot?stale")[1]["X-Consul-Index"]) >= written


def test_revoked_token_does_not_return_without_a_leader(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=[ACL, KEEP_FAILED_SERVERS])) as cluster:
        leader, (frozen, other), (client,) = cluster.leader(), cluster.followers(), cluster.clients
        current_links().cut([client], [leader, other])
        token = leader.http("PUT", "/v1/acl/token", {"SecretID": LEAKED, "Policies": [{"Name": "global-management"}]})
        until(lambda: client.http("GET", "/v1/agent/self"), "the permissions of the default token")

        def assert_refused() -> None:
            for agent in (frozen, client):
                for path in ("agent/self?", "acl/tokens?stale&", "snapshot?stale&"):
                    assert agent.status_of("GET", f"/v1/{path}token={LEAKED}")[0] in (403, 500), (agent.name, path)

        with failing_to_apply(frozen, "poison"):
            leader.put("poison", b"")
            leader.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")
            current_back_end().sleep(10)
            assert_refused()
            current_links().cut([frozen], [leader, other])
            current_back_end().sleep(15)
            assert_refused()
            assert client.status_of("GET", "/v1/agent/self")[0] == 200
            current_links().heal([frozen], [leader, other])
            until(lambda: frozen.http("GET", "/v1/agent/self"), "a valid token")


def test_all_servers_fail_at_the_same_entry(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=[ACL])) as cluster:
        first, second, third = cluster.servers
        first.put("key", b"value")
        with failing_to_apply(first, "poison"), failing_to_apply(second, "poison"), failing_to_apply(third, "poison"):
            first.status_of("PUT", "/v1/kv/poison", b"")
            until(lambda: all("failed to apply a log entry" in each.log() for each in cluster.servers), "three failures")
            current_back_end().sleep(20)
            for server in cluster.servers:
                assert server.leader() == ""
                assert server.get("key", "&stale") == b"value"
                assert read_age(server) >= 20
                assert server.status_of("GET", "/v1/snapshot?stale")[0] == 200
                assert run(server, "status")[0] == 1
                assert any("cannot be applied" in each for each in list_errors(server))


def test_age_includes_the_time_in_which_the_entry_was_missed(tmp_path: Path) -> None:
    flags = [KEEP_FAILED_SERVERS, '-hcl=dns_config { max_stale = "50s" }']
    with running(Cluster(tmp_path, 3, flags=flags)) as cluster:
        leader, (frozen, other) = cluster.leader(), cluster.followers()
        leader.http("PUT", "/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "web"}})
        leader.http("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})
        current_back_end().sleep(30)
        names = ("web.service.consul", "web.query.consul", "n.node.consul")
        assert all(frozen.dns(name).rr for name in names)
        with failing_to_apply(frozen, "poison"):
            current_links().cut([frozen], [leader, other])
            leader.put("poison", b"")
            leader.http("PUT", "/v1/catalog/deregister", {"Node": "n"})
            current_back_end().sleep(60)
            current_links().heal([frozen], [leader, other])
            until(lambda: "failed to apply a log entry" in frozen.log(), "the failure")
            current_links().cut([frozen], [leader, other])
            current_back_end().sleep(15)
            assert read_age(frozen) >= 75
            assert {frozen.dns(name).header.rcode for name in names} == {RCODE.SERVFAIL}


def test_read_replica_passes_on_intentions_and_prepared_queries(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, flags=[ACL])
    leader, frozen = cluster.servers
    leader.flags += ("-bootstrap-expect=1",)
    frozen.flags += ("-bootstrap-expect=0", "-read-replica")
    with running(cluster), failing_to_apply(frozen, "poison"):
        leader.http("PUT", "/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "web"}})
        leader.http("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})
        leader.http("PUT", "/v1/connect/intentions/exact?source=web&destination=db", {"Action": "allow"})
        connection = {"Target": "db", "ClientCertURI": "spiffe://any.consul/ns/default/dc/dc1/svc/web"}
        until(lambda: frozen.http("POST", "/v1/agent/connect/authorize", connection)["Authorized"], "the intention")
        assert frozen.dns("web.query.consul").rr
        leader.put("poison", b"")
        wait_for_problem(leader)
        leader.http("PUT", "/v1/connect/intentions/exact?source=web&destination=db", {"Action": "deny"})
        leader.http("PUT", "/v1/catalog/deregister", {"Node": "n"})
        until(lambda: not frozen.http("POST", "/v1/agent/connect/authorize", connection)["Authorized"], "the denial", 5)
        assert frozen.dns("web.query.consul").header.rcode == RCODE.NXDOMAIN
        assert frozen.http("GET", "/v1/query/web/execute?stale")["Nodes"] == []


def test_stale_reads_leave_the_replica_of_a_range(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path), "r/") as cluster:
        frozen = cluster.find_range_leader("r/")
        frozen.put("r/key", b"old")
        for server in cluster.servers:
            server.wait_for_value("r/key", b"old")
        with failing_to_apply(frozen, "r/poison"):
            frozen.status_of("PUT", "/v1/kv/r/poison", b"")
            until(lambda: frozen.put("r/key", b"new"), "a write", SETTLE_SECONDS)
            current_back_end().sleep(5)
            assert "failed to apply a log entry" in frozen.log()
            assert {server.get("r/key", "&stale") for server in cluster.servers} == {b"new"}
            assert not frozen.http("GET", "/v1/operator/range/list")["Ranges"][0]["Healthy"]
            text = f'Range 1 ("r/") has a lagging replica on {frozen.name}: it cannot apply an entry of its log.'
            assert list_errors(frozen) == [text]
