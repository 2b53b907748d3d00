"""Tests of the rules for many TLS connections at once: at the listener of a server, and in the pool of an agent."""

import asyncio
import itertools
import random
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from typing import Any
from unittest.mock import Mock

import pytest

from discovery.tasks import client_address, runtime
from discovery.transport.connection import Connection
from discovery.transport.connection_types import RPC, RPC_MULTIPLEXED, TLS
from discovery.transport.dialer import DIAL_TIMEOUT_SECONDS, Dialer
from discovery.transport.listener import HANDSHAKES_AT_ONCE, MAX_UNFINISHED, Listener
from discovery.transport.rpc.client import NoReply
from discovery.transport.tls import Tls
from tests.framework.virtual.event_loop import VirtualTimeLoop
from tests.unit.transport.rpc import helpers
from tests.unit.transport.rpc.helpers import SERVER, Certificates, first_refusal, open_pool, start_listener, start_tls_server
from tests.unit.wire import vectors as v

Run = Callable[[Coroutine[Any, Any, None]], None]
OTHER_SERVER = "127.0.2.1"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture
def tls(certificates: Certificates) -> Tls:
    return certificates.tls(certificates.server, verify_incoming=True, verify_outgoing=True)


@pytest.fixture
def run() -> Iterator[Run]:
    with closing(VirtualTimeLoop(0)) as loop:
        yield loop.run


class FullScheduler:
    """Scheduler that never has time."""

    def __init__(self) -> None:
        self.clients: set[str] = set()

    async def wait(self) -> None:
        self.clients.add(client_address.get())
        await asyncio.Event().wait()


@pytest.fixture
def scheduler(monkeypatch: pytest.MonkeyPatch) -> FullScheduler:
    scheduler = FullScheduler()
    monkeypatch.setattr("discovery.transport.listener.get_scheduler", lambda: scheduler, raising=False)
    return scheduler


def record_handshakes(tls: Tls) -> list[float]:
    """Return a list that gets the time of each incoming handshake."""
    times: list[float] = []
    assert tls.incoming is not None
    tls.incoming.sni_callback = lambda *_: times.append(runtime.monotonic())
    return times


@asynccontextmanager
async def send_hellos(
    tls: Tls, count: int, *, per_address: int = 1, **options: Any
) -> AsyncIterator[tuple[str, list[socket.socket]]]:
    """Start a listener, and send it the first TLS message on `count` connections. Yield its address and the sockets."""
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=SERVER).do_handshake()
    hello = bytes([TLS]) + outgoing.read()
    async with start_tls_server(tls, **options) as address:
        with ExitStack() as stack:
            target = ("127.0.0.1", int(address.rpartition(":")[2]))
            sources = [(f"127.0.1.{number // per_address + 1}", 0) for number in range(count)]
            clients = [stack.enter_context(socket.create_connection(target, source_address=each)) for each in sources]
            for client in clients:
                client.sendall(hello)
            yield address, clients


def test_handshakes_are_one_client_of_the_scheduler_and_never_stop(run: Run, tls: Tls, scheduler: FullScheduler) -> None:
    async def check() -> None:
        times, started = record_handshakes(tls), runtime.monotonic()
        async with send_hellos(tls, 3 * HANDSHAKES_AT_ONCE):
            await asyncio.sleep(1)
        assert scheduler.clients == {"new connections"}
        assert [round(each - started, 1) for each in times] == sorted([0.1, 0.2, 0.3] * HANDSHAKES_AT_ONCE)

    run(check())


def test_handshakes_wait_while_many_are_unfinished(run: Run, tls: Tls) -> None:
    async def check() -> None:
        times = record_handshakes(tls)
        async with send_hellos(tls, MAX_UNFINISHED + 6) as (_, clients):
            await asyncio.sleep(1)
            assert len(times) == MAX_UNFINISHED
            for client in clients[:2]:
                client.close()
            await asyncio.sleep(1)
            assert len(times) == MAX_UNFINISHED + 2
            # The others reach the timeout of the handshake.
            await asyncio.sleep(4)
            assert len(times) == len(clients)

    run(check())


