"""All kinds of checks connect wherever Consul's checks do: to hosts with several addresses, and to legacy TLS servers."""

import asyncio
import errno
import gc
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.local.checks import open_connection
from discovery.local.checks.grpc import GrpcProbe
from discovery.local.checks.http import HttpProbe
from discovery.local.checks.http2 import H2PingProbe
from discovery.local.checks.ports import TcpProbe, UdpProbe
from discovery.local.checks.result import Result
from discovery.local.checks.tls import AgentTls, TlsContexts
from discovery.model.definitions import CheckSpec
from tests.framework.certificates import Ca

from .helpers import TIMEOUT, closed_port, on_both_loops, tcp_server
from .helpers import remove_proxies as remove_proxies
from .odd_cases import BODY, OK, Reply, run_target

KINDS = ["tcp", "http", "grpc", "h2ping"]


async def check(kind: str, address: str, context: ssl.SSLContext | None, timeout: float = TIMEOUT) -> Result:
    if kind == "http":
        return await HttpProbe(CheckSpec(http=f"{'https' if context else 'http'}://{address}"), timeout, 100, context).run()
    if kind == "tcp":
        return await TcpProbe(address, timeout, context).run()
    return await (GrpcProbe if kind == "grpc" else H2PingProbe)(address, timeout, context).run()


def create_context(ca_file: Path | None = None) -> ssl.SSLContext:
    """Return the context of a check that trusts `ca_file`, or that skips verification."""
    return TlsContexts(AgentTls(ca_files=(str(ca_file),)) if ca_file else None).context(CheckSpec(tls_skip_verify=not ca_file))


def serve_certificate(certificate: str | Path, key: str | Path, ciphers: str = "DEFAULT") -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers(f"{ciphers}:@SECLEVEL=0")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    return context


# --- Addresses -------------------------------------------------------------------------------------------------------


def resolve_to(monkeypatch: pytest.MonkeyPatch, *ips: str) -> None:
    monkeypatch.setattr(open_connection, "resolve_host", AsyncMock(return_value=list(ips)))


@contextmanager
def run_silent_targets(port: int) -> Iterator[None]:
    """Drop connection requests on 127.0.0.2, and never respond to the handshake on 127.0.0.3."""
    with ExitStack() as stack:
        stack.enter_context(socket.create_server(("127.0.0.2", port), backlog=0))
        stack.enter_context(socket.create_connection(("127.0.0.2", port)))
        stack.enter_context(socket.create_server(("127.0.0.3", port)))
        yield


