"""Two datacenters, connected by the WAN pool."""

import base64
import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from discovery.model.server_members import LEFT
from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, fresh_address, running
from tests.framework.operations.datacenters import FIRST_KEY, SECOND_KEY
from tests.framework.waiting import until

RAFT = "-hcl=performance { raft_multiplier = 1 }"


def knows_both_datacenters(agent: Agent) -> bool:
    return len(agent.http("GET", "/v1/catalog/datacenters")) == 2


@pytest.fixture
def datacenters(tmp_path: Path) -> Iterator[tuple[Agent, Agent, Agent]]:
    """Start a server in dc1, a server in dc2 and a client in dc1, with encrypted gossip."""
    addresses = [fresh_address(), fresh_address()]
    with contextlib.ExitStack() as stack:
        servers = [
            Agent(
                tmp_path,
                f"s{number}",
                *("-server", "-bootstrap", f"-datacenter=dc{number}", f"-encrypt={FIRST_KEY}", RAFT),
                *(f"-retry-join-wan={addresses[0]}", "-retry-interval-wan=1s"),
                address=address,
            )
            for number, address in enumerate(addresses, 1)
        ]
        client = Agent(tmp_path, "c1", f"-retry-join={addresses[0]}", "-retry-interval=1s", f"-encrypt={FIRST_KEY}")
        for agent in (*servers, client):
            stack.callback(agent.kill)
            agent.start()
        for agent in (*servers, client):
            agent.ready()
        for server in servers:
            until(partial(knows_both_datacenters, server), f"{server.name} to know both datacenters")
        yield servers[0], servers[1], client


def test_every_agent_reaches_every_datacenter(datacenters: tuple[Agent, Agent, Agent]) -> None:
    local, remote, client = datacenters
    assert local.http("GET", "/v1/catalog/datacenters") == ["dc1", "dc2"]
    assert remote.http("GET", "/v1/catalog/datacenters") == ["dc2", "dc1"]
    assert client.http("PUT", "/v1/kv/a?dc=dc2", b"remote") is True
    assert remote.get("a") == b"remote"
    assert local.get("a") is None
    assert local.get("a", "&dc=dc2") == client.get("a", "&dc=dc2") == b"remote"
    assert {member["Name"] for member in local.http("GET", "/v1/agent/members?wan=1")} == {"s1.dc1", "s2.dc2"}
    assert client.http("GET", "/v1/agent/members?wan=1") is None
    assert [member["Name"] for member in local.http("GET", "/v1/agent/members?wan=1&filter=Tags.dc==dc2")] == ["s2.dc2"]
    assert client.http("GET", "/v1/operator/usage")["Usage"].keys() == {"dc1"}
    assert client.http("GET", "/v1/operator/usage?global")["Usage"].keys() == {"dc1", "dc2"}
    assert [local.status_of("PUT", f"/v1/agent/force-leave/s2.dc2{pool}")[0] for pool in ("", "?wan")] == [400, 200]


def resolves(agent: Agent, name: str) -> bool:
    return bool(agent.dns(name).rr)


def test_dns_names_resolve_across_datacenters(datacenters: tuple[Agent, Agent, Agent]) -> None:
    local, remote, client = datacenters
    remote.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
    for agent in (local, client):
        until(partial(resolves, agent, "web.service.dc2.consul"), f"{agent.name} to resolve the remote service")
        assert str(agent.dns("s2.node.dc2.consul").rr[0].rdata) == remote.address
        assert not agent.dns("web.service.consul").rr


def test_prepared_query_fails_over_to_another_datacenter(datacenters: tuple[Agent, Agent, Agent]) -> None:
    local, remote, client = datacenters
    query = {"Name": "web-anywhere", "Service": {"Service": "web", "Failover": {"Datacenters": ["nowhere", "dc2"]}}}
    client.http("POST", "/v1/query", query)

    def execute_query(agent: Agent) -> tuple[str, int, list[str]]:
        found = agent.http("GET", "/v1/query/web-anywhere/execute")
        return found["Datacenter"], found["Failovers"], [node["Node"]["Node"] for node in found["Nodes"]]

    def has_failed_over(agent: Agent) -> bool:
        return execute_query(agent) == ("dc2", 1, ["s2"])

    assert execute_query(client) == ("dc2", 1, [])
    remote.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
    for agent in (local, client):
        until(partial(has_failed_over, agent), f"{agent.name} to find the remote service")
        assert str(agent.dns("web-anywhere.query.consul").rr[0].rdata) == remote.address
    local.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
    until(lambda: execute_query(client) == ("dc1", 0, ["s1"]), "the local service to be found")