def test_unfinished_handshakes_of_one_address_do_not_delay_others(run: Run, tls: Tls) -> None:
    async def check() -> None:
        times = record_handshakes(tls)
        async with send_hellos(tls, MAX_UNFINISHED + 6, per_address=MAX_UNFINISHED) as (_, clients):
            await asyncio.sleep(1)
            assert len(times) == len(clients)

    run(check())


@pytest.mark.usefixtures("scheduler")
def test_handshake_of_a_server_does_not_wait(run: Run, tls: Tls) -> None:
    async def check() -> None:
        times = record_handshakes(tls)
        async with (
            send_hellos(tls, 20, is_server=OTHER_SERVER.__eq__) as (address, _),
            open_pool(dialer=Dialer(tls, bind_address=OTHER_SERVER)) as pool,
        ):
            await pool.call(address, helpers.STATUS_PEERS, v.Empty())
            assert len(times) == 1

    run(check())


@pytest.mark.usefixtures("scheduler")
def test_client_that_has_gone_gets_no_handshake_and_no_turn(run: Run, tls: Tls) -> None:
    async def check() -> None:
        times, started = record_handshakes(tls), runtime.monotonic()
        async with send_hellos(tls, 40) as (_, clients):
            await asyncio.sleep(0.05)
            for client in clients[:-1]:
                client.close()
            await asyncio.sleep(2)
        assert [round(each - started, 1) for each in times] == [0.2]

    run(check())


