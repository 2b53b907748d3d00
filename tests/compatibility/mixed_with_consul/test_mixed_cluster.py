"""Tests of clusters that contain real Consul agents and our agents."""

import contextlib
import signal
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, fresh_address, running
from tests.framework.consul import IS_OLD, ConsulAgent, run_agent, statuses
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.installed_programs import needs
from tests.framework.waiting import until
from tests.framework.workloads.service_watchers import watch_one_change

pytestmark = needs("consul")


def register_web(agent: Agent, checked: Agent) -> None:
    check = {"TCP": f"{checked.address}:8500", "Interval": "1s"}
    agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 8080, "Tags": ["v1"], "Check": check})


def resolves_to(client: Agent, owner: Agent) -> bool:
    response = client.dns("v1.web.service.consul", "SRV")
    return [str(record.rdata.target) for record in response.rr] == [f"{owner.name}.node.dc1.consul."]


def test_consul_client_works_with_our_servers(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3)) as cluster:
        server = cluster.servers[0]
        consul = ConsulAgent(tmp_path, "real", f"-retry-join={server.address}")
        with run_agent(consul):
            register_web(consul, server)
            until(lambda: resolves_to(server, consul), "our DNS to resolve the service of a Consul client")
            until(lambda: resolves_to(consul, consul), "Consul's DNS to resolve its service through our servers")
            newer = {"Service": "shop", "Ports": [{"Name": "http", "Port": 80, "Default": True}], "Locality": {"Zone": "a"}}
            server.http("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.1", "Service": newer})
            assert consul.http("GET", "/v1/health/service/shop")[0]["Service"]["Port"] == 80
            assert consul.put("from/real", b"1")
            assert server.get("from/real") == b"1"
            session = consul.http("PUT", "/v1/session/create", {"TTL": "30s"})["ID"]
            assert consul.http("PUT", f"/v1/kv/lock?acquire={session}", b"x") is True
            assert server.http("PUT", "/v1/kv/lock?acquire=" + session, b"x") is True
            assert consul.http("GET", "/v1/health/service/web?passing")[0]["Node"]["Node"] == "real"
            consul.http("PUT", "/v1/agent/leave", timeout=30)
            # A Consul client may register itself once more while it leaves; the next full reconciliation sets that right.
            until(lambda: server.http("GET", "/v1/catalog/node/real") is None, "the node to leave our catalog", 90)
            assert statuses(server)["real"] == 3


def test_killed_consul_client_becomes_failed_and_critical(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1)) as cluster:
        server = cluster.servers[0]
        consul = ConsulAgent(tmp_path, "real", f"-retry-join={server.address}")
        with run_agent(consul):
            register_web(consul, server)
            until(lambda: resolves_to(server, consul), "the service")
            consul.kill()
            until(lambda: statuses(server)["real"] == 4, "the dead agent to fail", 60)
            until(lambda: server.http("GET", "/v1/health/node/real")[0]["Status"] == "critical", "serfHealth to be critical")
            assert not server.dns("web.service.consul").rr


@pytest.mark.long
def test_consul_client_moves_and_is_renamed(tmp_path: Path) -> None:
    """Each start is at a new address, so that only the agent's own registration can change the node."""
    with running(Cluster(tmp_path, 1)) as cluster:
        server = cluster.servers[0]
        for number, name in enumerate(("real", "real", "renamed")):
            directory = tmp_path / str(number)
            directory.mkdir()
            flags = (f"-retry-join={server.address}", "-node-id=11111111-1111-4111-8111-111111111111")
            with run_agent(ConsulAgent(directory, name, *flags)) as consul:
                register_web(consul, server)
                until(partial(resolves_to, server, consul), "the service", 60)
                assert [str(record.rdata) for record in server.dns("web.service.consul").rr] == [consul.address]
            until(lambda: not server.dns("web.service.consul").rr, "the killed agent to fail", 60)


