"""Checks send what was configured, and the status line decides.

`tests/compatibility/mixed_with_consul/test_checks.py` compares the cases with Consul.
"""

import asyncio
import base64
import ssl
from pathlib import Path

import pytest

from discovery.local.checks.grpc import GrpcProbe
from discovery.local.checks.http import HttpProbe
from discovery.local.checks.http2 import H2PingProbe
from discovery.local.checks.http_proxy import find_proxy
from discovery.local.checks.http_request import create_request
from discovery.local.checks.ports import TcpProbe, UdpProbe
from discovery.local.checks.tls import AgentTls, TlsContexts
from discovery.model.definitions import CheckSpec
from discovery.validation.check_targets import parse_url
from tests.framework.certificates import Ca

from . import odd_cases as odd
from .helpers import TIMEOUT, http_check, tcp_server
from .helpers import remove_proxies as remove_proxies
from .odd_cases import BODY, OK, ORIGIN, run_target

# --- Responses -------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("steady_clock")
async def test_status_line_decides() -> None:
    async def check(response: bytes) -> str:
        timeout = 5 if response.endswith(odd.STALL) else TIMEOUT
        async with run_target(response) as target:
            result = await http_check(CheckSpec(http=target.fill(ORIGIN)), timeout=timeout)
        assert result.output.encode(), "the output can be stored"
        return result.status

    responses = odd.PASSING_RESPONSES | odd.CRITICAL_RESPONSES | {"head too long": OK + b"X: " + bytes(11 << 20) + b"\r\n" + BODY}
    statuses = dict(zip(responses, await asyncio.gather(*map(check, responses.values())), strict=True))
    assert statuses == {name: "passing" if name in odd.PASSING_RESPONSES else "critical" for name in responses}


@pytest.mark.parametrize("name", ["length twice", "br", "gzip", "length and chunks", "small packets", "103 first", "bare LF"])
async def test_output_has_body_of_odd_response(name: str) -> None:
    async with run_target(odd.PASSING_RESPONSES[name]) as target:
        assert (await http_check(CheckSpec(http=target.fill(ORIGIN)))).output.endswith(": 200 OK Output: ok")


async def test_endless_body_is_not_read_until_the_timeout() -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(OK + b"\r\n")
        with pytest.raises(ConnectionError):  # noqa: PT012 (any write may be the one that fails)
            while True:
                writer.write(b"x" * 65536)
                await writer.drain()
        writer.close()

    async with tcp_server(handle) as address, asyncio.timeout(60):
        result = await http_check(CheckSpec(http=f"http://{address}"), timeout=3600, limit=3)
    assert result == ("passing", f"HTTP GET http://{address}: 200 OK Output: xxx")


async def test_failed_request_is_not_repeated() -> None:
    async with run_target(b"") as target:
        assert (await http_check(CheckSpec(http=target.fill(ORIGIN)))).output.endswith(": EOF")
    assert len(target.requests) == 1


@pytest.mark.parametrize(("name", "reply"), (odd.PASSING_REPLIES | odd.CRITICAL_REPLIES).items())
async def test_serving_status_decides(name: str, reply: odd.Reply) -> None:
    async with run_target(reply) as target:
        result = await GrpcProbe(target.fill("127.0.0.1:PORT"), TIMEOUT, None).run()
    assert result.status == ("passing" if name in odd.PASSING_REPLIES else "critical"), result.output


async def test_server_with_older_cipher_is_accepted(tmp_path: Path) -> None:
    ca, served = Ca(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(*ca.issue("server"))
    served.maximum_version = ssl.TLSVersion.TLSv1_2
    served.set_ciphers("ECDHE-ECDSA-AES128-SHA")
    context = TlsContexts(AgentTls(ca_files=(ca.file,))).context(CheckSpec())
    async with run_target(tls=served) as target:
        assert (await TcpProbe(target.fill("127.0.0.1:PORT"), TIMEOUT, context).run()).status == "passing"


# --- Requests --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        *((ORIGIN + path, f"GET {path} HTTP") for path in ("/h?vhost=%2F", "/a/../%2e/%7e//", "/?", "/?%zz&a=[ä]+|")),
        (f"{ORIGIN}?a#b", "GET /?a HTTP"),
        (f"{ORIGIN}/%2F ä?a b", "GET /%2F%20%C3%A4?a%20b HTTP"),
        ("http://[127.0.0.1]:PORT/", "Host: 127.0.0.1:PORT\r"),
        ("http://:PORT/", "Host: :PORT\r"),
        ("http://u:pä@127.0.0.1:PORT/", f"Authorization: Basic {base64.b64encode('u:pä'.encode()).decode()}\r"),
        ("http://u:p%C3%A4@127.0.0.1:PORT/", "Authorization: Basic dTpww6Q=\r"),
    ],
)
async def test_url_is_sent_as_configured(url: str, expected: str) -> None:
    async with run_target() as target:
        assert (await http_check(CheckSpec(http=target.fill(url)))).status == "passing"
    assert expected in target.requests[0].decode()


async def test_method_headers_and_body_are_sent_as_configured() -> None:
    header = {"host": ["web"], "authorization": ["t"], "X": ["ä", "b"], "Content-Length": ["1"], "user-agent": ["me"]}
    async with run_target() as target:
        url = target.fill("http://u:p@ss@127.0.0.1:PORT")
        result = await http_check(CheckSpec(http=url, method="post", header=header, body="ä"))
    assert target.requests[0].decode().split("\r\n") == [
        *("post / HTTP/1.1", "Host: web", "authorization: t", "X: ä", "X: b", "user-agent: me"),
        *("Accept: text/plain, text/*, */*", "Content-Length: 2", "Accept-Encoding: gzip", "Connection: close", "", "ä"),
    ]
    assert result.output == target.fill("HTTP post http://127.0.0.1:PORT: 200 OK Output: ok")


