"""Tests of TLS on the server port."""

import asyncio
import gzip
import logging
import os
import shutil
import socket
import ssl
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop

from discovery.model.rpc.requests import QueryMeta
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport import connection
from discovery.transport.connection_types import RAFT, RPC, RPC_MULTIPLEXED, SNAPSHOT, TLS
from discovery.transport.dialer import Dialer
from discovery.transport.listener import HANDSHAKES_AT_ONCE, Listener
from discovery.transport.rpc.client import NoReply
from discovery.transport.rpc.snapshots import SnapshotServer, restore_snapshot, save_snapshot
from discovery.transport.tls import InvalidTls, Tls, TlsOptions, read_contexts
from discovery.wire import msgpack_rpc
from tests.framework.certificates import Ca
from tests.framework.samples.archives import MemorySink, iterate
from tests.framework.waiting import until
from tests.unit.transport.rpc import helpers
from tests.unit.transport.rpc.helpers import (
    SERVER,
    Certificates,
    FakeSnapshotDelegate,
    RawConnection,
    first_refusal,
    open_pool,
    start_listener,
    start_tls_server,
)
from tests.unit.wire import vectors as v


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


async def call_server(address: str, tls: Tls | None) -> object:
    async with open_pool(dialer=Dialer(tls, timeout=30)) as pool:
        return await pool.call(address, helpers.STATUS_PEERS, v.Empty())


async def test_call_with_mutual_tls_and_server_names(certificates: Certificates) -> None:
    flags = {"verify_incoming": True, "verify_outgoing": True, "verify_server_hostname": True}
    async with start_tls_server(certificates.tls(certificates.server, **flags)) as address:
        assert await call_server(address, certificates.tls(certificates.client, **flags)) == ["x" * 300_000]


async def test_client_certificate_is_optional_by_default(certificates: Certificates) -> None:
    async with start_tls_server(certificates.tls(certificates.server)) as address:
        assert await call_server(address, certificates.tls(None, verify_outgoing=True)) == ["x" * 300_000]
        assert await call_server(address, None) == ["x" * 300_000]


async def test_client_refuses_certificate_without_server_name(certificates: Certificates) -> None:
    async with start_tls_server(certificates.tls(certificates.client)) as address:
        assert await call_server(address, certificates.tls(None, verify_outgoing=True))
        with pytest.raises(
            NoReply, match=rf"certificate does not contain the name {SERVER} \(setting: verify_server_hostname\)"
        ) as caught:
            await call_server(address, certificates.tls(None, verify_server_hostname=True))
        assert not caught.value.sent


async def test_client_refuses_server_certificate_of_other_ca(certificates: Certificates) -> None:
    async with start_tls_server(certificates.tls(certificates.server_of_other_ca)) as address:
        with pytest.raises(NoReply, match=r"certificate is from an unknown authority \(setting: ca_file"):
            await call_server(address, certificates.tls(None, verify_outgoing=True))


@pytest.mark.parametrize(
    ("certificate_name", "reason_of_server", "reason_of_client"),
    [
        (None, "the peer has no certificate", "the peer requires a certificate, and this agent has none"),
        (
            "server_of_other_ca",
            "the peer's certificate is from an unknown authority",
            "the peer rejects this agent's certificate, whose CA it does not know",
        ),
        (
            "expired",
            "the peer's certificate has expired",
            "the peer rejects this agent's certificate, which has expired",
        ),
    ],
)
async def test_both_sides_log_why_a_client_certificate_is_refused(
    certificates: Certificates,
    certificate_name: str | None,
    reason_of_server: str,
    reason_of_client: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "_limited_log", RateLimitedLog(logging.getLogger()))
    async with start_tls_server(certificates.tls(certificates.server, verify_incoming=True)) as address:
        pair = getattr(certificates, certificate_name) if certificate_name else None
        with pytest.raises(NoReply) as caught:
            await call_server(address, certificates.tls(pair, verify_outgoing=True))
    assert not caught.value.sent
    logged = {record.message: vars(record)["fields"] for record in caplog.records}
    assert str(logged["rejected connection"]["reason"]) == reason_of_server
    assert logged["TLS connection failed"]["reason"] == reason_of_client
    assert logged["TLS connection failed"]["peer"] == address


