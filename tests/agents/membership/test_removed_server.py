"""The node of a silent server that is removed from Raft is treated like that of a failed client.

Source: Consul's documentation of sessions. One without checks lasts for its TTL, unless its node is deregistered.
"""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

SECONDS = 120
FAILED = 4


class Removal:
    """Three servers, of which `silent` is suspended. Its node has two sessions, and `lasting` holds a lock."""

    def __init__(self, cluster: Cluster) -> None:
        self.leader, self.silent = cluster.leader(), cluster.followers()[0]
        self.lasting, self.checked = (self._create_session(checks) for checks in ([], ["serfHealth"]))
        assert self.leader.http("PUT", f"/v1/kv/lock?acquire={self.lasting}") is True
        self.silent.signal(signal.SIGSTOP)

    def _create_session(self, checks: list[str]) -> str:
        body = {"Node": self.silent.name, "TTL": "1h", "Checks": checks, "NodeChecks": checks}
        return str(self.leader.http("PUT", "/v1/session/create", body)["ID"])

    def list_sessions(self) -> list[str]:
        return [session["ID"] for session in self.leader.http("GET", "/v1/session/list")]

    def is_offered(self) -> bool:
        """Return whether the catalog lists the silent server as an instance of `consul`."""
        return self.silent.name in [each["Node"] for each in self.leader.http("GET", "/v1/catalog/service/consul")]

    def remove_by_autopilot(self) -> None:
        self.leader.http("PUT", "/v1/operator/autopilot/configuration", {"CleanupDeadServers": True, "MinQuorum": 0})
        self.wait_for_removal()

    def wait_for_removal(self) -> None:
        until(lambda: not self.is_offered(), "the service of the removed server to end", SECONDS)
        assert len(self.leader.http("GET", "/v1/status/peers")) == 2
        assert self.list_sessions() == [self.lasting]
        assert self.leader.http("GET", "/v1/kv/lock")[0]["Session"] == self.lasting

    def wait_for_return(self) -> None:
        until(self.is_offered, "the server to be in the catalog again", SECONDS)
        until(lambda: len(self.leader.http("GET", "/v1/status/peers")) == 3, "the server to be in Raft again", SECONDS)


@pytest.fixture
def removal(tmp_path: Path) -> Iterator[Removal]:
    with running(Cluster(tmp_path, 3)) as cluster:
        yield Removal(cluster)


def test_session_with_ttl_survives_removal_and_return_of_its_server(removal: Removal) -> None:
    removal.remove_by_autopilot()
    members = {member["Name"]: member["Status"] for member in removal.leader.http("GET", "/v1/agent/members")}
    assert members[removal.silent.name] == FAILED
    assert removal.silent.address not in [str(record.rdata) for record in removal.leader.dns("consul.service.consul").rr]
    removal.silent.signal(signal.SIGCONT)
    removal.wait_for_return()
    assert removal.list_sessions() == [removal.lasting]


def test_remove_peer_keeps_the_sessions_and_force_leave_ends_them(removal: Removal) -> None:
    until(lambda: removal.checked not in removal.list_sessions(), "the failure to be noticed", SECONDS)
    assert removal.is_offered()
    removal.leader.http("DELETE", f"/v1/operator/raft/peer?address={removal.silent.address}:8300")
    removal.wait_for_removal()
    removal.leader.http("PUT", f"/v1/agent/force-leave/{removal.silent.name}")
    until(lambda: not removal.list_sessions(), "the session to end", SECONDS)


def test_removed_server_that_returns_as_client_keeps_its_sessions(removal: Removal) -> None:
    removal.remove_by_autopilot()
    removal.silent.kill()
    removal.silent.flags = (f"-retry-join={removal.leader.address}",)
    removal.silent.start().ready()
    path = f"/v1/health/node/{removal.silent.name}"
    until(lambda: removal.leader.http("GET", path)[0]["Status"] == "passing", "the client to be healthy", SECONDS)
    assert (removal.list_sessions(), removal.is_offered()) == ([removal.lasting], False)


def test_new_machine_with_the_name_of_a_removed_server_replaces_its_node(removal: Removal, tmp_path: Path) -> None:
    removal.remove_by_autopilot()
    removal.silent.kill()
    (tmp_path / "new").mkdir()
    replacement = Agent(tmp_path / "new", removal.silent.name, "-server", f"-retry-join={removal.leader.address}").start()
    try:
        removal.wait_for_return()
        assert removal.list_sessions() == []
    finally:
        replacement.kill()


def test_leader_that_has_never_seen_the_removed_server_keeps_its_sessions(removal: Removal, tmp_path: Path) -> None:
    removal.remove_by_autopilot()
    new = Agent(tmp_path, "new", "-server", f"-retry-join={removal.leader.address}", '-hcl=reconnect_timeout = "1s"').start()
    try:
        node_id = new.ready().http("GET", "/v1/agent/self")["Config"]["NodeID"]
        transfer = f"/v1/operator/raft/transfer-leader?id={node_id}"
        until(lambda: new.leader() == new.address or not removal.leader.http("POST", transfer), "the new server to lead", SECONDS)
        assert removal.silent.name not in [member["Name"] for member in new.http("GET", "/v1/agent/members")]
        until(lambda: "not a member" in new.log(), "the reconciliation", SECONDS)
        assert "deregistering node" not in new.log()
        assert new.http("GET", "/v1/kv/lock?consistent")[0].get("Session") == removal.lasting
        new.http("PUT", f"/v1/session/destroy/{removal.lasting}")
        until(lambda: not new.http("GET", f"/v1/catalog/node/{removal.silent.name}"), "the end of the node", SECONDS)
    finally:
        new.kill()