@pytest.mark.parametrize("kind", KINDS)
@on_both_loops
async def test_other_addresses_do_not_delay_the_check(kind: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    served = serve_certificate(*Ca(tmp_path).issue("server"))
    resolve_to(monkeypatch, "127.0.0.2", "::1", "127.0.0.3", "127.0.0.4", "127.0.0.1")
    async with run_target(OK + BODY if kind in ("tcp", "http") else Reply(), served) as target:
        with run_silent_targets(target.port):
            assert (await check(kind, f"a.test:{target.port}", create_context(), timeout=3600)).status == "passing"


async def test_slow_handshake_gets_the_whole_timeout(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    served = serve_certificate(*Ca(tmp_path).issue("server"))
    resolve_to(monkeypatch, "127.0.0.1", *(f"127.0.1.{number}" for number in range(200)))

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            assert isinstance(writer.transport, asyncio.ReadTransport)
            writer.transport.pause_reading()
            await asyncio.sleep(TIMEOUT / 50)
            await writer.start_tls(served)

    async with tcp_server(handle) as address:
        address = address.replace("127.0.0.1", "a.test")
        assert await check("tcp", address, create_context()) == ("passing", f"TCP+TLS connect {address}: Success")


@pytest.mark.parametrize("kind", KINDS)
async def test_output_has_the_error_of_the_first_address(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_to(monkeypatch, "127.0.0.1", "127.0.0.2")
    port = closed_port()
    assert f"dial tcp 127.0.0.1:{port}: connect: connection refused" in (await check(kind, f"a.test:{port}", None)).output


@on_both_loops
async def test_attempts_leave_no_reference_cycles(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_to(monkeypatch, "127.0.0.4", "127.0.0.2", "127.0.0.1")
    async with run_target() as target:
        with run_silent_targets(target.port), ExitStack() as stack:
            gc.collect()
            gc.set_debug(gc.DEBUG_SAVEALL)
            stack.callback(gc.garbage.clear)
            stack.callback(gc.set_debug, 0)
            for port, timeout in ((target.port, TIMEOUT), (target.port, 0.1), (closed_port(), TIMEOUT)):
                await check("tcp", f"a.test:{port}", None, timeout)
            gc.collect()
            assert [item for item in gc.garbage if isinstance(item, BaseException | asyncio.Task)] == []


async def test_udp_check_passes_if_one_address_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    class Responder(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
            transport.sendto(b"ok", addr)

    resolve_to(monkeypatch, "::1", "127.0.0.2", "127.0.0.1")
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Responder, ("127.0.0.1", 0))
    with closing(transport):
        assert (await UdpProbe(f"a.test:{transport.get_extra_info('sockname')[1]}", TIMEOUT).run()).status == "passing"


async def test_silent_remote_address_does_not_outweigh_a_closed_udp_port(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_to(monkeypatch, "127.0.0.1", "10.5.0.10")
    monkeypatch.setattr("discovery.local.checks.ports._send_packet", AsyncMock(side_effect=[ConnectionRefusedError(), False]))
    assert (await UdpProbe("a.test:53", TIMEOUT).run()).status == "critical"


async def test_unspecified_ipv6_address_reaches_an_ipv4_service() -> None:
    async with run_target() as target:
        assert (await check("tcp", f"[::]:{target.port}", None)).status == "passing"


async def test_reset_after_accept_passes_only_without_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    reset = Mock(side_effect=ConnectionResetError(errno.ECONNRESET, "reset"))
    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", reset)
    assert (await check("tcp", "127.0.0.1:1", None)).status == "passing"
    assert (await check("tcp", "127.0.0.1:1", create_context())).status == "critical"


# --- TLS -------------------------------------------------------------------------------------------------------------


def run_openssl(directory: Path, command: str) -> None:
    subprocess.run(["openssl", *command.split()], cwd=directory, check=True, capture_output=True)


def issue_rsa(directory: Path, bits: int = 2048, digest: str = "sha256") -> tuple[Path, Path]:
    """Write `ca.pem`, and return a certificate and its key. `cryptography` cannot create the weak ones."""
    run_openssl(directory, "req -x509 -nodes -newkey rsa:2048 -subj /CN=ca -keyout ca.key -out ca.pem")
    names = "-subj /CN=server -addext subjectAltName=IP:127.0.0.1"
    run_openssl(directory, f"req -x509 -nodes -newkey rsa:{bits} -{digest} {names} -CA ca.pem -CAkey ca.key -keyout key -out crt")
    return directory / "crt", directory / "key"


@pytest.mark.parametrize(
    ("bits", "digest", "verified"),
    [(1024, "sha256", "passing"), (512, "sha256", "critical"), (2048, "sha1", "critical"), (2048, "md5", "critical")],
)
async def test_forgeable_certificate_passes_only_without_verification(
    bits: int, digest: str, verified: str, tmp_path: Path
) -> None:
    async with run_target(tls=serve_certificate(*issue_rsa(tmp_path, bits, digest), "AES128-SHA")) as target:
        address = f"127.0.0.1:{target.port}"
        assert (await check("http", address, create_context())).status == "passing"
        result = await check("http", address, create_context(tmp_path / "ca.pem"))
    assert (result.status, "too weak" in result.output) == (verified, verified == "critical")


async def test_server_that_prefers_weak_dh_parameters_passes(tmp_path: Path) -> None:
    served = serve_certificate(*issue_rsa(tmp_path), "DHE-RSA-AES128-SHA:AES128-SHA")
    run_openssl(tmp_path, "dhparam -dsaparam -out dh.pem 1024")
    served.load_dh_params(str(tmp_path / "dh.pem"))
    context = create_context(tmp_path / "ca.pem")
    async with run_target(tls=served) as target:
        assert (await check("http", f"127.0.0.1:{target.port}", context)).status == "passing"
    # OpenSSL rejects smaller parameters at every security level, so its server cannot offer them either.
    assert [cipher["name"] for cipher in context.get_ciphers() if cipher["kea"] == "kx-dhe"] == []


@pytest.mark.parametrize(("version", "is_accepted"), [(b"\3\3", True), (b"\3\2", False)], ids=["TLS 1.2", "TLS 1.1"])
@pytest.mark.parametrize("verifies", [True, False])
def test_server_needs_tls_1_2_but_no_renegotiation_extension(
    verifies: bool, version: bytes, is_accepted: bool, tmp_path: Path
) -> None:
    """OpenSSL's server always sends the extension, so the test writes the server's first messages (RFC 5246 section 7.4)."""

    def prefix(data: bytes, size: int = 3) -> bytes:
        return len(data).to_bytes(size) + data

    certificate = ssl.PEM_cert_to_DER_cert(issue_rsa(tmp_path)[0].read_text())
    # The hello has no session ID, TLS_RSA_WITH_AES_128_CBC_SHA, no compression and no extensions.
    messages = b"\2" + prefix(version + bytes(32) + b"\0\0\x2f\0") + b"\x0b" + prefix(prefix(prefix(certificate))) + b"\x0e\0\0\0"
    incoming = ssl.MemoryBIO()
    incoming.write(b"\x16" + version + prefix(messages, 2))
    client = create_context(tmp_path / "ca.pem" if verifies else None).wrap_bio(incoming, ssl.MemoryBIO(), False, "127.0.0.1")
    with pytest.raises(ssl.SSLError) as raised:
        client.do_handshake()
    assert isinstance(raised.value, ssl.SSLWantReadError) == is_accepted, raised.value