@pytest.mark.parametrize("certificate_name", ["server_of_other_ca", "expired", "client"])
async def test_both_sides_log_why_a_server_certificate_is_refused(
    certificates: Certificates, certificate_name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "_limited_log", RateLimitedLog(logging.getLogger()))
    tls = certificates.tls(getattr(certificates, certificate_name))
    async with start_tls_server(tls) as address:
        with pytest.raises(NoReply):
            await call_server(address, certificates.tls(None, verify_server_hostname=True))
        await asyncio.to_thread(until, lambda: "rejected connection" in caplog.messages, "the server's warning")
        assert list(tls.describe_failures()) == ["127.0.0.1"]
        tls.replace(read_contexts(TlsOptions(cert_file=certificates.server[0], key_file=certificates.server[1])))
        await call_server(address, certificates.tls(None, verify_server_hostname=True))
        assert tls.describe_failures() == {}
    logged = {record.message: vars(record)["fields"] for record in caplog.records if record.levelno == logging.WARNING}
    assert str(logged["rejected connection"]["reason"]).startswith("the peer rejects this agent's certificate")
    assert logged["TLS connection failed"]["reason"].startswith("the peer's certificate")
    assert all(logged[event]["peer"] and logged[event]["setting"] for event in ("rejected connection", "TLS connection failed"))


async def test_client_names_an_expired_server_certificate(certificates: Certificates) -> None:
    async with start_tls_server(certificates.tls(certificates.expired)) as address:
        with pytest.raises(NoReply, match=rf"{address} failed: the peer's certificate has expired \(setting: verify_outgoing\)"):
            await call_server(address, certificates.tls(None, verify_outgoing=True))


@pytest.mark.parametrize("type_byte", [RPC, RPC_MULTIPLEXED, RAFT, 0x05])
async def test_connection_without_tls_is_refused_with_verify_incoming(
    certificates: Certificates, type_byte: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        start_tls_server(certificates.tls(certificates.server, verify_incoming=True)) as address,
        RawConnection.open(address, bytes([type_byte])) as connection,
    ):
        assert await connection.read_until_closed() == b""
    refusal = first_refusal(caplog)
    assert refusal["reason"] == "connection without TLS, which is required"
    assert refusal["setting"] == "verify_incoming or verify_incoming_rpc"


