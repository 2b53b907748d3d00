"""Known lookups on every path, at several agents with ACLs. The report must have exactly these callers.

The clients are dnslib, py-consul and the messages of Envoy's API.
"""

import json
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import consul
import pytest
from dnslib import RCODE

from tests.features.mesh.xds.dataplanes import Dataplane, register, register_sidecar
from tests.framework.agents import HTTP_PORT, Agent, Cluster, run_agent, running
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh
from tests.framework.waiting import until

from .helpers import ENABLED
from .streams import open_grpc_client

ANONYMOUS, APP = "Anonymous Token", "application"
OPEN = "open"
REPORT_SECONDS = 150
"""Time for a report that only changes counts."""
READ_ALL = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'


class Row(NamedTuple):
    service: str
    node: str
    via: str
    token: str
    tag: str = ""
    detail: str = ""


Report = dict[Row, int | str]
"""Number of lookups of each caller, or `OPEN`."""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    # Only the sockets of the standard library's function can wait in virtual time.
    monkeypatch.setattr(
        "urllib3.util.connection.create_connection", lambda address, timeout, **_: socket.create_connection(address, timeout)
    )
    monkeypatch.setenv("no_proxy", "*")
    flags = (ACL, "-grpc-port=8502", ENABLED, "-hcl=connect { enabled = true }")
    cluster = Cluster(tmp_path, 3, clients=3, flags=flags)
    (tmp_path / "watches.json").write_text("{}")
    cluster.clients[1].flags += (f"-config-file={tmp_path / 'watches.json'}",)
    with running(cluster):
        yield cluster
        assert [agent.name for agent in cluster.agents if "Traceback" in agent.log()] == []


def set_up_catalog(mesh: Mesh) -> str:
    """Register the services. Return the secret of the applications' token. DNS uses the anonymous token."""
    policies = [{"Name": mesh.api("PUT", "acl/policy", {"Name": "read", "Rules": READ_ALL})["Name"]}]
    mesh.api("PUT", "acl/token/00000000-0000-0000-0000-000000000002", {"Description": ANONYMOUS, "Policies": policies})
    for name in ("web", "db", "cache", "queue", "idle"):
        register(mesh, {"Service": name, "Tags": ["v1"], "Address": "10.0.0.1", "Port": 80})
    register(mesh, {"Service": "alias", "Address": "db.service.consul", "Port": 80})
    mesh.api("POST", "query", {"Name": "nearest", "Service": {"Service": "cache"}})
    mesh.write("service-resolver", "db", Failover={"*": {"Service": "queue"}})
    token = {"Description": APP, "Policies": policies, "ServiceIdentities": [{"ServiceName": "shop"}]}
    return str(mesh.api("PUT", "acl/token", token)["SecretID"])


def look_up_by_dns(agent: Agent) -> Report:
    for tcp in (False, False, False, True, True):
        assert agent.dns("web.service.consul", tcp=tcp).rr
    for name, kind in (("v1.web.service", "A"), ("_web._v1.service", "SRV"), ("alias.service", "A"), ("nearest.query", "A")):
        assert agent.dns(f"{name}.consul", kind).rr, name
    assert agent.dns("gone.service.consul").header.rcode == RCODE.NXDOMAIN
    assert agent.dns("s1.node.consul").rr
    return {
        Row("web", agent.name, "dns", ANONYMOUS): 5,
        Row("web", agent.name, "dns", ANONYMOUS, tag="v1"): 2,
        Row("alias", agent.name, "dns", ANONYMOUS): 1,
        Row("db", agent.name, "dns", ANONYMOUS): 1,
        Row("cache", agent.name, "query", ANONYMOUS, detail="nearest"): 1,
        Row("gone", agent.name, "dns", ANONYMOUS): 1,
    }


def look_up_by_http(agent: Agent, token: str) -> Report:
    with consul.Consul(agent.address, HTTP_PORT, token=token) as client:
        for _ in range(3):
            assert client.health.service("web", passing=True)[1]
        assert client.catalog.service("db", tag="v1")[1]
        assert client.query.execute("nearest")["Nodes"]
        assert "idle" in client.catalog.services()[1]
        with pytest.raises(consul.ACLPermissionDenied):
            client.health.service("idle", token="unknown")
    for _ in range(2):
        assert agent.http("GET", "/v1/health/service/cache?cached")
    return {
        Row("web", agent.name, "http", APP): 3,
        Row("db", agent.name, "http", APP, tag="v1"): 1,
        Row("cache", agent.name, "query", APP, detail="nearest"): 1,
        Row("cache", agent.name, "http", ANONYMOUS): 2,
    }


def start_blocking_query(stack: ExitStack, agent: Agent, token: str) -> Report:
    connection = stack.enter_context(closing(HTTPConnection(agent.address, HTTP_PORT)))
    index = agent.exchange("GET", "/v1/health/service/queue")[1]["X-Consul-Index"]
    connection.request("GET", f"/v1/health/service/queue?index={index}&wait=10m", headers={"X-Consul-Token": token})
    return {Row("queue", agent.name, "http", ANONYMOUS): 1, Row("queue", agent.name, "watch", APP): OPEN}


def configure_watch(agent: Agent, token: str) -> Report:
    handler = {"path": f"http://{agent.address}:{HTTP_PORT}/v1/status/leader", "method": "GET"}
    watch = {"type": "service", "service": "db", "token": token, "handler_type": "http", "http_handler_config": handler}
    agent.log_file.with_name("watches.json").write_text(json.dumps({"watches": [watch]}))
    Mesh(agent).api("PUT", "agent/reload")
    return {Row("db", agent.name, "watch", APP): OPEN}


