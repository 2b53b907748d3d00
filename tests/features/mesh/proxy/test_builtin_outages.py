"""`connect proxy` and `authorize` with ACLs, while agents and servers fail."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Cluster, running
from tests.framework.features.mesh.builtin_proxy import Host, always, fresh_port
from tests.framework.waiting import until

ROOT = "root-secret"
SETTINGS = f"""
connect {{ enabled = true }}
gossip_lan {{ suspicion_mult = 2 }}
acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ROOT}" agent = "{ROOT}" }} }}
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    """Yield a server and a client agent."""
    cluster = Cluster(tmp_path_factory.mktemp("mesh"), 1, clients=1, flags=[f"-hcl={SETTINGS}"])
    with running(cluster), contextlib.ExitStack() as stack:
        hosts = [Host(agent, stack, ROOT) for agent in cluster.agents]
        yield hosts


def create_token(host: Host, service: str) -> Any:
    return host.http("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": service}]})


@pytest.mark.parametrize(
    ("name", "rules", "expected"),
    [
        ("own", "", "lacks permission 'service:read' on \"hidden\""),
        ("no-nodes", 'service "hidden" { policy = "read" }', "that the token has service:read and node:read"),
    ],
    ids=["service", "node"],
)
def test_pitfall_missing_read_permission_is_named_in_the_log(hosts: list[Host], name: str, rules: str, expected: str) -> None:
    host, port = hosts[0], fresh_port()
    host.http("PUT", "agent/service/register", {"Name": "hidden", "Port": 1, "Connect": {"Native": True}})
    host.http("PUT", "acl/policy", {"Name": name, "Rules": 'service "blind" { policy = "write" } ' + rules})
    token = host.http("PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"]
    proxy = host.start_proxy("-service=blind", f"-upstream=hidden:{host.agent.address}:{port}", f"-token={token}")
    host.wait_until_denied(port)
    proxy.wait_for_log(expected)


def test_proxy_with_deleted_token_denies_connections(hosts: list[Host]) -> None:
    host, port = hosts[1], fresh_port()
    token = create_token(host, "db")
    host.register("db", {"db": port})
    proxy = host.start_proxy("-sidecar-for=db", f"-token={token['SecretID']}")
    host.set_intention("db", "db", Action="allow")
    host.wait_until_allowed(port)
    host.http("DELETE", f"acl/token/{token['AccessorID']}")
    host.set_intention("db", "db", Action="deny")
    host.wait_until_denied(port)
    proxy.process.kill()


def test_decisions_stay_the_same_without_servers_and_agent(hosts: list[Host]) -> None:
    server, client = hosts
    allowed, denied = fresh_port(), fresh_port()
    client.register("api", {"api": denied})
    server.register("web", {"api": allowed})
    client.set_intention("web", "api", Action="allow")
    api = client.start_proxy("-sidecar-for=api", f"-token={create_token(client, 'api')['SecretID']}")
    web = server.start_proxy("-sidecar-for=web", f"-token={create_token(server, 'web')['SecretID']}")
    server.wait_until_allowed(allowed)

    def check_authorize() -> None:
        assert client.authorizes("web", "api")
        assert not client.authorizes("api", "api")

    with always(lambda: server.reaches(allowed) and not client.reaches(denied)):
        api.wait_for_log("connection denied by intentions")
        client.agent.kill()
        until(lambda: server.http("GET", "health/connect/api?passing") == [], "the failure of the agent to be detected")
        client.agent.start().ready()
        until(lambda: server.http("GET", "health/connect/api?passing"), "the agent to return")
        check_authorize()
        server.agent.kill()
        web.wait_for_log("connection refused")
        until(lambda: "background refresh failed" in client.agent.log(), "the agent to miss its server")
        check_authorize()
    with always(lambda: not client.reaches(denied)):
        server.agent.start().ready()
        until(lambda: server.http("GET", "health/connect/api?passing"), "the server to return")
    server.set_intention("api", "api", Action="allow")
    client.wait_until_allowed(denied)


def test_central_configuration_survives_restart_without_servers(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=["-hcl=enable_central_service_config = true"])) as cluster:
        client, path = cluster.clients[0], "/v1/agent/service/api-sidecar-proxy"
        client.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        client.http("PUT", "/v1/agent/service/register", {"Name": "api", "Port": 1, "Connect": {"SidecarService": {}}})
        until(lambda: client.http("GET", path)["Proxy"].get("Config"), "the merged registration")
        cluster.stop()
        client.start()
        assert until(lambda: client.http("GET", path), "the agent to start")["Proxy"]["Config"] == {"protocol": "http"}
