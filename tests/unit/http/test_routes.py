"""Routing: the handler of each path and method, redirects, and replies for paths without a route."""

import itertools
from urllib.parse import unquote

import pytest

from discovery.http.options import HttpOptions
from discovery.http.router import Router
from discovery.model.agent import AgentService
from discovery.syntax.url_paths import clean_path
from tests.unit.http.conftest import ROUTES, ApiHarness


@pytest.mark.parametrize(
    ("method", "target", "status", "allow", "text"),
    [
        ("PUT", "/v1/catalog/nodes", 405, "OPTIONS,GET", "method PUT not allowed"),
        ("POST", "/v1/kv/a", 405, "OPTIONS,GET,PUT,DELETE", "method POST not allowed"),
        ("PATCH", "/v1/query", 405, "OPTIONS,GET,POST", "method PATCH not allowed"),
        ("POST", "/v1/query/x", 405, "GET,PUT,DELETE", "method POST not allowed"),
        ("GET", "/v1/session/create", 405, "OPTIONS,PUT", "method GET not allowed"),
        ("GET", "/v1/acl/bootstrap", 405, "OPTIONS,PUT", "method GET not allowed"),
        ("GET", "/v1/config", 405, "OPTIONS,PUT", "method GET not allowed"),
        ("OPTIONS", "/v1/txn", 200, "OPTIONS,PUT", ""),
        ("OPTIONS", "/v1/session/renew/x", 200, "OPTIONS,PUT", ""),
        ("HEAD", "/v1/session/list", 405, "OPTIONS,GET", ""),
    ],
)
async def test_allow_header_lists_methods_of_route(
    api: ApiHarness, method: str, target: str, status: int, allow: str, text: str
) -> None:
    response = await api.request(method, target)
    assert (response.status, response.headers["Allow"], response.text) == (status, allow, text)


async def test_options_of_query_returns_empty_object(api: ApiHarness) -> None:
    response = await api.request("OPTIONS", "/v1/query/x")
    assert (response.status, response.text, response.headers["Content-Type"]) == (200, "{}", "application/json")
    assert response.headers["Allow"] == "OPTIONS,GET,PUT,DELETE"


@pytest.mark.parametrize(
    "target", ["/v1/nothing", "/v2/kv/a", "/v1/", "/kv/a", "/v1/catalog/nodes/", "/v1/agent", "/ui/x", "/v1"]
)
async def test_unknown_path_returns_404(api: ApiHarness, target: str) -> None:
    response = await api.get(target)
    assert (response.status, response.text[:18]) == (404, "Invalid URL path: ")
    assert ("not a recognized" in response.text) == target.startswith("/v1/")


@pytest.mark.parametrize(
    ("target", "location"),
    [
        ("/v1/kv", "/v1/kv/"),
        ("/v1/discovery-chain", "/v1/discovery-chain/"),
        ("//debug/pprof", "/debug/pprof/"),
        ("/v1/kv?recurse&x=1", "/v1/kv/?recurse&x=1"),
        ("//v1/status/leader", "/v1/status/leader"),
        ("/v1/status/../status/leader", "/v1/status/leader"),
        ("/v1//kv//a", "/v1/kv/a"),
        ("/v1/kv/a%2F..%2Fb", "/v1/kv/b"),
        ("/v1/kv/a/..", "/v1/kv/"),
        ("/v1/kv//a//b%20c", "/v1/kv/a/b%20c"),
    ],
)
async def test_unclean_path_is_redirected(api: ApiHarness, target: str, location: str) -> None:
    response = await api.get(target)
    assert (response.status, response.headers["Location"]) == (301, location)
    assert response.headers["Content-Type"] == "text/html; charset=utf-8"
    assert response.text.startswith(f'<a href="{location.replace("&", "&amp;")}">Moved Permanently</a>.')


@pytest.mark.parametrize(
    ("target", "key"),
    [
        ("/v1/kv/a/b/", "a/b/"),
        ("/v1/kv/a%2Fb", "a/b"),
        ("/v1/kv/%C3%A9%20x", "é x"),
        ("/v1/kv/a+b", "a+b"),
        ("/v1/kv/a%00%0A%C2%A0", "a\0\n\xa0"),
        ("/v1/kv/100%25", "100%"),
        ("/v1/kv/.hidden", ".hidden"),
        ("/v1/kv/a?dc=dc1", "a"),
    ],
)
async def test_key_is_decoded_from_path(api: ApiHarness, target: str, key: str) -> None:
    await api.get(target)
    assert api.delegate.last_request.key == key


