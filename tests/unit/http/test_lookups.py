"""Each request that looks up a service counts exactly once, whichever path answers it."""

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.acl.identity import ANONYMOUS_ACCESSOR, Identity, TokenUnchecked, TokenUnknown
from discovery.base.errors import NoLeader
from discovery.http import lookups
from discovery.http.openapi.operation import find_operation
from discovery.http.options import HttpOptions
from discovery.model.agent import AgentService
from discovery.model.lookups import Use
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService, ServiceNode
from discovery.model.rpc import methods, requests
from tests.framework.recorded_lookups import Counted, RecordingCounter
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import ROUTES, ApiHarness, Client, encode_request
from tests.unit.http.fakes import META, FakeWatch
from tests.unit.http.identities import FakeIdentities

READ = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
INSTANCE = CheckServiceNode(node=Node(node="n"), service=NodeService(id="web", service="web"), checks=[])
INSTANCES = requests.IndexedCheckServiceNodes(**META, nodes=[INSTANCE])
WEB = "/v1/health/service/web"
HTTP, WATCH = Use("web", "http"), Use("web", "watch")
QUERY_ID = "0a0a0a0a-0000-4000-8000-000000000001"

NOT_LOOKUPS = {
    "The name is not that of a service, and the result has no instances.": (
        "/v1/acl/policy/name/", "/v1/acl/role/name/", "/v1/acl/templated-policy/name/", "/v1/acl/auth-method/", "/v1/peering/",
        "/v1/agent/members", "/v1/catalog/nodes", "/v1/event/list", "/v1/acl/templated-policy/preview/",
    ),
    "The ID names one instance of this agent, whose own program, proxy or load balancer asks for its state.": (
        "/v1/agent/service/", "/v1/agent/health/service/id/",
    ),
    "The result is configuration or a certificate. A client that wants instances asks for them afterwards.": (
        "/v1/acl/tokens", "/v1/catalog/gateway-services/", "/v1/query/", "/v1/query//explain", "/v1/config/",
        "/v1/config-entries", "/v1/agent/connect/ca/leaf/", "/v1/discovery-chain/", "/v1/connect/intentions",
        "/v1/connect/intentions/match", "/v1/connect/intentions/check", "/v1/connect/intentions/exact",
    ),
    "The route is for operators.": (
        "/v1/internal/ui/nodes", "/v1/internal/ui/services", "/v1/internal/ui/gateway-services-nodes/",
        "/v1/internal/ui/topology", "/v1/internal/ui/changes", "/v1/internal/ui/dns-status/", "/v1/callers",
        "/v1/history/checks", "/v1/history/catalog", "/v1/history/health", "/v1/history/objects",
    ),
}  # fmt: skip
"""Routes that can name a service, but do not count, by reason. A route's suffix follows its path."""


def test_route_that_can_name_a_service_says_whether_it_counts() -> None:
    may_name = re.compile("service|name|gateway|query|filter|destination|upstream")
    undecided = {
        route.path + route.suffix
        for route in ROUTES
        for operation in (find_operation(route.methods[method]) for method in route.methods.keys() & {"GET", "POST"})
        for each in (operation, *operation.variants.values())
        if route.uses is None and may_name.search(" ".join((each.subpath, *each.params)))
    }
    listed = {path for paths in NOT_LOOKUPS.values() for path in paths}
    assert undecided == listed, "set `uses` of the route (http/lookups.py), or add it to NOT_LOOKUPS with its reason"


@pytest.fixture
def counter() -> RecordingCounter:
    return RecordingCounter()


