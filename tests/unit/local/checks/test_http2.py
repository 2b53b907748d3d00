"""gRPC and HTTP/2 ping checks, with a real gRPC server and with faulty servers."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import h2.config
import h2.connection
import h2.events
import pytest

from discovery.local.checks.grpc import GrpcProbe
from discovery.local.checks.http2 import H2PingProbe
from discovery.local.checks.tls import AgentTls, TlsContexts
from discovery.model.definitions import CheckSpec
from tests.framework.certificates import Ca

from .helpers import TIMEOUT, closed_port, tcp_server

grpc = pytest.importorskip("grpc", reason="grpcio is not installed")
health = pytest.importorskip("grpc_health.v1.health", reason="grpcio-health-checking is not installed")
health_pb2 = pytest.importorskip("grpc_health.v1.health_pb2")
health_pb2_grpc = pytest.importorskip("grpc_health.v1.health_pb2_grpc")

ConnectionHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


# --- Real gRPC server ----------------------------------------------------------------------------------------------


@asynccontextmanager
async def grpc_server(*, with_health: bool = True, credentials: Any = None) -> AsyncIterator[str]:
    server = grpc.aio.server()
    if with_health:
        servicer = health.aio.HealthServicer()
        status = health_pb2.HealthCheckResponse
        await servicer.set("", status.SERVING)
        await servicer.set("web", status.SERVING)
        await servicer.set("unhealthy", status.NOT_SERVING)
        await servicer.set("n" * 300, status.SERVING)
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    if credentials is None:
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


async def test_grpc_check_status_depends_on_serving_status() -> None:
    async with grpc_server() as address:
        for target in (address, f"{address}/web", f"{address}/{'n' * 300}"):
            assert await GrpcProbe(target, TIMEOUT, None).run() == ("passing", f"gRPC check {target}: success")
        unhealthy = await GrpcProbe(f"{address}/unhealthy", TIMEOUT, None).run()
        assert unhealthy == ("critical", f"gRPC {address}/unhealthy serving status: NOT_SERVING")
        unknown = await GrpcProbe(f"{address}/nope", TIMEOUT, None).run()
        assert unknown.status == "critical"
        assert unknown.output.startswith("rpc error: code = NotFound desc = ")


async def test_grpc_check_is_critical_without_health_service() -> None:
    async with grpc_server(with_health=False) as address:
        result = await GrpcProbe(address, TIMEOUT, None).run()
        assert result.status == "critical"
        assert result.output.startswith("rpc error: code = Unimplemented desc = ")


async def test_grpc_server_acknowledges_ping() -> None:
    async with grpc_server() as address:
        assert await H2PingProbe(address, TIMEOUT, None).run() == ("passing", "HTTP2 ping was successful")


async def test_http2_checks_verify_tls_certificate(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = map(Path, ca.issue("server", "server.test"))
    credentials = grpc.ssl_server_credentials([(key.read_bytes(), certificate.read_bytes())])
    async with grpc_server(credentials=credentials) as address:
        trusting = TlsContexts(AgentTls(ca_files=(ca.file,))).context(CheckSpec(), http2=True)
        assert (await GrpcProbe(address, TIMEOUT, trusting, "server.test").run()).status == "passing"
        assert (await H2PingProbe(address, TIMEOUT, trusting, "server.test").run()).status == "passing"
        untrusting = TlsContexts().context(CheckSpec(), http2=True)
        refused = await GrpcProbe(address, TIMEOUT, untrusting, "server.test").run()
        assert refused.status == "critical"
        assert "transport: Error while dialing x509: [SSL: CERTIFICATE_VERIFY_FAILED]" in refused.output
        unverified = TlsContexts().context(CheckSpec(tls_skip_verify=True), http2=True)
        assert (await GrpcProbe(address, TIMEOUT, unverified).run()).status == "passing"


async def test_grpc_check_reports_errors_like_consul() -> None:
    port = closed_port()
    result = await GrpcProbe(f"127.0.0.1:{port}", TIMEOUT, None).run()
    dial = f"dial tcp 127.0.0.1:{port}: connect: connection refused"
    text = f'rpc error: code = Unavailable desc = connection error: desc = "transport: Error while dialing {dial}"'
    assert result == ("critical", text)


# --- Faulty servers --------------------------------------------------------------------------------------


async def send_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()
    writer.close()


async def respond_with_http1(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
    await reader.read()
    writer.close()


async def close_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readexactly(24)
    writer.close()


@pytest.mark.parametrize(
    ("handle", "reason"),
    [
        (send_nothing, "context deadline exceeded"),
        (respond_with_http1, "not HTTP/2: "),
        (close_connection, "the connection was closed"),
    ],
)
@pytest.mark.usefixtures("steady_clock")
async def test_http2_checks_are_critical_without_http2(handle: ConnectionHandler, reason: str) -> None:
    timeout = 0.2 if handle is send_nothing else TIMEOUT
    async with tcp_server(handle) as address:
        pinged = await H2PingProbe(address, timeout, None).run()
        assert pinged.status == "critical"
        assert pinged.output.startswith(f"HTTP2 ping failed: {reason}")
        checked = await GrpcProbe(address, timeout, None).run()
        assert checked.status == "critical"
        assert f" desc = {reason}" in checked.output


async def test_ping_check_is_critical_if_port_is_closed() -> None:
    port = closed_port()
    expected = f"HTTP2 ping failed: dial tcp 127.0.0.1:{port}: connect: connection refused"
    assert await H2PingProbe(f"127.0.0.1:{port}", TIMEOUT, None).run() == ("critical", expected)


def respond_with(
    headers: list[tuple[str, str]], body: bytes = b"", trailers: list[tuple[str, str]] | None = None
) -> ConnectionHandler:
    """Return a server that sends this response to every request. Without body and trailers, the headers end the response."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        while data := await reader.read(65536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.StreamEnded):
                    connection.send_headers(event.stream_id, headers, end_stream=not body and trailers is None)
                    if body:
                        connection.send_data(event.stream_id, body, end_stream=trailers is None)
                    if trailers is not None:
                        connection.send_headers(event.stream_id, trailers, end_stream=True)
            writer.write(connection.data_to_send())
        writer.close()

    return handle


