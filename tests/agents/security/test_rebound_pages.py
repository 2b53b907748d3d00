"""A web page whose host name now resolves to an agent cannot read it. Programs and the operator's own pages can."""

from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent, run_agent

from .helpers import ACL, ROOT, create_token

FOREIGN = "shop.example:8500"
FIREFOX = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"
UNCHANGEABLE = {"Accept-Language": "*", "Accept-Encoding": "gzip, deflate"}
BROWSERS = [
    {"User-Agent": FIREFOX, "Referer": f"http://{FOREIGN}/"},
    {"User-Agent": "Mozilla/5.0 (Windows NT 10.0) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/130.0 Safari/537.36"},
    {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"},
    {"User-Agent": "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4.1", **UNCHANGEABLE},
    {"User-Agent": "node", "Accept-Language": "", "Accept-Encoding": "identity", "Range": "bytes=0-"},
]
PROGRAMS = [
    {},
    {"User-Agent": "Go-http-client/1.1", "Referer": f"http://{FOREIGN}/v1//kv/password"},
    {"User-Agent": "Mozilla/5.0 (Windows NT; Windows NT 10.0; en-US) WindowsPowerShell/5.1.19041.1"},
    {"User-Agent": "Mozilla/5.0 (Windows NT 10.0; Microsoft Windows 10.0.22631; en-US) PowerShell/7.4.1"},
    {"User-Agent": "Mozilla/4.0 (compatible; Win32; WinHttp.WinHttpRequest.5)"},
    {"User-Agent": "node", "Sec-Fetch-Mode": "cors", **UNCHANGEABLE},
    {"User-Agent": "Deno/2.0.0", "Accept-Language": "*", "Accept-Encoding": "gzip, br"},
]
READS = ("/v1/kv/password", "/v1/kv/password?raw", "/v1/catalog/nodes", "/v1/catalog/nodes?index=1", "/v1/agent/self")


def read(agent: Agent, path: str, host: str = FOREIGN, headers: dict[str, str] = BROWSERS[0]) -> int:
    """Return the status of three equal reads. The later ones may take the fast path or come from the cache."""
    (status,) = {status for status, _ in send(agent, path, {"Host": host, **headers})}
    return status


def send(agent: Agent, path: str, headers: dict[str, str]) -> Iterator[tuple[int, bytes]]:
    with closing(HTTPConnection(agent.address, HTTP_PORT, timeout=15)) as connection:
        for _ in range(3):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            yield response.status, response.read()


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    origins = '-hcl=http_config { allowed_origins = ["https://ui.example.com"] }'
    with run_agent(tmp_path_factory.mktemp("rebound"), "open", "-dev", origins) as running:
        running.http("PUT", "/v1/kv/password", "secret")
        yield running


@pytest.mark.parametrize("path", READS)
def test_only_browsers_are_rejected_under_foreign_name(agent: Agent, path: str) -> None:
    for program in PROGRAMS:
        assert read(agent, path, headers=program) == 200, program
    for browser in BROWSERS:
        for host in (f"{agent.address}:8500", "localhost:8500", "open:8500", "consul.service.consul", "ui.example.com"):
            assert read(agent, path, host, browser) == 200, (host, browser)
        assert read(agent, path, headers=browser) == 403, browser
        assert read(agent, path, headers={**browser, "X-Consul-Token": "guess"}) == 403, browser


def test_snapshot_and_metrics_are_rejected_under_foreign_name(agent: Agent) -> None:
    assert {read(agent, path) for path in ("/v1/snapshot", "/v1/agent/metrics")} == {403}


def test_web_ui_loads_and_gets_the_reason(agent: Agent) -> None:
    assert read(agent, "/ui/") == 200
    _, body = next(send(agent, "/v1/catalog/nodes", {"Host": FOREIGN, **BROWSERS[0]}))
    assert FOREIGN.encode() in body
    assert b"http_config.allowed_origins" in body


def test_default_deny_needs_no_setting_unless_agent_lends_a_token(tmp_path: Path) -> None:
    with run_agent(tmp_path, "closed", "-dev", f"-hcl={ACL}") as closed:
        token = create_token(closed, "reader", 'node_prefix "" { policy = "read" }')
        assert read(closed, "/v1/catalog/nodes") == 200
        closed.http("PUT", f"/v1/agent/token/default?token={ROOT}", {"Token": ROOT})
        assert read(closed, "/v1/catalog/nodes") == 403
        assert read(closed, "/v1/catalog/nodes?token=anonymous") == 403
        assert read(closed, "/v1/catalog/nodes", headers={**BROWSERS[0], "X-Consul-Token": token}) == 200
