"""The client of HTTP checks: generated requests and responses, and connections on both event loops."""

import asyncio
import contextlib
import gzip
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Callable
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.local.checks import http_connection, open_connection
from discovery.local.checks.http import HttpProbe
from discovery.local.checks.http_request import create_request
from discovery.local.checks.http_response import BodyReader, Head, HeadReader
from discovery.local.checks.open_connection import address_rule
from discovery.model.definitions import CheckSpec
from discovery.validation.check_targets import HttpError, parse_url
from tests.framework.certificates import Ca

from .helpers import (
    TIMEOUT,
    closed_port,
    http_check,
    on_both_loops,
    remove_proxies,  # noqa: F401 (fixture)
    tcp_server,
)
from .odd_cases import BODY, CHUNKED, OK, ORIGIN, STALL, run_target

GZIP = b"Content-Encoding: gzip\r\n"


@pytest.fixture
def contexts(tmp_path: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the TLS contexts of a server for `a.test` and 127.0.0.1, and of a client that trusts it."""
    ca, served = Ca(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    served.load_cert_chain(*ca.issue("server", "a.test"))
    return served, ca.create_context()


# --- Generated inputs ------------------------------------------------------------------------------------------------


def split(data: bytes, cuts: list[int]) -> list[bytes]:
    positions = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    return [data[start:end] for start, end in pairwise(positions)]


def read_response(packets: list[bytes]) -> tuple[Head, bytes, bool]:
    """Return the head, the body, and whether the body is complete before the connection ends."""
    reader, rest = HeadReader(), iter(packets)
    head, data = next(parts for packet in rest if (parts := reader.feed(packet)))
    decoder, body = BodyReader(head), b""
    for packet in (data, *rest):
        body += b"".join(decoder.feed(packet))
        if decoder.is_complete:
            break
    return head, body, decoder.is_complete


CUTS = st.lists(st.integers(0, 1000), max_size=30)


@given(st.lists(st.binary(), max_size=3), st.booleans(), st.sampled_from(["length", "chunks", "close"]), CUTS, CUTS)
def test_body_does_not_depend_on_packets(
    parts: list[bytes], is_gzip: bool, framing: str, chunk_cuts: list[int], packet_cuts: list[int]
) -> None:
    content = b"".join(gzip.compress(part, mtime=0) if is_gzip else part for part in parts)
    chunks = b"".join(b"%x;a=b\r\n%b\r\n" % (len(chunk), chunk) for chunk in split(content, chunk_cuts))
    framed = {
        "length": b"Content-Length: %d\r\n\r\n%b" % (len(content), content) + OK + BODY,
        "chunks": CHUNKED + chunks + b"0\r\nX: y\r\n\r\n" + OK + BODY,
        "close": b"\r\n" + content,
    }[framing]
    response = b"HTTP/1.1 100 Continue\r\n\r\n" + OK + (GZIP if is_gzip else b"") + framed
    head, body, is_complete = read_response(split(response, packet_cuts))
    assert (head.status, head.reason, body, is_complete) == (200, "OK", b"".join(parts), framing != "close")


@given(
    st.sampled_from([CHUNKED, GZIP + CHUNKED, GZIP + b"\r\n"]),
    st.lists(st.binary(max_size=8) | st.sampled_from([b"\r\n", b"0", b"2", b"f" * 17, OK, gzip.compress(b"ok", mtime=0)])),
    CUTS,
)
def test_no_body_changes_the_status(headers: bytes, parts: list[bytes], cuts: list[int]) -> None:
    assert read_response(split(OK + headers + b"".join(parts), cuts))[0].status == 200


@pytest.mark.parametrize("size", [(1 << 20) - 1, 1 << 20, (1 << 20) + 1])
def test_decompression_proceeds_in_small_steps(size: int) -> None:
    head = read_response([OK + GZIP + b"\r\n"])[0]
    sizes = [len(part) for part in BodyReader(head).feed(gzip.compress(bytes(size)))]
    assert (sum(sizes), max(sizes)) == (size, 256 * 1024)


TEXTS = st.lists(st.sampled_from([*"a:/@?#[] \r\n\0ä\u2028\x85", "%0d%0a", "\r\nX: y"]), max_size=3).map("".join)


@given(st.sampled_from(["method", "host", "path", "name", "value", "Host", "location"]), TEXTS, st.booleans())
def test_no_text_adds_a_line_to_the_request(place: str, text: str, has_proxy: bool) -> None:
    def at(name: str) -> str:
        return text if name == place else ""

    header = {f"Name{at('name')}": [at("value")], "Host": [f"web{at('Host')}"]}
    spec = CheckSpec(http=f"http://a{at('host')}/{at('path')}", method=f"GET{at('method')}", header=header)
    try:
        request = create_request(spec)
        if place == "location":
            request = request.redirect(302, text, request.url)
        data = request.encode(parse_url("http://proxy") if has_proxy else None)
    except HttpError:
        return
    lines = len(request.all_headers()) + 2
    assert (data.count(b"\r\n"), data.count(b"\r"), data.count(b"\n")) == (lines, lines, lines)
    assert data.index(b"\r\n\r\n") == len(data) - 4


# --- Connections -----------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def blocking_server(handle: Callable[[socket.socket], None]) -> AsyncIterator[str]:
    """Serve one connection in a thread. Unlike asyncio, such a server can close its socket at any moment."""

    def serve() -> None:
        with listener.accept()[0] as connection:
            connection.settimeout(TIMEOUT)
            handle(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT)
        served = asyncio.get_running_loop().run_in_executor(None, serve)
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        await served


@pytest.mark.parametrize("size", [300_000, 600_000, 1_100_000, 3_000_000])
@on_both_loops
async def test_output_has_the_end_of_a_long_body_over_tls(size: int, contexts: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    def handle(connection: socket.socket) -> None:
        with contexts[0].wrap_socket(connection, server_side=True) as secured:
            secured.recv(4096)
            secured.sendall(OK + b"\r\n" + b"x" * size + b"end")

    async with blocking_server(handle) as address:
        result = await HttpProbe(CheckSpec(http=f"https://{address}"), TIMEOUT, 4, contexts[1]).run()
    assert result.output.endswith("200 OK Output: xend")


@on_both_loops
async def test_response_counts_even_if_a_reset_follows() -> None:
    def handle(connection: socket.socket) -> None:
        connection.recv(4096)
        connection.sendall(OK + BODY)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async with blocking_server(handle) as address:
        assert (await http_check(CheckSpec(http=f"http://{address}"))).output.endswith("200 OK Output: ok")


@pytest.mark.parametrize("scheme", ["http", "https"])
@on_both_loops
async def test_check_closes_its_connection_cleanly(scheme: str, contexts: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    def handle(connection: socket.socket) -> None:
        if scheme == "https":
            connection = contexts[0].wrap_socket(connection, server_side=True, suppress_ragged_eofs=False)
        with connection:
            connection.recv(4096)
            connection.sendall(OK + CHUNKED + b"2\r\nok\r\n0\r\n\r\n")
            assert connection.recv(1) == b""

    async with blocking_server(handle) as address:
        assert (await HttpProbe(CheckSpec(http=f"{scheme}://{address}"), 3600, 4, contexts[1]).run()).status == "passing"


@on_both_loops
async def test_server_that_responds_early_receives_the_whole_request() -> None:
    def handle(connection: socket.socket) -> None:
        connection.sendall(OK + BODY)
        with connection.makefile("rb") as stream:
            assert stream.read().endswith(b"end")

    async with blocking_server(handle) as address:
        assert (await http_check(CheckSpec(http=f"http://{address}", body="x" * (16 << 20) + "end"))).status == "passing"


@on_both_loops
async def test_unsent_request_does_not_keep_the_connection_open(monkeypatch: pytest.MonkeyPatch) -> None:
    lost, report = asyncio.Event(), http_connection.HttpConnection.connection_lost

    def record(connection: http_connection.HttpConnection, error: Exception | None) -> None:
        report(connection, error)
        lost.set()

    with socket.create_server(("127.0.0.1", 0)) as listener, monkeypatch.context() as patch:
        patch.setattr(http_connection.HttpConnection, "connection_lost", record)
        spec = CheckSpec(http=f"http://127.0.0.1:{listener.getsockname()[1]}", body="x" * (16 << 20))
        assert "deadline exceeded" in (await http_check(spec, timeout=1)).output
        await lost.wait()


@on_both_loops
async def test_compressed_body_is_read_only_up_to_the_limit() -> None:
    async with run_target(OK + GZIP + b"\r\n" + gzip.compress(b"x" * (17 << 20) + b"end") + STALL) as target:
        assert (await http_check(CheckSpec(http=target.fill(ORIGIN)), timeout=3600, limit=3)).output.endswith("Output: xxx")


@on_both_loops
async def test_response_to_head_has_no_body() -> None:
    async with run_target(OK + b"Content-Length: 2\r\n\r\n" + STALL) as target:
        assert (await http_check(CheckSpec(http=target.fill(ORIGIN), method="HEAD"), timeout=3600)).status == "passing"


@on_both_loops
async def test_address_that_does_not_respond_does_not_delay_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        async with run_target() as target:

            async def resolve(*_: object) -> list[tuple[str, int]]:
                return [("127.0.0.1", closed_port()), full.getsockname(), ("127.0.0.1", target.port)]

            monkeypatch.setattr(open_connection, "resolve", resolve)
            assert (await http_check(CheckSpec(http="http://a.test"), timeout=3600)).status == "passing"


@pytest.mark.parametrize("position", [0, 1])
@on_both_loops
async def test_failed_handshake_is_reported_if_the_other_address_refuses(position: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, `localhost` has two addresses, and the service listens on only one."""
    hellos = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            hellos.append(await reader.read(65536))
            writer.write(OK + BODY)

    async with tcp_server(handle) as address:
        addresses = [("::1", closed_port())]
        addresses.insert(position, ("127.0.0.1", int(address.rpartition(":")[2])))

        async def resolve(*_: object) -> list[tuple[str, int]]:
            return addresses

        monkeypatch.setattr(open_connection, "resolve", resolve)
        result = await http_check(CheckSpec(http="https://a.test"))
    assert result.output.startswith('Get "https://a.test": tls: ')
    assert len(hellos) == 1


@on_both_loops
async def test_address_rule_applies_to_redirects_and_turns_off_the_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_target(b"HTTP/1.1 302 Found\r\nLocation: http://192.0.2.1/\r\n\r\n") as target, run_target() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.fill(ORIGIN))
        token = address_rule.set(lambda ip: None if ip == "127.0.0.1" else "not allowed")
        result = await http_check(CheckSpec(http=target.fill(ORIGIN)))
        address_rule.reset(token)
    assert result.output.endswith("dial tcp 192.0.2.1:80: not allowed")


@pytest.mark.parametrize(("host", "expected"), [("a.test", "500 Real Output: ok"), ("b.test", "x509: ")])
@on_both_loops
async def test_proxy_cannot_respond_for_the_host_of_a_tunnel(
    host: str, expected: str, contexts: tuple[ssl.SSLContext, ssl.SSLContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(OK + b"\r\n" + OK + BODY)
            await writer.start_tls(contexts[0])
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 500 Real\r\n" + BODY)

    async with tcp_server(handle) as address:
        monkeypatch.setenv("HTTPS_PROXY", address)
        assert expected in (await HttpProbe(CheckSpec(http=f"https://{host}"), TIMEOUT, 10, contexts[1]).run()).output


@on_both_loops
async def test_failure_of_the_proxy_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    spec = CheckSpec(http="https://a.test")
    async with run_target(b"HTTP/1.1 407 Log in\r\n\r\n") as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.fill(ORIGIN))
        assert (await http_check(spec)).output.endswith(": the proxy refused the connection: 407 Log in")
    monkeypatch.setenv("HTTPS_PROXY", address := f"127.0.0.1:{closed_port()}")
    assert (await http_check(spec)).output.endswith(f": proxyconnect tcp: dial tcp {address}: connect: connection refused")
