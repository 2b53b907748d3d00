"""Attempts to avoid `block_endpoints` and `allow_write_http_from` through endpoints that Consul does not have."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.http.endpoints.access import server_decides
from discovery.http.routes import Route
from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until
from tests.unit.http.conftest import ROUTES

CONSUL_PATHS = {
    f"{prefix}{rest}"
    for prefix, names in {
        "/debug/": "pprof/",
        "/v1/": "kv/ txn snapshot query query/ config config/ discovery-chain/ event/fire/ event/list status/leader status/peers",
        "/v1/session/": "create destroy/ renew/ info/ node/ list",
        "/v1/catalog/": "register deregister datacenters nodes services service/ connect/ node/ node-services/ gateway-services/",
        "/v1/health/": "node/ checks/ state/ service/ connect/ ingress/",
        "/v1/agent/": "self host metrics monitor members join/ leave force-leave/ reload maintenance token/ services checks",
        "/v1/agent/service/": "register deregister/ maintenance/",
        "/v1/agent/service": "/",
        "/v1/agent/health/service/": "id/ name/",
        "/v1/agent/check/": "register deregister/ pass/ warn/ fail/ update/",
        "/v1/agent/connect/": "authorize ca/roots ca/leaf/",
        "/v1/coordinate/": "datacenters nodes node/ update",
        "/v1/operator/": "raft/configuration raft/peer autopilot/configuration autopilot/health keyring",
        "/v1/connect/": "intentions intentions/ intentions/match intentions/check ca/roots ca/configuration",
        "/v1/internal/": "ui/nodes ui/node/ ui/services ui/gateway-services-nodes/ acl/authorize",
        "/v1/acl/": """bootstrap replication rules/translate rules/translate/ create update destroy/ clone/ info/ list login
            logout token token/ token/self tokens policy policy/ policy/name/ policies role role/ role/name/ roles auth-method
            auth-method/ auth-methods binding-rule binding-rule/ binding-rules""",
    }.items()
    for rest in names.split()
}
"""Paths of Consul 1.8.7. Never add to them."""
BLOCKED = '["/v1/kv/secret/", "/v1/agent/maintenance", "/v1/health/service/", "/v1/agent/service/deregister/kept"]'


def test_each_added_route_names_its_originals() -> None:
    added = {route.path for route in ROUTES} - CONSUL_PATHS
    # Consul 1.8.7 has no route with the data or the effect of these.
    unrelated = {"/v1/openapi.json", "/v1/peerings", "/v1/peering/", "/v1/peering/token", "/v1/peering/establish"}
    assert {route.path for route in ROUTES if route.originals} == added - unrelated
    assert {path for route in ROUTES for path in route.originals} <= CONSUL_PATHS


@pytest.mark.parametrize(
    ("prefix", "expected"),
    [("/v1/k", True), ("/v1/kv", True), ("/v1/kv/a", True), ("/v1/internal", True), ("/v1/kvx", False), ("/v1/txn", False)],
)
def test_search_is_blocked_with_any_key(prefix: str, expected: bool) -> None:
    route = next(each for each in ROUTES if each.path == "/v1/internal/ui/kv-search")
    assert route.is_blocked("", (prefix,)) is expected


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("server"), "server", "-dev") as agent:
        yield agent


@pytest.fixture(scope="module")
def closed(server: Agent, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    flags = f"-retry-join={server.address}", f"-hcl=http_config {{ block_endpoints = {BLOCKED} }}"
    with run_agent(tmp_path_factory.mktemp("closed"), "closed", *flags) as agent:
        for name in ("kept", "other"):
            agent.http("PUT", "/v1/agent/service/register", {"Name": name})
        until(lambda: len(server.http("GET", "/v1/catalog/node-services/closed")["Services"] or ()) == 2, "the services")
        yield agent


@pytest.mark.parametrize(
    "request_line",
    [
        "GET /v1/internal/ui/kv-search?q=a",
        "GET /v1/internal/ui/kv-se%61rch?q=a",
        "GET /v1/internal/ui/locks",
        "GET /v1/internal/ui/changes",
        "GET /v1/internal/ui/dns-status/kept",
        "GET /v1/internal/ui/service-health",
        "GET /v1/events/stream",
        "GET /v1/health/services",
        "GET /v1/discovery/prometheus",
        "PUT /v1/agent-command/server",
        "PUT /v1/agent/service/drain/kept",
        "PUT /v1/catalog/deregister-everywhere",
    ],
)
def test_added_endpoint_is_blocked_with_its_original(closed: Agent, request_line: str) -> None:
    method, target = request_line.split()
    assert closed.status_of(method, target)[::2] == (403, b"Endpoint is blocked by agent configuration")


def test_other_endpoints_stay_open(closed: Agent) -> None:
    assert closed.put("public", b"1")
    assert closed.status_of("GET", "/v1/agent/version")[0] == 200


def test_other_agents_cannot_do_what_an_agent_blocks(server: Agent, closed: Agent) -> None:
    for command in ({"Action": "enable-maintenance"}, {"Action": "drain", "ServiceID": "kept"}):
        status, _, text = server.status_of("PUT", "/v1/agent-command/closed", command)
        assert (status, b"block_endpoints" in text) == (403, True)
    assert closed.http("GET", "/v1/agent/checks") == {}
    server.http("PUT", "/v1/agent-command/closed", {"Action": "enable-maintenance", "ServiceID": "other"})
    server.http("PUT", "/v1/catalog/deregister-everywhere", {"Node": "closed", "ServiceID": "kept"})
    closed.http("PUT", "/v1/agent/reload")
    until(lambda: server.http("GET", "/v1/catalog/service/kept"), "the agent to register the service again")


@pytest.mark.parametrize(
    ("name", "flag", "setting"),
    [("limited", "-allow-write-http-from=127.0.0.0/8", b"allow_write_http_from"), ("silent", "-http-port=-1", b"ports.http")],
)
def test_agent_with_restricted_api_takes_no_commands(server: Agent, tmp_path: Path, name: str, flag: str, setting: bytes) -> None:
    agent = Agent(tmp_path, name, f"-retry-join={server.address}", flag).start()
    try:
        until(lambda: server.http("GET", f"/v1/health/node/{name}"), "the node")
        status, _, text = server.status_of("PUT", f"/v1/agent-command/{name}", {"Action": "enable-maintenance"})
        assert (status, setting in text) == (403, True)
    finally:
        agent.kill()


@pytest.mark.parametrize("path", ["/v1/health/service/", "/v1/catalog/node/", "/v1/agent/check/pass/", "/v1/kv/"])
@pytest.mark.parametrize(("listed", "requested"), [("db", "DB"), ("Db", "db"), ("ä", "Ä")])
def test_other_spelling_is_blocked_except_for_keys(path: str, listed: str, requested: str) -> None:
    route = Route(path, {}, server_decides)
    assert route.is_blocked(requested, (path + listed,)) is (path != "/v1/kv/")
    assert not route.is_blocked("web", (path + listed,))