@pytest.mark.usefixtures("scheduler")
def test_handshake_does_not_start_just_before_its_agent_gives_up(
    run: Run, tls: Tls, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("discovery.transport.listener._MAX_TURN_SECONDS", 3.0, raising=False)

    async def check() -> None:
        times = record_handshakes(tls)
        async with send_hellos(tls, 3 * HANDSHAKES_AT_ONCE) as (_, clients):
            await asyncio.sleep(DIAL_TIMEOUT_SECONDS - 0.5)
            assert len(times) == 2 * HANDSHAKES_AT_ONCE
            with pytest.raises(ConnectionResetError):
                clients[-1].recv(1, socket.MSG_DONTWAIT)
        assert "too busy" in first_refusal(caplog)["reason"]

    run(check())


@pytest.mark.usefixtures("scheduler")
def test_connection_without_tls_waits_as_long_as_necessary(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its client could not know whether a write was executed."""
    monkeypatch.setattr("discovery.transport.listener._MAX_TURN_SECONDS", 20.0, raising=False)

    async def check() -> None:
        async with start_tls_server(None) as address, open_pool() as pool:
            assert await pool.call(address, helpers.STATUS_PEERS, v.Empty())

    run(check())


class BusyServer:
    """Port that closes each connection after `seconds` without a reply."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.opened: list[float] = []
        self.closed: list[float] = []

    @asynccontextmanager
    async def listen(self, port: int = 0) -> AsyncIterator[str]:
        async with await asyncio.start_server(self._wait, "127.0.0.1", port) as server:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        await asyncio.sleep(self.seconds)

    async def _wait(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.opened.append(runtime.monotonic())
        with closing(writer), suppress(OSError):
            async with asyncio.timeout(self.seconds):
                await reader.read()
        self.closed.append(runtime.monotonic())


async def measure_pauses(dialer: Dialer, seconds: float) -> list[float]:
    """Return the pauses between five attempts to connect to a `BusyServer`."""
    async with (server := BusyServer(seconds)).listen() as address:
        for _ in range(5):
            with pytest.raises((TimeoutError, ConnectionError)):
                await dialer.dial(address, RPC, Connection())
    return [round(opened - closed, 2) for closed, opened in zip(server.closed, server.opened[1:], strict=False)]


@pytest.mark.parametrize("seconds", [8, 60], ids=["refused late", "timed out"])
def test_agents_back_off_from_a_busy_server_with_jitter(run: Run, tls: Tls, seconds: float) -> None:
    async def check() -> None:
        first, second = [await measure_pauses(Dialer(tls, back_off=random.Random(seed)), seconds) for seed in (1, 2)]
        assert first != second
        for pause, limit in zip(first + second, itertools.cycle([2, 4, 8, 8])):
            assert limit / 2 <= pause <= limit

    run(check())


def test_no_back_off_after_a_quick_failure_or_between_servers(run: Run, tls: Tls) -> None:
    async def check() -> None:
        assert await measure_pauses(Dialer(tls, back_off=random.Random(1)), 1) == [0] * 4
        assert await measure_pauses(Dialer(tls), 60) == [0] * 4

    run(check())


@pytest.mark.parametrize("rejected", ["server", "client"])
def test_rejected_certificate_costs_one_handshake_in_several_seconds(
    run: Run, certificates: Certificates, tls: Tls, monkeypatch: pytest.MonkeyPatch, rejected: str
) -> None:
    foreign = certificates.tls(certificates.server_of_other_ca, verify_incoming=True, verify_outgoing=True)
    dialer = Dialer(foreign if rejected == "client" else tls, back_off=random.Random(1))
    monkeypatch.setattr(dialer, "_connect", connect := Mock(wraps=dialer._connect))

    async def check() -> None:
        async with start_tls_server(foreign if rejected == "server" else tls) as address, open_pool(dialer) as pool:
            for _ in range(85):
                with pytest.raises(NoReply, match="certificate"):
                    await pool.call(address, helpers.STATUS_PEERS, v.Empty())
                await asyncio.sleep(0.1)

    run(check())
    assert 2 <= connect.call_count <= 3


def test_back_off_applies_to_one_server_and_ends_with_a_success(run: Run, tls: Tls) -> None:
    async def check() -> None:
        dialer = Dialer(tls, back_off=random.Random(1))
        async with (server := BusyServer(8)).listen() as address, start_tls_server(tls) as other:
            for _ in range(3):
                with pytest.raises(ConnectionError):
                    await dialer.dial(address, RPC, Connection())
            (await dialer.dial(other, RPC, Connection())).transport.abort()
            assert runtime.monotonic() - server.closed[-1] < 0.1
        port, listener = int(address.rpartition(":")[2]), Listener({RPC: Connection}, tls, check_type=lambda _: None)
        await listener.start("127.0.0.1", port)
        await dialer.dial(address, RPC, Connection())
        await listener.close()
        async with (server := BusyServer(8)).listen(port):
            for _ in range(2):
                with pytest.raises(ConnectionError):
                    await dialer.dial(address, RPC, Connection())
        assert server.opened[1] - server.closed[0] <= 2

    run(check())


@pytest.mark.parametrize("wait_seconds", [1, 3], ids=["caller leaves first", "other server replies first"])
def test_attempt_without_callers_ends_once_another_server_has_accepted(run: Run, tls: Tls, wait_seconds: float) -> None:
    async def check() -> None:
        async with (
            (slow := BusyServer(60)).listen() as address,
            start_listener(Listener({RPC_MULTIPLEXED: Connection}, tls, check_type=lambda _: None)) as other,
            open_pool(dialer=Dialer(tls)) as pool,
        ):
            call = asyncio.create_task(pool.call(address, helpers.STATUS_PEERS, v.Empty(), wait_seconds))
            await asyncio.sleep(2)
            await pool.get_connection(other)
            with pytest.raises(NoReply, match="no reply within"):
                await call
            await asyncio.sleep(20)
            assert round(slow.closed[0] - slow.opened[0], 1) == max(2, wait_seconds)

    run(check())
