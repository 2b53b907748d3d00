"""Regular expressions that are short, but take seconds to compile. All requests of an agent would wait for them."""

from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import pytest

from tests.framework.agents import Agent, Cluster, running

LARGE = "a{0,1000}" * 20
MANY = [rf"\pL{{5}}{number}" for number in range(20)]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(Cluster(tmp_path_factory.mktemp("patterns"), 1)) as cluster:
        cluster.servers[0].put("ready", b"")
        yield cluster.servers[0]


def build_filter(patterns: list[str]) -> str:
    return quote(" or ".join(f"not Node matches `{pattern}`" for pattern in patterns))


def build_intentions(patterns: list[str]) -> dict[str, Any]:
    permissions = [{"Action": "allow", "HTTP": {"PathRegex": pattern}} for pattern in patterns]
    return {"Kind": "service-intentions", "Name": "web", "Sources": [{"Name": "a", "Permissions": permissions}]}


REQUESTS: dict[str, tuple[str, str, object]] = {
    "filter": ("GET", f"/v1/catalog/nodes?filter={build_filter([LARGE])}", None),
    "filter with many": ("GET", f"/v1/catalog/nodes?filter={build_filter(MANY)}", None),
    "filter of the agent": ("GET", f"/v1/agent/checks?filter={build_filter(MANY)}", None),
    "filter with classes": ("GET", "/v1/catalog/nodes?filter=" + build_filter(["(?i)[" + r"\PL" * 160 + "]"] * 3), None),
    "event": ("PUT", f"/v1/event/fire/a?node={quote(LARGE)}", b""),
    "template": ("POST", "/v1/query", {"Template": {"Type": "name_prefix_match", "Regexp": LARGE}, "Service": {"Service": "a"}}),
    "intentions": ("PUT", "/v1/config", build_intentions([LARGE])),
    "intentions with many": ("PUT", "/v1/config", build_intentions(MANY)),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_expensive_patterns_are_refused(server: Agent, name: str) -> None:
    status, _, body = server.status_of(*REQUESTS[name])
    assert (status, b"too large" in body) == (400, True), body


def test_many_ordinary_patterns_are_accepted(server: Agent) -> None:
    patterns = [rf"^/v{number}/\w+$" for number in range(200)] + [r"^[a-z0-9-]{1,255}$", r"\pL+", ".{1,255}"]
    assert server.http("GET", f"/v1/catalog/nodes?filter={build_filter(patterns)}")
    server.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    assert server.http("PUT", "/v1/config", build_intentions(patterns))