@pytest.fixture(params=["acls"])
async def api(request: pytest.FixtureRequest, counter: RecordingCounter) -> AsyncIterator[ApiHarness]:
    identities = FakeIdentities(one=READ, two=READ)
    identities.rules[""], identities.enabled = READ, request.param == "acls"
    api = ApiHarness(HttpOptions(), identities=identities)
    api.services.by_id["web-1"] = AgentService(id="web-1", service="web")
    api.delegate.replies |= {
        methods.HEALTH_SERVICE_NODES: lambda asked: replace(INSTANCES, nodes=[INSTANCE] * (asked.service_name.lower() == "web")),
        methods.INTERNAL_SERVICE_DUMP: INSTANCES,
        methods.CATALOG_SERVICE_NODES: requests.IndexedServiceNodes(**META, service_nodes=[ServiceNode(node="n")]),
        methods.HEALTH_SERVICE_CHECKS: requests.IndexedHealthChecks(**META, health_checks=[HealthCheck(node="n")]),
        methods.HEALTH_CHECKS_IN_STATE: requests.IndexedHealthChecks(**META),
        methods.CATALOG_NODE_SERVICES: requests.IndexedNodeServices(**META),
        methods.PREPARED_QUERY_EXECUTE: requests.PreparedQueryExecuteResponse(service="Web", nodes=[INSTANCE], datacenter="dc1"),
    }
    api.server.lookups = counter
    await api.start()
    yield api
    await api.stop()


def list_uses(counter: RecordingCounter) -> list[Use]:
    return [each.use for each in counter.counted]


def change(api: ApiHarness, reply: object) -> None:
    api.delegate.replies[methods.HEALTH_SERVICE_NODES] = reply
    previous, api.delegate.watch = api.delegate.watch, FakeWatch()
    previous.fired = True


async def wait_forever(_request: object) -> None:
    await asyncio.Event().wait()


async def start_request(api: ApiHarness, counter: RecordingCounter, target: str, **headers: str) -> Client:
    client, before = await api.connect(), len(counter.open)
    client.send(encode_request("GET", target, b"", headers))
    await wait_until(lambda: len(counter.open) > before, "an open lookup")
    return client


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("/v1/health/service/W%65b?passing", {HTTP: True}),
        (f"{WEB}?stale", {HTTP: True}),
        (f"{WEB}?consistent", {HTTP: True}),
        (f"{WEB}?cached", {HTTP: True}),
        (f"{WEB}?index=0&dc=dc1", {HTTP: True}),
        (f"{WEB}?tag=b&tag=a&dc=dc2", {Use("web", "http", "a,b", datacenter="dc2"): True}),
        (f"{WEB}?peer=east", {Use("web", "http", peer="east"): True}),
        ("/v1/health/service/gone", {Use("gone", "http"): False}),
        ("/v1/health/connect/web", {HTTP: True}),
        ("/v1/health/ingress/web", {HTTP: True}),
        ("/v1/health/checks/web", {HTTP: True}),
        ("/v1/catalog/service/web", {HTTP: True}),
        ("/v1/catalog/connect/web", {HTTP: True}),
        ("/v1/agent/health/service/name/web?dc=dc2", {HTTP: True}),
        ("/v1/query/near/execute", {Use("web", "query", detail="near"): True}),
        ("/v1/query/near/execute?cached&index=5", {Use("web", "query", detail="near"): True}),
        (f"/v1/query/{QUERY_ID}/execute", {Use("web", "query"): True}),
        ("/v1/discovery/prometheus?service=web&service=gone", {HTTP: True, Use("gone", "http"): False}),
        ("/v1/health/services?filter=Service.Service==web", {HTTP: True}),
        ("/v1/health/state/any?filter=ServiceName==web", {HTTP: False}),
        ("/v1/catalog/node/n?filter=Service==web", {HTTP: False}),
        ("/v1/agent/services?filter=Service==web", {HTTP: False}),
        ("/v1/health/services", {}),
        ("/v1/health/services?filter=Service.ID==web", {}),
        ("/v1/discovery/prometheus", {}),
        ("/v1/agent/health/service/id/web-1", {}),
    ],
)
async def test_each_request_counts_once(
    api: ApiHarness, counter: RecordingCounter, target: str, expected: dict[Use, bool]
) -> None:
    # The first request reaches the handler, the second one is found by its key, and the third one by its bytes.
    for _ in range(3):
        assert (await api.get(target, X_Discovery_Purpose="inspect")).status == 200
        assert (await api.get(target)).status == 200
    assert counter.counted == [Counted(use, "127.0.0.1", ANONYMOUS_ACCESSOR, found) for use, found in expected.items()] * 3
    assert not counter.open


