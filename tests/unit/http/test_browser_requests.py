"""Foreign web pages cannot write: requests as browsers send them, from the own web UI, other sites and rebound names."""

import pytest

from discovery.http.options import HttpOptions
from tests.unit.http.conftest import ApiHarness, Client

EVIL = "http://evil.example"
WRITES = [("PUT", "/v1/kv/a"), ("POST", "/v1/operator/keyring"), ("DELETE", "/v1/kv/a"), ("PUT", "/v1/agent/service/register")]


async def send(client: Client, host: str, method: str = "PUT", target: str = "/v1/kv/a", **headers: str) -> tuple[int, str]:
    lines = [f"{method} {target} HTTP/1.1", f"Host: {host}", "Content-Length: 1"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    client.send("\r\n".join([*lines, "", "x"]).encode())
    response = await client.receive()
    return response.status, response.text


@pytest.mark.parametrize(("method", "target"), WRITES)
async def test_foreign_origin_cannot_write(api: ApiHarness, method: str, target: str) -> None:
    client = await api.connect()
    status, text = await send(client, "127.0.0.1:8500", method, target, Origin=EVIL, Content_Type="text/plain")
    assert status == 403
    assert "http_config.allowed_origins" in text
    assert api.delegate.calls == api.agent.calls == api.services.calls == []
    assert (await send(client, "127.0.0.1:8500"))[0] == 200


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:3000"},
        {"Origin": "http://127.0.0.1"},
        {"Origin": "https://127.0.0.1"},
        {"Origin": "http://127.0.0.1:8500.evil.example"},
        {"Origin": "http://127.0.0.1:8500@evil.example"},
        {"Origin": "chrome-extension://127.0.0.1:8500"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Sec_Fetch_Site": "same-site"},
        {"Sec_Fetch_Site": "cross-site", "Origin": "http://127.0.0.1:8500"},
    ],
)
async def test_any_sign_of_a_foreign_page_is_enough(api: ApiHarness, headers: dict[str, str]) -> None:
    assert (await send(await api.connect(), "127.0.0.1:8500", **headers))[0] == 403


@pytest.mark.parametrize("body_header", [{}, {"Expect": "100-continue"}])
async def test_rebound_host_name_cannot_write(api: ApiHarness, body_header: dict[str, str]) -> None:
    """The page and the API have the same origin for the browser, because the name of the page now leads to the agent."""
    client = await api.connect()
    status, text = await send(client, "evil.example:8500", Origin="http://evil.example:8500", **body_header)
    assert status == 403
    assert "evil.example:8500, which is not a name of this agent" in text
    assert (await send(client, "evil.example:8500", Sec_Fetch_Site="same-origin"))[0] == 403


@pytest.mark.parametrize(
    "host",
    ["127.0.0.1:8500", "[::1]:8500", "localhost:8500", "node1:8500", "NODE1:8500", "consul.service.consul:8500", "10.0.0.1"],
)
async def test_own_pages_can_write(api: ApiHarness, host: str) -> None:
    client = await api.connect()
    assert (await send(client, host, Origin=f"http://{host}".lower(), Sec_Fetch_Site="same-origin"))[0] == 200
    assert (await send(client, host, Sec_Fetch_Site="none"))[0] == 200


@pytest.mark.parametrize(
    "options",
    [
        HttpOptions(allowed_origins=("https://ui.example.com",)),
        HttpOptions(allowed_origins=("*",)),
        HttpOptions(response_headers={"access-control-allow-origin": "https://ui.example.com"}),
        HttpOptions(response_headers={"Access-Control-Allow-Origin": "*"}),
    ],
)
async def test_configured_origin_can_write(api: ApiHarness, options: HttpOptions) -> None:
    client = await api.connect()
    headers = {"Origin": "https://ui.example.com", "Sec_Fetch_Site": "cross-site"}
    assert (await send(client, "127.0.0.1:8500", **headers))[0] == 403
    api.server.reconfigure(options)
    assert (await send(client, "ui.example.com", **headers))[0] == 200
    assert (await send(client, "127.0.0.1:8500", Origin=EVIL))[0] == (200 if "*" in str(options) else 403)


async def test_other_clients_may_use_any_host_name(api: ApiHarness) -> None:
    client = await api.connect()
    for host in ("evil.example", "consul.internal:443", ""):
        assert (await send(client, host))[0] == 200


async def test_reads_of_foreign_pages_are_left_to_the_browser(api: ApiHarness) -> None:
    """The browser hides the response from the page, unless a configured header allows it."""
    client = await api.connect()
    for method in ("GET", "OPTIONS"):
        assert (await send(client, "127.0.0.1:8500", method, "/v1/status/leader", Origin=EVIL))[0] == 200