@pytest.mark.long
def test_sidecar_of_a_replaced_consul_client_stays_critical(tmp_path: Path) -> None:
    sidecar_checks = {f"service:api-sidecar-proxy:{number}" for number in (1, 2)}
    with running(Cluster(tmp_path, 1)) as cluster:
        server = cluster.servers[0]
        consul = ConsulAgent(tmp_path, "real", f"-retry-join={server.address}")
        with run_agent(consul):
            service = {"Name": "api", "Port": 80, "Check": {"TTL": "1h"}, "Connect": {"SidecarService": {}}}
            consul.http("PUT", "/v1/agent/service/register", service)
        # Consul 1.16.4 deletes these files at its next start.
        files = [file for file in consul.data_dir.glob("checks/*") if file.is_file() and "sidecar-proxy:" in file.read_text()]
        # The kill may have left a temporary copy of one of them.
        assert len([file for file in files if file.suffix != ".tmp"]) == 2
        for file in files:
            file.unlink()
        with run_agent(Agent(tmp_path, "real", f"-retry-join={server.address}", address=consul.address)) as ours:
            assert ours.http("GET", "/v1/agent/checks").keys() == {"service:api", *sidecar_checks}
            [instance] = server.http("GET", "/v1/health/connect/api")
            assert {check["CheckID"] for check in instance["Checks"] if check["Status"] == "critical"} >= sidecar_checks
            assert server.http("GET", "/v1/health/connect/api?passing") == []


def test_our_client_works_with_consul_servers(tmp_path: Path) -> None:
    addresses = [fresh_address() for _ in range(3)]
    joins = [f"-retry-join={address}" for address in addresses]
    with contextlib.ExitStack() as stack:
        servers = [
            ConsulAgent(tmp_path, f"real{number}", "-server", "-bootstrap-expect=3", *joins, address=address)
            for number, address in enumerate(addresses, 1)
        ]
        for server in servers:
            stack.callback(server.kill)
            server.start()
        client = stack.enter_context(run_agent(Agent(tmp_path, "ours", *joins, "-retry-interval=1s")))
        server = servers[0]
        register_web(client, server)
        until(lambda: resolves_to(server, client), "Consul's DNS to resolve the service of our client")
        until(lambda: resolves_to(client, client), "our DNS to resolve it through Consul's servers")
        # Consul 1.8 ignores this filter.
        assert client.http("GET", "/v1/catalog/services?filter=v1+in+ServiceTags") == {"web": ["v1"]}
        assert watch_one_change(client, server) == "blocking-query"
        assert "AgentCommand" not in server.log() + client.log()
        assert b"upgrade the servers" in client.status_of("PUT", "/v1/agent-command/ours", {"Action": "enable-maintenance"})[2]
        status, _, body = client.status_of("GET", "/v1/history/checks")
        assert (status, b"Some servers run Consul" in body) == (501, True)
        assert client.put("from/ours", b"1")
        assert server.get("from/ours") == b"1"
        assert client.http("DELETE", "/v1/kv/from/ours") is True
        client.signal(signal.SIGTERM)
        assert client.wait() == 0
        until(lambda: statuses(server)["ours"] == 3, "Consul to see that our client left")
        until(lambda: server.http("GET", "/v1/catalog/node/ours") is None, "Consul to deregister it")


def test_consul_client_denies_intentions_whose_conditions_it_is_missing(tmp_path: Path) -> None:
    with (
        storing_protections(),
        run_agent(Agent(tmp_path, "ours", "-server", "-bootstrap")) as server,
        run_agent(ConsulAgent(tmp_path, "real", f"-retry-join={server.address}")) as consul,
    ):
        keys = {"Remote": {"URI": "https://example.com/keys"}}
        server.http("PUT", "/v1/config", {"Kind": "jwt-provider", "Name": "p", "JSONWebKeySet": keys})
        entry = {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": "allow"}]}
        request = {"Target": "db", "ClientCertURI": "spiffe://a.consul/ns/default/dc/dc1/svc/web"}
        server.http("PUT", "/v1/config", entry)
        until(lambda: consul.http("POST", "/v1/agent/connect/authorize", request)["Authorized"], "the permission")
        server.http("PUT", "/v1/config", {**entry, "JWT": {"Providers": [{"Name": "p"}]}})
        if IS_OLD:
            until(lambda: not consul.http("POST", "/v1/agent/connect/authorize", request)["Authorized"], "the denial", 10)
        else:
            assert consul.http("GET", "/v1/config/service-intentions/db")["JWT"] == {"Providers": [{"Name": "p"}]}
        server.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        permission = {"Action": "allow", "HTTP": {"Header": [{"Name": "a", "Contains": "b"}]}}
        server.http("PUT", "/v1/config", {**entry, "Sources": [{"Name": "web", "Permissions": [permission]}]})
        [matched] = consul.http("GET", "/v1/connect/intentions/match?by=destination&name=db")["db"]
        assert matched["Action"] == "deny"
        assert "Permissions" not in matched