@asynccontextmanager
async def connect_with_tls(address: str, tls: Tls) -> AsyncIterator[RawConnection]:
    """Open a connection and complete the TLS handshake. Do not send a type byte inside TLS."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(bytes([TLS]))
    context = tls.outgoing
    assert context is not None
    await writer.start_tls(context, server_hostname=SERVER)
    try:
        yield RawConnection(reader, writer)
    finally:
        writer.transport.abort()


async def test_data_after_type_byte_inside_tls_is_processed(certificates: Certificates) -> None:
    async with (
        start_tls_server(certificates.tls(certificates.server)) as address,
        connect_with_tls(address, certificates.tls(None, verify_outgoing=True)) as connection,
    ):
        connection.write(bytes([RPC]) + msgpack_rpc.encode_request(4, "Status.Peers", b"\xc0"))
        assert (await connection.receive_reply())[0].seq == 4


async def test_tls_inside_tls_is_refused(certificates: Certificates, caplog: pytest.LogCaptureFixture) -> None:
    async with (
        start_tls_server(certificates.tls(certificates.server)) as address,
        connect_with_tls(address, certificates.tls(None, verify_outgoing=True)) as connection,
    ):
        connection.write(bytes([TLS]))
        assert await connection.read_until_closed() == b""
    assert first_refusal(caplog)["reason"] == "TLS inside TLS"


@pytest.mark.usefixtures("steady_clock")
async def test_tls_handshake_and_type_byte_inside_tls_time_out(certificates: Certificates) -> None:
    async with start_tls_server(certificates.tls(certificates.server), handshake_timeout=0.3) as address:
        async with RawConnection.open(address, bytes([TLS])) as connection:
            assert await connection.read_until_closed() == b""
        async with connect_with_tls(address, certificates.tls(None, verify_outgoing=True)) as connection:
            assert await connection.read_until_closed() == b""


async def test_server_continues_after_invalid_tls_handshake(certificates: Certificates) -> None:
    async with start_tls_server(certificates.tls(certificates.server)) as address:
        async with RawConnection.open(address, bytes([TLS]) + b"GET / HTTP/1.1\r\n\r\n") as connection:
            await connection.read_until_closed()
        assert await call_server(address, certificates.tls(None, verify_outgoing=True))


RAFT_CALL = bytes([RAFT]) + msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0")


@pytest.mark.parametrize(
    ("flags", "setting"),
    [
        ({"verify_server_hostname": True}, "verify_server_hostname"),
        ({"verify_server_hostname": True, "verify_raft_hostname": False}, "verify_server_hostname"),
        ({"verify_outgoing": True}, "verify_raft_hostname"),
    ],
)
async def test_raft_requires_server_certificate_with_verify_incoming(
    certificates: Certificates, caplog: pytest.LogCaptureFixture, flags: dict[str, bool], setting: str
) -> None:
    flags = {"verify_incoming": True, **flags}
    async with start_tls_server(certificates.tls(certificates.server, **flags)) as address:
        async with connect_with_tls(address, certificates.tls(certificates.server, **flags)) as connection:
            connection.write(RAFT_CALL)
            await connection.receive_reply()
        async with connect_with_tls(address, certificates.tls(certificates.client, **flags)) as connection:
            connection.write(RAFT_CALL)
            assert await connection.read_until_closed() == b""
    refusal = first_refusal(caplog)
    assert refusal["reason"].endswith(f"does not contain the name {SERVER}")
    assert refusal["setting"] == setting


async def test_old_certificates_can_be_accepted_for_raft(certificates: Certificates) -> None:
    flags = {"verify_incoming": True, "verify_outgoing": True, "verify_raft_hostname": False}
    async with (
        start_tls_server(certificates.tls(certificates.client, has_raft_peers=True, **flags)) as address,
        connect_with_tls(address, certificates.tls(certificates.client, **flags)) as connection,
    ):
        connection.write(RAFT_CALL)
        await connection.receive_reply()


def test_server_does_not_start_with_certificate_that_others_refuse(certificates: Certificates) -> None:
    flags = {"verify_incoming": True, "has_raft_peers": True}
    assert certificates.tls(certificates.server, **flags).incoming
    with pytest.raises(InvalidTls, match=r"client\.pem does not contain the name server\.dc1\.consul.*verify_raft_hostname"):
        certificates.tls(certificates.client, **flags)


async def test_snapshot_is_saved_and_restored_over_tls(certificates: Certificates) -> None:
    delegate, archive = FakeSnapshotDelegate(), gzip.compress(b"other")
    protocols = {SNAPSHOT: SnapshotServer(delegate).accept}
    async with start_listener(Listener(protocols, certificates.tls(certificates.server), check_type=lambda _: None)) as address:
        dialer = Dialer(certificates.tls(None, verify_outgoing=True))
        await restore_snapshot(dialer, address, iterate(archive), datacenter="dc1", token="")
        await save_snapshot(dialer, address, sink := MemorySink(), datacenter="dc1", token="", stale=False)
    assert sink.data == delegate.archive == archive


def test_snapshot_is_complete_if_the_server_closes_while_reading_is_paused(certificates: Certificates) -> None:
    """Consul closes its socket without waiting for the end of TLS."""
    archive, is_closed = gzip.compress(bytes(1_200_000), 0), threading.Event()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificates.server)

    def serve(listener: socket.socket, is_started: threading.Event) -> None:
        plain = listener.accept()[0]
        plain.recv(1)
        with context.wrap_socket(plain, server_side=True) as connection:
            while connection.recv(1000):
                pass
            connection.sendall(b"\x80")
            is_started.wait()
            connection.sendall(archive)
        is_closed.set()

    class Slow(MemorySink):
        async def start(self, meta: QueryMeta) -> None:
            is_started.set()
            await asyncio.to_thread(is_closed.wait)
            await asyncio.sleep(0.2)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        is_started, sink = threading.Event(), Slow()
        threading.Thread(target=serve, args=(listener, is_started), daemon=True).start()
        dialer, address = Dialer(certificates.tls(None, verify_outgoing=True)), f"127.0.0.1:{listener.getsockname()[1]}"
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(save_snapshot(dialer, address, sink, datacenter="dc1", token="", stale=False))
    assert sink.data == archive


@pytest.mark.parametrize("create_loop", [uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"])
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("size", [10, 3_000_000])
def test_snapshot_requests_reach_a_server_that_waits_for_their_end(
    certificates: Certificates, create_loop: Callable[[], asyncio.AbstractEventLoop], version: ssl.TLSVersion, size: int
) -> None:
    """Consul's followers forward a request only then."""
    archive, requests = gzip.compress(bytes(size), 0), []
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificates.server)
    context.maximum_version = version

    def serve(listener: socket.socket) -> None:
        for reply in (b"\x80" + archive, b"\x80"):
            plain = listener.accept()[0]
            plain.recv(1)
            with context.wrap_socket(plain, server_side=True) as connection:
                requests.append(b"".join(iter(partial(connection.recv, 1 << 16), b"")))
                connection.sendall(reply)
                with suppress(OSError):
                    connection.unwrap()

    async def save_and_restore(address: str) -> None:
        dialer = Dialer(certificates.tls(None, verify_outgoing=True))
        async with asyncio.timeout(30):
            await save_snapshot(dialer, address, sink, datacenter="dc1", token="", stale=False)
            await restore_snapshot(dialer, address, iterate(archive), datacenter="dc1", token="")

    sink = MemorySink()
    with socket.create_server(("127.0.0.1", 0)) as listener, asyncio.Runner(loop_factory=create_loop) as runner:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        runner.run(save_and_restore(f"127.0.0.1:{listener.getsockname()[1]}"))
    assert sink.data == archive
    assert requests[1].endswith(archive)