@given(
    st.lists(st.from_regex(r"[a-z][a-z0-9_]*", fullmatch=True), min_size=1), st.sampled_from(['"{}"', "`{}`", "{}"]), st.data()
)
def test_names_are_found_in_any_form_of_a_comparison(names: list[str], quoting: str, data: st.DataObject) -> None:
    selectors = st.sampled_from(["Service", "ServiceName", "Service.Service", 'Service["Service"]', "Service[`Service`]"])
    space = st.sampled_from(["", " ", "\n"])
    terms = [f"({data.draw(selectors)}{data.draw(space)}=={data.draw(space)}{quoting.format(name)})" for name in names]
    assert lookups.find_filtered_names(" or ".join(terms)) == names


@pytest.mark.parametrize("api", ["no acls", "acls"], indirect=True)
async def test_shortcuts_of_the_fast_path_count_once(api: ApiHarness, counter: RecordingCounter) -> None:
    for _ in range(4):
        await api.get(WEB)
    client = await api.connect()
    client.send(encode_request("GET", WEB) * 3)
    for _ in range(3):
        await client.receive()
    assert (list_uses(counter), len(api.delegate.calls)) == ([HTTP] * 7, 1)


async def test_large_cached_response_counts_once(api: ApiHarness, counter: RecordingCounter) -> None:
    change(api, replace(INSTANCES, nodes=[replace(INSTANCE, node=Node(node="n" * 200_000))]))
    for _ in range(3):
        await api.get(WEB)
    assert (list_uses(counter), api.server.fastpath_hits) == ([HTTP] * 3, 2)


@pytest.mark.parametrize("target", [WEB, f"{WEB}?consistent"])
async def test_cached_response_that_may_not_be_sent_counts_once(api: ApiHarness, counter: RecordingCounter, target: str) -> None:
    for _ in range(2):
        await api.get(target)
    api.delegate.has_lease = api.delegate.confirmed = False
    await api.get(target)
    assert (list_uses(counter), len(api.delegate.calls)) == ([HTTP] * 3, 2)


async def test_shared_response_counts_for_the_token_in_effect(api: ApiHarness, counter: RecordingCounter) -> None:
    for token in ("one", "two") * 3:
        await api.get(WEB, X_Consul_Token=token)
    for api.access.tokens.default in ("one", "one", "two"):
        await api.get(WEB)
    assert [each.accessor for each in counter.counted] == ["one", "two"] * 3 + ["one", "one", "two"]
    assert len(api.delegate.calls) == 1


async def test_response_from_before_the_counter_is_not_reused(api: ApiHarness, counter: RecordingCounter) -> None:
    for api.server.lookups in (None, None, None, counter):
        await api.get(WEB)
    assert list_uses(counter) == [HTTP]


@pytest.mark.parametrize("query", ["", "?index=7", "?cached"])
async def test_refused_request_does_not_count(api: ApiHarness, counter: RecordingCounter, query: str) -> None:
    change(api, TokenUnknown())
    assert (await api.get(WEB + query, X_Consul_Token="invalid")).status == 403
    assert not counter.counted


@pytest.mark.parametrize("error", [NoLeader(), TokenUnchecked("no server responds")])
async def test_failed_request_counts(api: ApiHarness, counter: RecordingCounter, error: Exception) -> None:
    change(api, error)
    assert (await api.get(WEB, X_Consul_Token="one")).status != 200
    assert counter.counted == [Counted(HTTP, "127.0.0.1", "one", False)]


