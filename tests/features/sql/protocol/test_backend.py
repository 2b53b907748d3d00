"""Limits, flow control and notifications of the state machine. `test_flows.py` compares the rest with PostgreSQL."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import pytest

from discovery.features.sql.errors import SqlError
from discovery.features.sql.process.connection import MAX_UNREAD_BYTES, MAX_WAITING_NOTIFICATIONS, serve_session
from discovery.features.sql.protocol import messages
from discovery.features.sql.protocol.backend import MAX_COLUMNS, OUTPUT_BYTES, Backend
from discovery.features.sql.protocol.portals import MAX_NAMES

from .fuzz import fuzz
from .model import KEY, ModelSession, exchange
from .wire import FLUSH, SYNC, bind, close, encode, execute, parse, query, run, summarize


def start() -> tuple[Backend, ModelSession]:
    session = ModelSession()
    backend = Backend(session)
    backend.start(KEY)
    return backend, session


def send(backend: Backend, *pieces: bytes) -> list[str]:
    return summarize(exchange(backend, *pieces))


@pytest.mark.parametrize(
    ("minor", "extension", "expected"),
    [(0, b"", b""), (2, b"", b"\0\3\0\0\0\0\0\0"), (0, b"_pq_.a\0b\0", b"\0\3\0\0\0\0\0\1_pq_.a\0")],
)
def test_newer_clients_are_offered_version_3_0(minor: int, extension: bytes, expected: bytes) -> None:
    startup = messages.decode_startup(struct.pack("!hh", 3, minor) + b"user\0u\0" + extension + b"\0")
    assert startup == messages.Startup({"user": "u"}, expected and encode(b"v", expected))


@pytest.mark.parametrize("body", [b"", b"\0\2\0\0\0", b"\0\3\0\0user\0", b"\0\3\0\0\0x", b"\x04\xd2\x16\x2fx"])
def test_invalid_startup_message_is_refused(body: bytes) -> None:
    with pytest.raises(SqlError):
        messages.decode_startup(body)


@pytest.mark.parametrize(
    ("header", "expected"), [(b"Q\0\x10\0\5", "FATAL 54000"), (b"Q\0\0\0\3", "FATAL 08P01"), (b"?\0\0\1\0", "FATAL 08P01")]
)
def test_invalid_header_closes_the_connection_before_the_body_arrives(header: bytes, expected: str) -> None:
    backend, _ = start()
    assert send(backend, header) == [expected]
    assert backend.is_closed


def test_function_call_is_refused_and_copy_data_ignored() -> None:
    assert send(start()[0], encode(b"d", b"x"), encode(b"c"), encode(b"F", bytes(10))) == ["ERROR 0A000", "ZI"]


def test_statement_with_too_many_columns_is_refused() -> None:
    assert send(start()[0], parse("echo", types=[0] * (MAX_COLUMNS + 1)), SYNC) == ["ERROR 54000", "ZI"]


def test_single_statement_is_its_own_transaction_even_if_sync_arrives_later() -> None:
    backend, session = start()
    send(backend, run("echo"), SYNC)
    assert session.calls == ["echo", "end_implicit", "end_implicit"]
    session.calls.clear()
    send(backend, run("echo"), run("echo"), SYNC)
    assert session.calls == ["begin_implicit", "echo", "echo", "end_implicit", "end_implicit"]


@pytest.mark.parametrize("data", [*(run("echo") + end + run("begin") + SYNC for end in (b"", FLUSH, SYNC)), query("echo; begin")])
def test_responses_are_returned_before_the_next_statement_runs(data: bytes) -> None:
    backend, session = start()
    backend.receive(data)
    assert "CSELECT 1" in summarize(backend.respond())
    assert "begin" not in session.calls


def test_large_result_is_encoded_in_parts() -> None:
    backend, _ = start()
    backend.receive(query("rows 100k"))
    assert len(backend.respond()) < 2 * OUTPUT_BYTES
    assert send(backend, b"")[-2:] == ["CSELECT 100", "ZI"]


@pytest.mark.parametrize(("count", "padding"), [(MAX_NAMES, 0), (5, 1_000_000)])
def test_statements_are_limited_until_some_are_closed(count: int, padding: int) -> None:
    backend, _ = start()
    statements = [parse("echo" + " " * padding, f"s{number}") for number in range(count + 1)]
    assert send(backend, *statements, SYNC) == ["1"] * count + ["ERROR 54000", "ZI"]
    assert send(backend, close("Ss0"), statements[-1], SYNC) == ["3", "1", "ZI"]
    assert send(backend, run("deallocate"), statements[1], SYNC) == ["1", "2", "CDEALLOCATE", "1", "ZI"]


@pytest.mark.parametrize(("count", "text"), [(MAX_NAMES, "rows 2"), (7, "rows 999k")])
def test_portals_are_limited_until_their_transaction_ends(count: int, text: str) -> None:
    backend, _ = start()
    portals = [bind(portal=f"p{number}") + execute(f"p{number}", 1) for number in range(count + 1)]
    for _ in range(2):
        responses = send(backend, parse(text), *portals, SYNC)
        assert (responses.count("s"), responses[-2:]) == (count, ["ERROR 54000", "ZI"])


def test_notifications_wait_for_the_end_of_the_transaction() -> None:
    backend, _ = start()
    assert send(backend, query("begin; notify a")) == ["CBEGIN", "CNOTIFY", "ZT"]
    assert backend.take_notifications() == b""
    assert send(backend, run("commit"), FLUSH) == ["1", "2", "CCOMMIT"]
    assert backend.take_notifications() == b""
    assert send(backend, SYNC) == ["A\0\0\0\0channel\0a", "ZI"]


def test_flush_after_sync_does_not_delay_notifications() -> None:
    backend, session = start()
    send(backend, SYNC, FLUSH)
    session.notify("a")
    assert summarize(backend.take_notifications()) == ["A\0\0\0\0channel\0a"]


@asynccontextmanager
async def connect(session: ModelSession, first: bytes) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.Task[None]]]:
    """Serve the session on a socket, send `first`, and read up to the second `ReadyForQuery`."""

    async def run_here(function: Callable[[], bytes]) -> bytes:
        return function()

    server, client = [await asyncio.open_connection(sock=each) for each in socket.socketpair()]
    task = asyncio.create_task(serve_session(*server, session, run_here, KEY))
    client[1].write(first)
    for _ in range(2):
        await client[0].readuntil(b"Z\0\0\0\5")
        await client[0].readexactly(1)
    yield client[0], task
    client[1].transport.abort()
    with suppress(OSError):
        await task
    server[1].transport.abort()


async def test_idle_client_receives_any_number_of_notifications() -> None:
    session = ModelSession()
    async with connect(session, SYNC) as (reader, _):
        payload = "x" * (MAX_UNREAD_BYTES // 4)
        expected = encode(b"A", f"\0\0\0\0channel\0{payload}\0".encode())
        for _ in range(6):
            await asyncio.to_thread(session.notify, payload)
            assert await reader.readexactly(len(expected)) == expected


@pytest.mark.parametrize(
    ("first", "count", "size"), [(SYNC, 10, MAX_UNREAD_BYTES // 4), (query("begin"), MAX_WAITING_NOTIFICATIONS, 1)]
)
async def test_client_that_does_not_take_its_notifications_is_disconnected(first: bytes, count: int, size: int) -> None:
    session = ModelSession()
    async with connect(session, first) as (_, task):
        session.notifications.extend([("channel", "x" * size)] * count)
        session.notify("last")
        await task


async def test_client_that_does_not_read_its_rows_stops_its_later_statements() -> None:
    session = ModelSession()
    async with connect(session, SYNC + query("rows 999k") + query("begin")) as (reader, _):
        await reader.readexactly(1_000_000)
        assert "begin" not in session.calls
        await reader.readexactly(8_999_000)
        await reader.readuntil(b"BEGIN")


def test_mutated_messages_cause_no_fault() -> None:
    fuzz(10_000, seed=1)
