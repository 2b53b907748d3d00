"""Permissions for the agent's own endpoints, and the rule that each route has."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.errors import RemoteError
from discovery.features.mesh.schema import CONNECT_CA_ROOTS, INTENTION_MATCH, IndexedIntentionMatches
from discovery.http.endpoints import access
from discovery.http.endpoints.access import server_decides
from discovery.http.options import HttpOptions
from discovery.http.routes import Route
from discovery.model.agent import AgentService, UserEvent
from discovery.model.records import HealthCheck
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ChangesReply
from tests.features.cases import collect_lines
from tests.unit.http.conftest import ROUTES, ApiHarness, encode_request
from tests.unit.http.fakes import META, FakeMetrics
from tests.unit.http.identities import FakeIdentities

OPEN = {"/v1/agent/connect/ca/roots", "/v1/openapi.json"}
BODIES: dict[str, Any] = {
    "/v1/agent/service/register": {"Name": "web"},
    "/v1/agent/check/register": {"Name": "c", "TTL": "10s"},
    "/v1/agent/check/update/": {"Status": "passing"},
    "/v1/agent/connect/authorize": {"Target": "web", "ClientCertURI": "spiffe://x.consul/ns/default/dc/dc1/svc/a"},
}
PUBLIC = {CONNECT_CA_ROOTS}
"""Methods whose replies all clients may see."""
SUBPATHS = {
    "/v1/agent/token/": "default",
    "/v1/agent/service/": "w1",
    "/v1/agent/check/": "c1",
    "/v1/agent/health/service/id/": "w1",
    "/v1/agent/health/service/name/": "web",
}


@pytest.fixture
async def api() -> AsyncIterator[ApiHarness]:
    identities = FakeIdentities(
        web='service "web" { policy = "write" }',
        reader='service "web" { policy = "read" }',
        node='node "node1" { policy = "write" }',
        agent='agent "node1" { policy = "write" }',
        monitor='agent "node1" { policy = "read" } service "web" { policy = "read" }',
        operator='operator = "write"',
        events='event "deploy" { policy = "read" }',
    )
    api = ApiHarness(HttpOptions(), identities=identities)
    for service_id, name in (("w1", "web"), ("d1", "db")):
        api.services.by_id[service_id] = AgentService(id=service_id, service=name)
    checks = (
        HealthCheck(check_id="c1", service_id="w1", service_name="web"),
        HealthCheck(check_id="c2", service_id="d1", service_name="db"),
        HealthCheck(check_id="n1"),
    )
    api.services.check_by_id |= {check.check_id: check for check in checks}
    api.agent.user_events += [UserEvent(id="1" * 32, name="deploy"), UserEvent(id="2" * 32, name="other")]
    await api.start()
    yield api
    await api.stop()


def test_routes_have_the_listed_rules() -> None:
    names = {rule: name for name, rule in vars(access).items() if callable(rule)}
    lines = sorted(
        f"{route.path}{route.suffix and '*'}{route.suffix} {','.join(route.methods)} {names[route.rule]}" for route in ROUTES
    )
    assert lines == collect_lines(Path(__file__).with_name("routes.txt"))


@pytest.mark.parametrize("route", [route for route in ROUTES if route.rule is not server_decides], ids=lambda route: route.path)
async def test_agent_endpoint_reveals_and_changes_nothing_without_permission(api: ApiHarness, route: Route) -> None:
    subpath = next((SUBPATHS[prefix] for prefix in sorted(SUBPATHS, reverse=True) if route.path.startswith(prefix)), "x")
    target = route.path + (subpath if route.path.endswith("/") else "")
    for method in route.methods:
        response = await api.request(method, target, BODIES.get(route.path, b""))
        assert response.status == 403 or response.text in ("{}", "[]", "null") or route.path in OPEN, response.text
        assert response.status != 403 or response.text.startswith("Permission denied: anonymous token lacks permission")
        assert (await api.request(method, target, X_Consul_Token="unknown")).status == 403 or route.path in OPEN
    assert (api.agent.calls, api.services.calls) == ([], [])
    assert {method for method, _ in api.delegate.calls} <= PUBLIC


@pytest.mark.parametrize(
    ("method", "target", "allowed"),
    [
        ("GET", "self", {"agent"}),
        ("GET", "metrics", {"agent"}),
        ("GET", "host", {"operator"}),
        ("PUT", "join/10.0.0.1", {"agent"}),
        ("PUT", "leave", {"agent"}),
        ("PUT", "reload", {"agent"}),
        ("PUT", "force-leave/x", {"operator"}),
        ("PUT", "maintenance?enable=true", {"node"}),
        ("GET", "service/w1", {"web", "reader"}),
        ("GET", "health/service/id/w1", {"web", "reader"}),
        ("GET", "health/service/name/web", {"web", "reader"}),
        ("PUT", "service/deregister/w1", {"web"}),
        ("PUT", "service/maintenance/w1?enable=true", {"web"}),
        ("PUT", "service/drain/w1", {"web"}),
        ("PUT", "check/pass/c1", {"web"}),
        ("PUT", "check/run/c1", {"web"}),
        ("PUT", "check/deregister/c1", {"web"}),
        ("PUT", "check/deregister/n1", {"node"}),
        ("PUT", "check/fail/c2", set()),
    ],
)
async def test_each_agent_endpoint_needs_its_permission(api: ApiHarness, method: str, target: str, allowed: set[str]) -> None:
    found = set()
    for token in ("web", "reader", "node", "agent", "operator"):
        response = await api.request(method, f"/v1/agent/{target}", X_Consul_Token=token)
        assert response.status in (200, 403, 503)
        found |= {token} if response.status != 403 else set()
    assert found == allowed


@pytest.mark.parametrize(
    ("target", "token", "names"),
    [
        ("agent/services", "reader", {"w1"}),
        ("agent/checks", "reader", {"c1"}),
        ("agent/checks", "node", {"n1"}),
        ("agent/members", "node", {"node1"}),
        ("agent/members", "reader", set()),
        ("event/list", "events", {"deploy"}),
    ],
)
async def test_lists_contain_only_readable_entries(api: ApiHarness, target: str, token: str, names: set[str]) -> None:
    response = await api.get(f"/v1/{target}?token={token}")
    assert response.headers.get("X-Consul-Results-Filtered-By-ACLs", "true") == "true"
    reply = response.json()
    assert (set(reply) if isinstance(reply, dict) else {item["Name"] for item in reply}) == names


@pytest.mark.parametrize(
    ("body", "status"),
    [({"Name": "web"}, 200), ({"Name": "web", "ID": "d1"}, 403), ({"Name": "db", "ID": "w1"}, 403)],
)
async def test_registration_needs_permission_for_name_and_owner_of_id(api: ApiHarness, body: Any, status: int) -> None:
    response = await api.put("/v1/agent/service/register", body, X_Consul_Token="web")
    assert (response.status, len(api.services.calls)) == (status, int(status == 200))


async def test_only_requests_with_a_token_learn_that_entries_are_missing(api: ApiHarness) -> None:
    name = "X-Consul-Results-Filtered-By-ACLs"
    responses = [await api.get("/v1/agent/services", X_Consul_Token=token) for token in ("reader", "")]
    assert [response.headers.get(name) for response in responses] == ["true", None]


async def test_event_stream_ends_when_its_token_is_refused(api: ApiHarness) -> None:
    replies = iter([ChangesReply(**META), RemoteError("ACL not found")])
    api.delegate.replies[methods.INTERNAL_CHANGES] = lambda _: next(replies)
    client = await api.connect()
    client.send(encode_request("GET", "/v1/events/stream"))
    assert (await client.reader.readuntil(b"0\r\n\r\n")).count(b"ACL not found") == 1


async def test_body_token_does_not_authorize(api: ApiHarness) -> None:
    assert (await api.put("/v1/agent/service/register", {"Name": "web", "Token": "web"})).status == 403


async def test_responses_state_the_default_policy(api: ApiHarness) -> None:
    assert (await api.get("/v1/status/leader")).headers["X-Consul-Default-ACL-Policy"] == "deny"


async def test_authorize_endpoint_needs_write_access_and_follows_default_policy(api: ApiHarness) -> None:
    api.delegate.replies[INTENTION_MATCH] = IndexedIntentionMatches(matches=[], **META)
    target, body = "/v1/agent/connect/authorize", BODIES["/v1/agent/connect/authorize"]
    assert (await api.request("POST", target, body, X_Consul_Token="reader")).status == 403
    decision = (await api.request("POST", target, body, X_Consul_Token="web")).json()
    assert decision == {"Authorized": False, "Reason": "Default behavior configured by ACLs"}


async def test_agent_token_is_set(api: ApiHarness) -> None:
    response = await api.put("/v1/agent/token/default", {"Token": "t"}, X_Consul_Token="agent")
    assert (response.status, api.agent.calls) == (200, [("set_token", "default", "t")])


@pytest.mark.parametrize("target", ["service", "check"])
async def test_deregistration_of_unknown_id_has_the_same_error_as_without_acls(api: ApiHarness, target: str) -> None:
    text = f'Unknown {target} ID "x". Ensure that the {target} ID is passed, not the {target} name.'
    response = await api.request("PUT", f"/v1/agent/{target}/deregister/x", X_Consul_Token="agent")
    assert (response.status, response.text) == (404, text)


async def test_profiles_need_operator_permission_and_enable_debug(api: ApiHarness) -> None:
    assert (await api.get("/debug/pprof/", X_Consul_Token="operator")).status == 404
    api.server.reconfigure(HttpOptions(enable_debug=True))
    assert (await api.get("/debug/pprof/", X_Consul_Token="agent")).status == 403
    assert (await api.get("/debug/pprof/", X_Consul_Token="operator")).status == 200


async def test_metrics_stream_omits_the_lookups_of_hidden_services(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(FakeMetrics, "as_json")
    client = await api.connect()
    client.send(encode_request("GET", "/v1/agent/metrics/stream?token=monitor"))
    await client.reader.readuntil(b"\r\n\r\n")
    for name in ("db", "web"):
        api.metrics.health_service_query.of(name).inc()
    api.metrics.end_window()
    line = await client.reader.readuntil(b"}\n")
    assert b'"web"' in line
    assert b'"db"' not in line