@pytest.mark.parametrize(
    ("method", "path", "sent"),
    [
        ("GET", "kv/a", None),
        ("PUT", "catalog/register", {"Node": "n", "Address": "10.0.0.1"}),
        ("PUT", "catalog/register/bulk", [{"Node": "n", "Address": "10.0.0.1"}]),
        ("PUT", "catalog/deregister", {"Node": "n"}),
        ("PUT", "catalog/deregister-everywhere", {"Node": "n", "ServiceID": "web"}),
        ("PUT", "config", {"Kind": "service-defaults", "Name": "web"}),
        ("PUT", "config-entries/validate", {"Kind": "service-defaults", "Name": "web"}),
        ("DELETE", "config/service-defaults/web", None),
    ],
)
def test_unknown_datacenter_is_an_error(datacenters: tuple[Agent, Agent, Agent], method: str, path: str, sent: object) -> None:
    for agent in datacenters:
        status, _, body = agent.status_of(method, f"/v1/{path}?dc=nowhere", sent)
        assert status == 500
        assert body.endswith(b"No path to datacenter")


def test_key_rotation_reaches_all_pools_and_members(datacenters: tuple[Agent, Agent, Agent]) -> None:
    local, remote, client = datacenters

    def change(method: str, key: str) -> None:
        local.http(method, "/v1/operator/keyring", {"Key": key}, timeout=60)

    change("POST", SECOND_KEY)
    change("PUT", SECOND_KEY)
    change("DELETE", FIRST_KEY)
    rings = local.http("GET", "/v1/operator/keyring", timeout=60)
    assert {(ring["WAN"], ring["Datacenter"]) for ring in rings} == {(True, "dc1"), (False, "dc1"), (False, "dc2")}
    assert all(list(ring["Keys"]) == [SECOND_KEY] for ring in rings)
    for agent, members in ((local, {"s1": 1, "c1": 1}), (remote, {"s2": 1}), (client, {"s1": 1, "c1": 1})):
        assert {member["Name"]: member["Status"] for member in agent.http("GET", "/v1/agent/members")} == members
    client.kill()
    client.start().ready()
    assert client.put("after/rotation", b"1"), "the new key was stored"


def test_invalid_gossip_key_is_refused_and_not_stored(datacenters: tuple[Agent, Agent, Agent]) -> None:
    local = datacenters[0]
    status, _, body = local.status_of("POST", "/v1/operator/keyring", {"Key": base64.b64encode(b"short").decode()})
    assert status == 400
    assert b"key size must be 16, 24 or 32 bytes" in body
    assert all(list(ring["Keys"]) == [FIRST_KEY] for ring in local.http("GET", "/v1/operator/keyring", timeout=60))


def list_datacenters(agent: Agent) -> list[str]:
    names: list[str] = agent.http("GET", "/v1/catalog/datacenters")
    assert [each["Datacenter"] for each in agent.http("GET", "/v1/coordinate/datacenters")] == names
    return names


def read_wan_status(agent: Agent, name: str) -> int:
    return next(int(each["Status"]) for each in agent.http("GET", "/v1/agent/members?wan=1") if each["Name"] == name)


def test_datacenter_that_has_left_is_not_listed_until_it_returns(datacenters: tuple[Agent, Agent, Agent]) -> None:
    local, remote, client = datacenters
    remote.http("PUT", "/v1/agent/leave", timeout=60)
    remote.wait()
    until(lambda: read_wan_status(local, "s2.dc2") == LEFT, "the leave")
    assert list_datacenters(client) == ["dc1"]
    assert local.http("GET", "/v1/agent/self")["Stats"]["consul"]["known_datacenters"] == "1"
    assert client.http("GET", "/v1/operator/usage?global")["Usage"].keys() == {"dc1"}
    assert {ring["Datacenter"] for ring in local.http("GET", "/v1/operator/keyring", timeout=60)} == {"dc1"}
    remote.start()
    until(partial(knows_both_datacenters, client), "the return")
    assert list_datacenters(client) == ["dc1", "dc2"]


def test_server_that_returns_as_client_is_no_server_anywhere(tmp_path: Path) -> None:
    fast_wan = '-hcl=gossip_wan { probe_interval = "500ms" probe_timeout = "250ms" suspicion_mult = 3 }'
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS, fast_wan])) as cluster:
        former, (other, _) = cluster.leader(), cluster.followers()

        def count_servers() -> set[int]:
            voters = [each for each in other.http("GET", "/v1/operator/raft/configuration")["Servers"] if each["Voter"]]
            wan = other.http("GET", "/v1/coordinate/datacenters")[0]["Coordinates"]
            return {len(voters), len(other.dns("consul.service.consul").rr), len(wan)}

        until(lambda: count_servers() == {3}, "three servers")
        former.kill()
        former.flags = former.flags[2:]
        former.start()
        until(lambda: count_servers() == {2}, "two servers")
        until(lambda: read_wan_status(other, f"{former.name}.dc1") == LEFT, "the removal from the WAN pool")
        assert former.ready().put("a", b"1")