async def test_reloaded_certificate_applies_to_new_connections(certificates: Certificates) -> None:
    tls = certificates.tls(certificates.server_of_other_ca)
    async with start_tls_server(tls) as address:
        with pytest.raises(NoReply):
            await call_server(address, certificates.tls(None, verify_outgoing=True))
        cert_file, key_file = certificates.server
        tls.replace(read_contexts(TlsOptions(ca_file=certificates.ca.file, cert_file=cert_file, key_file=key_file)))
        assert await call_server(address, certificates.tls(None, verify_outgoing=True))


async def test_failed_reload_keeps_old_certificate(certificates: Certificates) -> None:
    tls = certificates.tls(certificates.server)
    async with start_tls_server(tls) as address:
        with pytest.raises(InvalidTls):
            tls.replace(read_contexts(TlsOptions(ca_file="missing.pem", verify_outgoing=True)))
        assert await call_server(address, certificates.tls(None, verify_outgoing=True))


@pytest.mark.parametrize("layout", ["ca_file", "ca_path", "key in cert_file"])
@pytest.mark.parametrize("platform", ["linux", "darwin"])
async def test_child_process_needs_none_of_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str, platform: str
) -> None:
    monkeypatch.setattr("discovery.tls_contexts.sys", SimpleNamespace(platform=platform), raising=False)
    if platform == "linux":
        # The agent needs no writable temporary directory, even with the Python of the packages.
        monkeypatch.delattr(os, "memfd_create", raising=False)
        monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    (directory := tmp_path / "authorities").mkdir()
    first, second = Ca(directory, "first"), Ca(directory, "second")
    cert_file, key_file = first.issue("server", SERVER)
    client_pair = (second if layout == "ca_path" else first).issue("client")
    client = Tls(TlsOptions(ca_file=first.file, cert_file=client_pair[0], key_file=client_pair[1], verify_outgoing=True))
    if layout == "key in cert_file":
        Path(cert_file).write_text(Path(cert_file).read_text() + Path(key_file).read_text())  # noqa: ASYNC240
        key_file = ""
    ca_certificates: dict[str, Any] = {"ca_path": str(directory)} if layout == "ca_path" else {"ca_file": first.file}
    options = TlsOptions(**ca_certificates, cert_file=cert_file, key_file=key_file, verify_incoming=True, has_raft_peers=True)
    portable = Tls(options).portable
    shutil.rmtree(directory)
    child = Tls(portable.create_contexts())
    assert child.options == options
    async with start_tls_server(child) as address:
        assert await call_server(address, client)
        with pytest.raises(NoReply):
            await call_server(address, None)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (TlsOptions(verify_incoming=True), "without cert_file"),
        (TlsOptions(verify_outgoing=True), "without ca_file"),
        (TlsOptions(verify_outgoing=True, ca_file="missing.pem"), "TLS configuration"),
        (TlsOptions(verify_outgoing=True, ca_file=__file__), "TLS configuration"),
        (TlsOptions(verify_outgoing=True, min_version="ssl3"), "tls_min_version is 'ssl3', expected one of"),
        (TlsOptions(verify_outgoing=True, cipher_suites="nonsense"), "TLS configuration"),
    ],
)
def test_invalid_tls_options_are_refused(options: TlsOptions, error: str) -> None:
    with pytest.raises(InvalidTls, match=error):
        Tls(options)