def start_proxies(stack: ExitStack, agent: Agent, server: Agent, token: str) -> Report:
    """Connect a sidecar and a gRPC client to `agent`, and a sidecar without an agent to `server`."""
    proxy = {"DestinationServiceName": "shop", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 1234}]}
    Mesh(agent).api("PUT", "agent/service/register", {"Name": "shop-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy})
    stack.enter_context(closing(Dataplane(agent, "shop-proxy", token))).expect("port_value=1234")
    register_sidecar(Mesh(server), "pod", "shop", Upstreams=[{"DestinationName": "cache", "LocalBindPort": 1234}])
    stack.enter_context(closing(Dataplane(server, "pod", token))).expect("port_value=1234")
    stack.enter_context(closing(open_grpc_client(agent, token, "v1.web.service")))
    return {
        Row("db", agent.name, "upstream", APP, detail="shop"): OPEN,
        Row("queue", agent.name, "upstream", APP, detail="shop"): OPEN,
        Row("cache", server.name, "upstream", APP, detail="shop"): OPEN,
        Row("web", agent.name, "upstream", APP, tag="v1"): OPEN,
    }


def ask(agent: Agent, question: str = "") -> Any:
    return agent.http("GET", f"/v1/callers?token={MANAGEMENT_TOKEN}&{question}")


def expect(agent: Agent, expected: Report, question: str = "") -> Any:
    """Wait until the answer has exactly these callers, and return it."""

    def find_answer() -> Any:
        answer = ask(agent, question)
        rows = [
            (
                Row(*(each[name] for name in ("Service", "Node", "Via", "TokenDescription", "Tag", "Detail"))),
                OPEN if each["Open"] else each["Count"],
            )
            for each in answer["Callers"]
        ]
        if set(rows) != expected.items() or len(rows) != len(expected):
            raise ValueError(f"surplus: {set(rows) - expected.items()}, missing: {expected.items() - set(rows)}")
        return answer

    return until(find_answer, f"the callers at {agent.name}", REPORT_SECONDS)


def list_missing(answer: Any) -> set[tuple[str, str]]:
    return {(each["Node"], each["Reason"]) for each in answer["Lacking"]}


def restart(agent: Agent) -> None:
    agent.signal(signal.SIGTERM)
    agent.wait()
    agent.start().ready()


@pytest.mark.timeout(600)
def test_report_has_exactly_the_callers_after_restarts_and_names_a_stopped_agent(cluster: Cluster) -> None:
    leader, follower = cluster.leader(), cluster.followers()[0]
    first, second, third = cluster.clients
    token = set_up_catalog(Mesh(leader))
    until(
        lambda: all("alias" in agent.http("GET", "/v1/catalog/services?stale") for agent in cluster.agents),
        "the rights and services",
    )

    with ExitStack() as stack:
        expected = look_up_by_dns(first) | look_up_by_dns(leader) | look_up_by_dns(third)
        expected |= look_up_by_http(first, token) | look_up_by_http(leader, token)
        expected |= configure_watch(second, token) | start_proxies(stack, second, follower, token)
        expected |= start_blocking_query(stack, third, token)
        for agent in cluster.agents:
            expect(agent, expected)
        answer = expect(first, {row: count for row, count in expected.items() if row.service == "db"}, "service=db")
        assert (answer["Complete"], answer["Lacking"]) == (True, [])
        expect(first, {row: count for row, count in expected.items() if row.node == second.name}, f"node={second.name}")
        expect(first, {row: count for row, count in expected.items() if row.service == "gone"}, "missing")
        assert ask(first, "unused")["Unused"] == ["idle"]

        # The lookups just before a stop are in no regular report yet. Those after the start must add to the old counts.
        for agent in (first, leader):
            look_up_by_dns(agent)
            restart(agent)
            cluster.leader()
            expected |= {row: 3 * int(count) for row, count in look_up_by_dns(agent).items()}
        for server in cluster.servers:
            assert list_missing(expect(server, expected)) == set()

        third.kill()
        expected[Row("queue", third.name, "watch", APP)] = 1
        until(lambda: list_missing(ask(first, "service=idle")) == {(third.name, "down")}, "the stopped agent", REPORT_SECONDS)
        answer = expect(first, expected)
        assert (answer["Complete"], list_missing(answer)) == (False, {(third.name, "down")})
        answer = ask(first, "unused")
        assert (answer["Unknown"], answer["Complete"], list_missing(answer)) == (["idle"], False, {(third.name, "down")})
        assert answer["Unused"] == []

    expected |= {row: 1 for row in expected if row.via == "upstream"}
    for server in cluster.servers:
        expect(server, expected)
    lost = cluster.leader()
    lost.kill()
    for server in cluster.servers:
        if server is not lost:
            expect(server, expected)


def test_service_of_another_datacenter_shows_its_remote_callers_also_after_a_failover(tmp_path: Path) -> None:
    with (
        run_agent(tmp_path, "here", "-server", "-bootstrap", ENABLED) as here,
        run_agent(
            tmp_path, "there", "-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={here.address}", ENABLED
        ) as there,
    ):
        register(Mesh(there), {"Service": "db", "Address": "10.0.0.1", "Port": 80})
        here.http("POST", "/v1/query", {"Name": "nearest", "Service": {"Service": "db", "Failover": {"Datacenters": ["dc2"]}}})
        until(lambda: "db" in here.http("GET", "/v1/catalog/services?dc=dc2"), "the other datacenter")
        assert here.dns("db.service.dc2.consul").rr
        assert here.dns("nearest.query.consul").rr
        assert here.http("GET", "/v1/query/nearest/execute")["Datacenter"] == "dc2"
        query: Report = {Row("db", "here", "query", "", detail="nearest"): 2}
        expect(there, query | {Row("db", "here", "dns", ""): 1}, "service=db")
        expect(here, query, "service=db.service.consul")