OK = [(":status", "200"), ("content-type", "application/grpc")]
SUCCESS = [("grpc-status", "0")]
INTERNAL = "rpc error: code = Internal desc ="
INVALID_MESSAGE = f"{INTERNAL} the response is not a single uncompressed message"


@pytest.mark.parametrize(
    ("handle", "status", "output"),
    [
        (respond_with(OK, b"\0\0\0\0\x02\x08\x01", SUCCESS), "passing", "gRPC check {}: success"),
        (respond_with(OK, b"\0\0\0\0\0", SUCCESS), "critical", "gRPC {} serving status: UNKNOWN"),
        (respond_with(OK, b"\0\0\0\0\x02\x08\x03", SUCCESS), "critical", "gRPC {} serving status: SERVICE_UNKNOWN"),
        (respond_with(OK, b"\0\0\0\0\x02\x08\x09", SUCCESS), "critical", "gRPC {} serving status: 9"),
        (respond_with(OK, b"\x01\0\0\0\x02\x08\x01", SUCCESS), "critical", INVALID_MESSAGE),
        (respond_with(OK, b"\0\0\0\0\x09\x08\x01", SUCCESS), "critical", INVALID_MESSAGE),
        (respond_with(OK, b"\0\0\0\0\x02\x08\x01"), "critical", f"{INTERNAL} server closed the stream without sending trailers"),
        (respond_with([(":status", "404")]), "critical", "rpc error: code = Unknown desc = unexpected HTTP status code 404"),
        (
            respond_with([*OK, ("grpc-status", "7"), ("grpc-message", "access%20denied")]),
            "critical",
            "rpc error: code = PermissionDenied desc = access denied",
        ),
        (respond_with([*OK, ("grpc-status", "99")]), "critical", "rpc error: code = Code(99) desc = "),
        (respond_with(OK, b"x" * 10_000, SUCCESS), "critical", INVALID_MESSAGE),
    ],
)  # fmt: skip
async def test_grpc_check_handles_all_responses(handle: ConnectionHandler, status: str, output: str) -> None:
    async with tcp_server(handle) as address:
        assert await GrpcProbe(address, TIMEOUT, None).run() == (status, output.format(address))