@pytest.mark.parametrize(
    ("location", "has_secrets"),
    [
        ("/b", True),
        ("https://a.test/", True),
        ("//b.a.test/", True),
        ("//ba.test/", False),
        ("//a.test:81/", False),
        ("//a.test@b.test/", False),
    ],
)
def test_redirect_keeps_secrets_only_for_the_same_service(location: str, has_secrets: bool) -> None:
    first = create_request(CheckSpec(http="http://u:p@a.test/", header={"Authorization": ["secret"], "Cookie": ["secret"]}))
    values = list(first.redirect(302, location, first.url).all_headers().values())
    assert values.count("secret") == (2 if has_secrets else 0)
    assert "Basic dTpw" not in values


# --- Addresses -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("address", odd.INVALID_ADDRESSES, ids=lambda address: ascii(address[:30]))
async def test_invalid_address_is_critical_with_the_reason(address: str) -> None:
    async with run_target() as target:
        address = target.fill(address)
        for probe in (TcpProbe, UdpProbe):
            result = await probe(address, TIMEOUT).run()
            assert (result.status, result.output[:5]) == ("critical", "dial ")
        for http2_probe in (GrpcProbe, H2PingProbe):
            result = await http2_probe(address, TIMEOUT, None).run()
            assert (result.status, "dial tcp: " in result.output) == ("critical", True)
        # A URL needs no port.
        if address not in ("127.0.0.1", "127.0.0.1:", "[::1]"):
            result = await http_check(CheckSpec(http=f"http://{address}/"))
            assert (result.status, "invalid " in result.output) == ("critical", True)


@pytest.mark.parametrize("address", odd.VALID_ADDRESSES)
async def test_odd_address_connects(address: str) -> None:
    async with run_target() as target:
        assert (await TcpProbe(target.fill(address), TIMEOUT).run()).status == "passing"
        assert (await http_check(CheckSpec(http=target.fill(f"http://{address}")))).status == "passing"


async def test_invalid_server_name_is_critical() -> None:
    context = ssl.create_default_context()
    async with run_target() as target:
        spec = CheckSpec(http=target.fill("https://127.0.0.1:PORT"), tls_server_name="a..b")
        assert (await HttpProbe(spec, TIMEOUT, 10, context).run()).status == "critical"
        assert (await TcpProbe(target.fill("127.0.0.1:PORT"), TIMEOUT, context, "a..b").run()).status == "critical"


# --- Proxies ---------------------------------------------------------------------------------------------------------


async def test_proxy_receives_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_target() as proxy, run_target() as target:
        monkeypatch.setenv("http_proxy", proxy.fill("u:p@127.0.0.1:PORT"))
        for url in ("http://a.test/h?vhost=%2F", target.fill(ORIGIN)):
            assert (await http_check(CheckSpec(http=url))).status == "passing"
    (proxied,), (direct,) = proxy.requests, target.requests
    assert proxied.startswith(b"GET http://a.test/h?vhost=%2F HTTP/1.1\r\nHost: a.test\r\n")
    assert b"Proxy-Authorization: Basic dTpw\r\n" in proxied
    assert b"Proxy" not in direct


async def test_https_check_uses_a_tunnel(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    ca, served = Ca(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(*ca.issue("server", "a.test"))
    target, heads = odd.Target(odd.PASSING_RESPONSES["length twice"]), []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await writer.start_tls(served)
        await target.handle(reader, writer)

    context = ca.create_context()
    async with tcp_server(handle) as address:
        monkeypatch.setenv("HTTPS_PROXY", f"http://u:p@{address}")
        result = await HttpProbe(CheckSpec(http="https://a.test/?%2F"), TIMEOUT, 10, context).run()
    assert result == ("passing", "HTTP GET https://a.test/: 200 OK Output: ok")
    assert heads[0].startswith(b"CONNECT a.test:443 ")
    assert b"Proxy-Authorization: Basic dTpw\r\n" in heads[0]
    assert target.requests[0].startswith(b"GET /?%2F ")
    assert b"Proxy" not in target.requests[0]


def test_proxy_is_not_used_for_this_machine_and_for_exceptions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTP_PROXY", "proxy.test:3128")
    monkeypatch.setenv("no_proxy", "A.test, .b.test,*.c.test,d.test:81,,10.0.0.0/8,192.0.2.1,[fd00::1]:81,fd00::2")
    local = ["localhost", "LocalHost.", "a.localhost", "127.9.9.9", "[::1]", "[::ffff:127.0.0.1]", "0.0.0.0", ":80"]
    excluded = ["a.test", "x.a.test", "x.b.test", "x.c.test", "d.test:81", "10.1.1.1", "192.0.2.1", "[fd00::1]:81", "[fd00::2]"]
    proxied = ["xa.test", "b.test", "c.test", "d.test", "11.0.0.1", "[fd00::1]", "localhost.test"]
    assert [host for host in local + excluded + proxied if find_proxy(parse_url(f"http://{host}"))] == proxied
    assert find_proxy(parse_url("https://xa.test")) is None
    monkeypatch.setenv("NO_PROXY", "*")
    assert find_proxy(parse_url("http://xa.test")) is None