async def test_request_counts_if_its_client_gives_up(api: ApiHarness, counter: RecordingCounter) -> None:
    change(api, wait_forever)
    client = await api.connect()
    client.send(encode_request("GET", WEB))
    await wait_until(lambda: bool(api.delegate.calls), "the call")
    client.writer.close()
    await wait_until(lambda: list_uses(counter) == [HTTP], "the count")


@pytest.mark.parametrize("query", ["?dc=dc2", "?dc=dc2&index=3"])
async def test_token_of_another_datacenter_counts_without_accessor(
    api: ApiHarness, counter: RecordingCounter, query: str
) -> None:
    await api.get(WEB + query, X_Consul_Token="remote")
    assert [each.accessor for each in counter.counted] == [""]


async def test_token_that_cannot_be_looked_up_does_not_hold_back_the_response(
    api: ApiHarness, counter: RecordingCounter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api.server.api.identities, "resolve", wait_forever)
    monkeypatch.setattr(lookups, "_TOKEN_SECONDS", 0.01)
    assert (await api.get(WEB, X_Consul_Token="new")).status == 200
    assert counter.counted == [Counted(HTTP, "127.0.0.1", "", True)]


async def test_token_that_the_agent_has_not_seen_is_looked_up(
    api: ApiHarness, counter: RecordingCounter, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def resolve(_secret: str) -> Identity:
        return api.server.api.identities.find("two")

    monkeypatch.setattr(api.server.api.identities, "resolve", resolve)
    await api.get(WEB, X_Consul_Token="new")
    assert [each.accessor for each in counter.counted] == ["two"]


@pytest.mark.parametrize("start", ["&", "%3F", ";", "?tag=a?", "?dc=dc2?", "?peer=east?"])
async def test_token_in_a_malformed_url_is_not_recorded(api: ApiHarness, counter: RecordingCounter, start: str) -> None:
    await api.get(f"{WEB}{start}token=0a0a-confidential")
    assert len(counter.counted) == 1
    assert "confidential" not in repr(counter.counted)


async def test_redirect_counts_only_at_its_target(api: ApiHarness, counter: RecordingCounter) -> None:
    assert (await api.get("/v1/health/service//web")).status == 301
    change(api, INSTANCES)
    assert (await api.get("/v1/health/service/a//b")).status == 200
    assert list_uses(counter) == [Use("a//b", "http")]


@pytest.mark.parametrize(
    ("purpose", "use"),
    [("watch", WATCH), (f"upstream {quote('My app')}", Use("web", "upstream", detail="my app")), ("other", HTTP)],
)
async def test_purpose_tells_how_the_client_asks(api: ApiHarness, counter: RecordingCounter, purpose: str, use: Use) -> None:
    for _ in range(3):
        await api.get(WEB, X_Discovery_Purpose=purpose)
        await api.get(WEB)
    assert list_uses(counter) == [use, HTTP] * 3


ENDINGS: dict[str, Callable[[ApiHarness], object]] = {
    "change": lambda api: change(api, replace(INSTANCES, index=8)),
    "error": lambda api: change(api, NoLeader()),
}


@pytest.mark.parametrize("ending", [*ENDINGS, "disconnection"])
async def test_blocking_queries_of_the_fast_path_count_once_and_are_open_until_they_end(
    api: ApiHarness, counter: RecordingCounter, ending: str
) -> None:
    await api.get(WEB)
    clients = [await start_request(api, counter, f"{WEB}?index=7") for _ in range(3)]
    assert api.server.blocking_queries == len(counter.open) == 3
    if ending in ENDINGS:
        ENDINGS[ending](api)
        await asyncio.gather(*(client.receive() for client in clients))
    else:
        for client in clients:
            client.writer.close()
    await wait_until(lambda: not counter.open, "the end of the lookups")
    assert list_uses(counter) == [HTTP, WATCH, WATCH, WATCH]


@pytest.mark.parametrize("query", ["index=3", "index=7&wait=1ms", "index=9"])
async def test_blocking_query_that_ends_by_itself_counts_once(api: ApiHarness, counter: RecordingCounter, query: str) -> None:
    await api.get(WEB)
    await api.get(f"{WEB}?{query}")
    assert (list_uses(counter), counter.open) == ([HTTP, WATCH], [])


async def test_query_stays_open_when_it_leaves_the_fast_path(api: ApiHarness, counter: RecordingCounter) -> None:
    await api.get(WEB)
    client = await start_request(api, counter, f"{WEB}?index=7")
    change(api, wait_forever)
    await wait_until(lambda: len(api.delegate.calls) == 2, "the second call")
    assert (len(counter.open), api.server.blocking_queries) == (1, 0)
    client.writer.close()
    await wait_until(lambda: not counter.open, "the end of the lookups")
    assert list_uses(counter) == [HTTP, WATCH]


@pytest.mark.parametrize("target", [f"{WEB}?index=7", f"{WEB}?index=7&cached", "/v1/events/stream?service=web"])
async def test_request_that_waits_in_a_handler_is_open_until_its_client_has_gone(
    api: ApiHarness, counter: RecordingCounter, target: str
) -> None:
    api.delegate.replies |= {methods.HEALTH_SERVICE_NODES: wait_forever, methods.INTERNAL_CHANGES: wait_forever}
    client = await start_request(api, counter, target, X_Consul_Token="one")
    assert counter.open == [Counted(WATCH, "127.0.0.1", "one", False)]
    client.writer.close()
    await wait_until(lambda: not counter.open, "the end of the lookups")
    assert len(counter.counted) == 1


async def test_query_that_is_run_again_after_a_change_of_permissions_counts_once(
    api: ApiHarness, counter: RecordingCounter, monkeypatch: pytest.MonkeyPatch
) -> None:
    callbacks: list[Callable[[], None]] = []

    def on_change(_secret: str, callback: Callable[[], None]) -> Callable[[], None]:
        callbacks.append(callback)
        return lambda: None

    monkeypatch.setattr(api.server.api.identities, "on_change", on_change)
    change(api, wait_forever)
    client = await start_request(api, counter, f"{WEB}?index=7")
    change(api, INSTANCES)
    callbacks[0]()
    assert (await client.receive()).status == 200
    assert (list_uses(counter), counter.open, len(api.delegate.calls)) == ([WATCH], [], 2)


async def test_request_with_many_names_multiplies_no_long_text_and_holds_few(api: ApiHarness, counter: RecordingCounter) -> None:
    """The counter revisits each text of each open lookup, so their product must be small."""
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = wait_forever
    names, long = "&".join(f"service=a{number}" for number in range(500)), "x" * 5000
    target = f"/v1/discovery/prometheus?index=5&{names}&tag={long}&peer={long}"
    await start_request(api, counter, target, **{"X-Discovery-Purpose": f"upstream {long}"})
    assert [use.service for use in list_uses(counter)] == [f"a{number}" for number in range(500)]
    assert sum(len("".join(each.use)) for each in counter.open) < 60_000
    assert len(counter.open) <= 64


async def test_query_id_is_recorded_only_as_the_name_of_a_service_with_instances(
    api: ApiHarness, counter: RecordingCounter
) -> None:
    reply = requests.PreparedQueryExecuteResponse(service=QUERY_ID, nodes=[INSTANCE], datacenter="dc1")
    for nodes in ([], [INSTANCE]):
        api.delegate.replies[methods.PREPARED_QUERY_EXECUTE] = replace(reply, nodes=nodes)
        await api.get(f"/v1/query/{QUERY_ID}/execute")
    api.delegate.replies[methods.PREPARED_QUERY_EXECUTE] = NoLeader()
    await api.get(f"/v1/query/{QUERY_ID}%0D/execute")
    assert list_uses(counter) == [Use(QUERY_ID, "query")]