def test_minimum_version_and_cipher_suites_are_applied(certificates: Certificates) -> None:
    options = TlsOptions(
        ca_path=str(Path(certificates.ca.file).parent),
        verify_outgoing=True,
        min_version="tls13",
        cipher_suites="ECDHE-RSA-AES128-GCM-SHA256",
    )
    context = Tls(options).outgoing
    assert context is not None
    assert context.minimum_version is ssl.TLSVersion.TLSv1_3
    assert "ECDHE-RSA-AES128-GCM-SHA256" in [cipher["name"] for cipher in context.get_ciphers()]


def test_handshakes_are_spread_when_their_first_messages_arrive_together(certificates: Certificates) -> None:
    tls, outgoing, count = certificates.tls(certificates.server), ssl.MemoryBIO(), 80
    with pytest.raises(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=SERVER).do_handshake()
    hello, iteration = outgoing.read(), 0
    handshakes: Counter[int] = Counter()
    assert tls.incoming is not None
    tls.incoming.sni_callback = lambda *_: handshakes.update([iteration])

    async def connect_all() -> None:
        nonlocal iteration
        async with (
            start_listener(Listener({}, tls, handshake_timeout=60, check_type=lambda _: None)) as address,
            asyncio.timeout(60),
        ):
            with ExitStack() as stack:
                target = ("127.0.0.1", int(address.rpartition(":")[2]))
                clients = [stack.enter_context(socket.create_connection(target)) for _ in range(count)]
                for message in (bytes([TLS]), hello):
                    for _ in range(3 * count):
                        await asyncio.sleep(0)
                    for client in clients:
                        client.sendall(message)
                while handshakes.total() < count:
                    iteration += 1
                    await asyncio.sleep(0)

    uvloop.run(connect_all())
    assert max(handshakes.values()) <= HANDSHAKES_AT_ONCE