@pytest.mark.parametrize(("method", "status"), [("GET", 301), ("PUT", 400), ("DELETE", 400)])
async def test_unclean_path_of_a_missing_key_is_only_looked_up(api: ApiHarness, method: str, status: int) -> None:
    parts = (("", "a/", "a%2F"), ("", ".", "..", "%2e", ".%2E"), ("/", "%2f"), ("", "b"))
    for key in map("".join, itertools.product(*parts)):
        assert (await api.request(method, f"/v1/kv/{key}")).status == status, key
        assert api.delegate.last_request.key == unquote(key)
    assert {name for name, _ in api.delegate.calls} == {"KVS.Get"}


async def test_service_id_may_contain_encoded_slash(api: ApiHarness) -> None:
    api.services.by_id["scope/name"] = AgentService(id="scope/name", service="name")
    assert (await api.put("/v1/agent/service/deregister/scope%2Fname")).status == 200
    assert api.services.calls == [("remove_service", "scope/name")]


@pytest.mark.parametrize("target", ["/v1/kv/a%00b", "/v1/kv/a%0Ab", "/v1/kv/%FF"])
async def test_write_of_unprintable_key_returns_400(api: ApiHarness, target: str) -> None:
    assert (await api.put(target)).status == 400
    assert {name for name, _ in api.delegate.calls} <= {"KVS.Get"}


async def test_invalid_escape_in_path_returns_400(api: ApiHarness) -> None:
    response = await api.get("/v1/kv/%zz")
    assert (response.status, response.text, response.headers["Connection"]) == (400, "400 Bad Request", "close")


async def test_unprintable_path_can_be_allowed(api: ApiHarness) -> None:
    api.server.reconfigure(HttpOptions(filter_unprintable_paths=False))
    await api.put("/v1/kv/a%00b")
    assert api.delegate.last_request.dir_ent.key == "a\0b"


async def test_invalid_escape_in_query_returns_400(api: ApiHarness) -> None:
    response = await api.get("/v1/kv/a?x=%zz")
    assert (response.status, response.text[:22]) == (400, "Invalid percent escape")


async def test_condition_after_a_semicolon_is_not_ignored(api: ApiHarness) -> None:
    response = await api.request("DELETE", "/v1/kv/a?dc=dc1;cas=1")
    assert (response.status, response.text[:17]) == (400, "Invalid semicolon")


async def test_root_path_returns_agent_name(api: ApiHarness) -> None:
    assert (await api.get("/")).text == "Consul Agent"


@pytest.mark.parametrize("start", ["http://test", "HTTPS://a_b:", "http://user:p%2F@10.0.0.1:65535", "http://[fe80::1%25eth0]:1"])
async def test_request_target_may_be_complete_url(api: ApiHarness, start: str) -> None:
    assert (await api.get(f"{start}/v1/status/leader")).json() == "127.0.0.1:8300"


@pytest.mark.parametrize("start", ["http://test?", "http://test:8500?a=", "http://[::1]?a=http://test"])
async def test_query_string_of_complete_url_never_counts_as_path(api: ApiHarness, start: str) -> None:
    """A proxy that allows only certain paths sees the path `/` here, so the agent must see it too."""
    assert (await api.get(f"{start}/v1/status/leader")).text == "Consul Agent"


async def test_failed_import_of_a_feature_is_repeated(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(name: str) -> None:
        raise OSError(f"too many open files for {name}")

    with monkeypatch.context() as patch:
        patch.setattr("discovery.http.router.load_module", fail)
        assert (await api.get("/v1/config")).status == 500
        assert (await api.get("/v1/status/leader")).status == 200
    assert (await api.get("/v1/config")).status == 405


def test_route_paths_are_unique() -> None:
    paths = [(route.path, route.suffix) for route in ROUTES]
    assert len(paths) == len(set(paths))


def test_router_prefers_longest_path() -> None:
    found = Router().find("/v1/acl/policy/name/x")
    assert found is not None
    assert (found[0].path, found[1]) == ("/v1/acl/policy/name/", "x")


@pytest.mark.parametrize(("path", "clean"), [("/a/./b", "/a/b"), ("/..", "/"), ("//a//", "/a/"), ("/a/b/", "/a/b/"), ("/", "/")])
def test_clean_path_removes_double_slashes_and_dots(path: str, clean: str) -> None:
    assert clean_path(path) == clean
