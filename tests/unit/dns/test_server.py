"""Tests of the server on real sockets: catalog failures, malformed packets, TCP connections and limits."""

import asyncio
import errno
import logging
import random
import socket
from collections.abc import Callable, Coroutine
from contextlib import closing

import dns.flags
import dns.message
import dns.rcode
import pytest

from discovery.base.errors import DiscoveryError, NoLeader, NoPathToDatacenter, NoServers, RemoteError, RequestFailed
from discovery.dns.options import DnsOptions
from discovery.dns.sockets import bind_all, close_all
from discovery.dns.tcp import IDLE_TIMEOUT_SECONDS, MAX_PIPELINED, Connections, TcpConnection
from discovery.dns.wire import MAX_MESSAGE_BYTES
from tests.framework.waiting import wait_until
from tests.unit.dns.catalog import FakeCatalog, reference_catalog
from tests.unit.dns.helpers import HOST, Client, make_server, running_server


def encode_query(name: str = "web.service.consul", record_type: str = "A", *, number: int = 1) -> bytes:
    return dns.message.make_query(name, record_type, id=number).to_wire()


def with_length(packet: bytes) -> bytes:
    return len(packet).to_bytes(2) + packet


async def exchange_raw_udp(client: Client, *packets: bytes) -> bytes:
    """Send `packets`, and return the first response. A busy server may answer concurrent lookups in any order."""
    loop = asyncio.get_running_loop()
    with closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sender:
        sender.setblocking(False)
        sender.connect(client.address)
        for packet in packets:
            await loop.sock_sendall(sender, packet)
        return await asyncio.wait_for(loop.sock_recv(sender, 65535), 30)


# --- Catalog failures ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("failure", [NoLeader(), NoServers(), RequestFailed("rpc error"), RemoteError("x"), DiscoveryError("?")])
@pytest.mark.parametrize(
    ("name", "record_type"),
    [
        ("web.service.consul", "A"),
        ("node1.node.consul", "A"),
        ("webq.query.consul", "A"),
        ("consul", "SOA"),
        ("consul", "NS"),
        ("3.2.1.10.in-addr.arpa", "PTR"),
    ],
)
async def test_catalog_failure_is_servfail(failure: DiscoveryError, name: str, record_type: str) -> None:
    catalog = reference_catalog()
    catalog.failure = failure
    async with running_server(catalog) as client:
        response = await client.query(name, record_type)
        assert (response.rcode, response.answer, response.authority) == ("SERVFAIL", [], [])
        catalog.failure = None
        assert (await client.query(name, record_type)).rcode == "NOERROR"


@pytest.mark.parametrize("failure", [NoPathToDatacenter(), RemoteError("No path to datacenter")])
async def test_unknown_datacenter_is_nxdomain(failure: DiscoveryError) -> None:
    catalog = reference_catalog()
    catalog.failure = failure
    async with running_server(catalog) as client:
        response = await client.query("web.service.dc7.consul")
        assert (response.rcode, len(response.authority)) == ("NXDOMAIN", 1)
        assert catalog.calls[0][1].datacenter == "dc7"


async def test_unknown_prepared_query_is_nxdomain() -> None:
    async with running_server() as client:
        assert (await client.query("nope.query.consul")).rcode == "NXDOMAIN"


async def test_alias_is_returned_if_target_cannot_be_resolved(caplog: pytest.LogCaptureFixture) -> None:
    catalog = FakeCatalog()
    catalog.add_service(catalog.add_node("n", "10.0.0.1"), "far", address="web.service.dc9.consul")
    async with running_server(catalog) as client:
        assert (await client.query("far.service.consul")).answer == ["far.service.consul. 0 CNAME web.service.dc9.consul."]


async def test_unexpected_exception_is_servfail_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    catalog = reference_catalog()
    catalog.failure = ZeroDivisionError()
    async with running_server(catalog) as client:
        packet = await exchange_raw_udp(client, encode_query(number=7))
        assert dns.message.from_wire(packet).rcode() == dns.rcode.SERVFAIL
    assert "ZeroDivisionError" in caplog.text


async def test_invalid_service_address_is_omitted_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    catalog = FakeCatalog()
    catalog.add_service(catalog.add_node("n", "10.0.0.1"), "odd", address="not..a host")
    async with running_server(catalog) as client:
        response = await client.query("odd.service.consul")
        assert (response.rcode, response.answer, len(response.authority)) == ("NOERROR", [], 1)
    assert caplog.records[0].__dict__["fields"] == {"address": "not..a host"}


# --- Malformed packets -----------------------------------------------------------------------------------------------

HEADER = bytes.fromhex("0007 0100 0001 0000 0000 0000")
VALID_QUERY = encode_query(number=7)


@pytest.mark.parametrize(
    ("packet", "rcode"),
    [
        (HEADER, "FORMERR"),
        (VALID_QUERY[:-1], "FORMERR"),
        (VALID_QUERY[:13], "FORMERR"),
        (HEADER + b"\x3f", "FORMERR"),
        (HEADER + b"\xc0\x0c\0\x01\0\x01", "FORMERR"),
        (HEADER + b"\xff" * 40, "FORMERR"),
        (HEADER + b"\x01\xff\0\0\x01\0\x01", "FORMERR"),
        (HEADER + (b"\x3f" + b"a" * 63) * 5 + b"\0\0\x01\0\x01", "FORMERR"),
        (VALID_QUERY[:4] + b"\0\0" + VALID_QUERY[6:], "FORMERR"),
        (VALID_QUERY[:4] + b"\0\2" + VALID_QUERY[6:], "FORMERR"),
        (VALID_QUERY[:6] + b"\xff\xff" + VALID_QUERY[8:], "FORMERR"),
        (VALID_QUERY[:8] + b"\0\1" + VALID_QUERY[10:], "FORMERR"),
        (VALID_QUERY[:10] + b"\0\1" + VALID_QUERY[12:], "FORMERR"),
        (VALID_QUERY[:10] + b"\xff\xff" + VALID_QUERY[12:], "FORMERR"),
        (VALID_QUERY + b"x" * MAX_MESSAGE_BYTES, "FORMERR"),
        (VALID_QUERY[:2] + b"\x28\0" + VALID_QUERY[4:], "NOTIMP"),
        (VALID_QUERY[:2] + b"\x20\0" + VALID_QUERY[4:], "NOTIMP"),
        (b"\0\7\x10\0" + bytes(8), "NOTIMP"),
    ],
)
async def test_malformed_or_unsupported_query_returns_error(packet: bytes, rcode: str) -> None:
    async with running_server() as client:
        response = await exchange_raw_udp(client, packet)
        assert response[:2] == b"\0\7"
        message = dns.message.from_wire(response, question_only=True)
        assert dns.rcode.to_text(message.rcode()) == rcode
        assert len(response) == 12
        assert client.server.malformed == (rcode == "FORMERR")


@pytest.mark.parametrize("packet", [b"", b"\0", VALID_QUERY[:11], VALID_QUERY[:2] + b"\x81\x80" + VALID_QUERY[4:]])
async def test_packet_that_is_not_a_query_is_dropped(packet: bytes) -> None:
    async with running_server() as client:
        response = await exchange_raw_udp(client, packet, encode_query(number=0xFFFF))
        assert response[:2] == b"\xff\xff"
        assert client.server.malformed == 1


async def test_zone_transfer_is_not_implemented() -> None:
    async with running_server() as client:
        for tcp in (False, True):
            query = dns.message.make_query("consul", "AXFR")
            response = await client.send(query, tcp=tcp)
            assert (response.rcode, response.answer, response.authority) == ("NOTIMP", [], [])


async def test_malformed_queries_are_counted_and_logged_rarely(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with running_server() as client:
        for _ in range(20):
            await exchange_raw_udp(client, HEADER)
        assert client.server.malformed == 20
    assert len([record for record in caplog.records if "malformed" in record.message]) <= 2


async def test_query_flags_are_copied_to_response() -> None:
    async with running_server() as client:
        query = dns.message.make_query("web.service.consul", "A", flags=dns.flags.CD | dns.flags.AD)
        assert (await client.send(query)).flags == {"QR", "AA", "CD"}


async def test_query_class_is_ignored() -> None:
    async with running_server() as client:
        packet = encode_query(number=7)[:-2] + b"\0\3"
        response = await exchange_raw_udp(client, packet)
        assert response[:2] == b"\0\7"
        assert int.from_bytes(response[6:8]) == 2


# --- TCP -------------------------------------------------------------------------------------------------------------


async def connect(client: Client) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(*client.address)


async def read_response(reader: asyncio.StreamReader) -> dns.message.Message:
    async with asyncio.timeout(IDLE_TIMEOUT_SECONDS / 2):
        size = int.from_bytes(await reader.readexactly(2))
        return dns.message.from_wire(await reader.readexactly(size))


@pytest.mark.usefixtures("steady_clock")
async def test_pipelined_tcp_queries_get_all_responses() -> None:
    async with running_server() as client:
        reader, writer = await connect(client)
        count = 3 * MAX_PIPELINED
        writer.write(b"".join(with_length(encode_query(f"n{number % 50}.node.consul", number=number)) for number in range(count)))
        responses = [await read_response(reader) for _ in range(count)]
        assert sorted(response.id for response in responses) == list(range(count))
        writer.close()


@pytest.mark.usefixtures("steady_clock")
async def test_tcp_query_may_arrive_in_single_bytes() -> None:
    async with running_server() as client:
        reader, writer = await connect(client)
        for packet in (with_length(encode_query(number=1)), with_length(encode_query(number=2))):
            for byte in packet:
                writer.write(bytes((byte,)))
                await writer.drain()
                await asyncio.sleep(0)
            assert len((await read_response(reader)).answer) == 1
        writer.close()


@pytest.mark.usefixtures("steady_clock")
async def test_pending_tcp_query_does_not_delay_cached_response() -> None:
    catalog = reference_catalog()
    async with running_server(catalog) as client:
        await client.query("web.service.consul", tcp=True)
        catalog.gate = asyncio.Event()
        reader, writer = await connect(client)
        writer.write(with_length(encode_query("nope.service.consul", number=1)))
        query = dns.message.make_query("web.service.consul", "A", id=2)
        writer.write(with_length(query.to_wire()))
        assert (await read_response(reader)).id == 2
        catalog.gate.set()
        assert (await read_response(reader)).id == 1
        writer.close()


@pytest.mark.usefixtures("steady_clock")
async def test_pending_queries_of_tcp_connection_are_limited() -> None:
    catalog = reference_catalog()
    catalog.gate = asyncio.Event()
    async with running_server(catalog) as client:
        reader, writer = await connect(client)
        writer.write(b"".join(with_length(encode_query(number=number)) for number in range(2 * MAX_PIPELINED)))
        await wait_until(lambda: len(catalog.calls) >= MAX_PIPELINED, "the pipelined queries", pause_seconds=0)
        for _ in range(100):
            await asyncio.sleep(0)
        assert len(client.server._tasks) == MAX_PIPELINED
        catalog.gate.set()
        for _ in range(2 * MAX_PIPELINED):
            await read_response(reader)
        writer.close()


@pytest.mark.parametrize("size", [0, 11, MAX_MESSAGE_BYTES + 1, 65535])
@pytest.mark.usefixtures("steady_clock")
async def test_invalid_tcp_message_size_closes_connection(size: int) -> None:
    async with running_server() as client:
        reader, writer = await connect(client)
        writer.write(size.to_bytes(2) + b"x" * 100)
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            await read_response(reader)
        writer.close()
        assert client.server.dropped == 1


@pytest.mark.usefixtures("steady_clock")
async def test_tcp_connection_continues_after_malformed_query() -> None:
    async with running_server() as client:
        reader, writer = await connect(client)
        writer.write(
            with_length(HEADER)
            + with_length(VALID_QUERY[:2] + b"\x81\x80" + VALID_QUERY[4:])
            + with_length(encode_query(number=9))
        )
        assert (await read_response(reader)).rcode() == dns.rcode.FORMERR
        assert (await read_response(reader)).id == 9
        writer.close()


async def listen(connections: Connections) -> tuple[asyncio.Server, Callable[[], Coroutine[None, None, tuple]]]:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: TcpConnection(connections), HOST, 0)
    address = server.sockets[0].getsockname()
    return server, lambda: asyncio.open_connection(*address)


@pytest.mark.usefixtures("steady_clock")
async def test_idle_tcp_connection_is_closed() -> None:
    connections = Connections(make_server(reference_catalog(), DnsOptions()), limit=10, idle_timeout=0.05)
    server, connect_to_server = await listen(connections)
    reader, writer = await connect_to_server()
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await read_response(reader)
    writer.close()
    assert len(connections) == 0
    server.close()


@pytest.mark.usefixtures("steady_clock")
async def test_tcp_connections_are_limited() -> None:
    dns_server = make_server(reference_catalog(), DnsOptions())
    connections = Connections(dns_server, limit=1)
    server, connect_to_server = await listen(connections)
    reader, writer = await connect_to_server()
    writer.write(with_length(encode_query()))
    await read_response(reader)
    second, second_writer = await connect_to_server()
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await read_response(second)
    assert (len(connections), dns_server.dropped) == (1, 1)
    writer.close()
    second_writer.close()
    connections.close()
    server.close()


# --- Start and stop --------------------------------------------------------------------------------------------------


async def test_start_fails_without_open_sockets_if_port_is_used() -> None:
    async with running_server() as client:
        free = bind_all([(HOST, 0)])
        free_address = free[0][0].getsockname()
        close_all(free)
        with pytest.raises(OSError) as failure:
            bind_all([free_address, client.address])
        # The traceback refers to the sockets of the first address, so only `close` can have released it.
        assert failure.value.errno == errno.EADDRINUSE
        close_all(bind_all([free_address]))


async def test_server_listens_on_several_addresses_and_restarts() -> None:
    server = make_server(reference_catalog(), DnsOptions())
    await server.start(bind_all([(HOST, 0), ("::1", 0)]))
    assert len(server.addresses) == 2
    for address in server.addresses:
        client = Client(server)
        client.address = address
        assert (await client.query("web.service.consul")).rcode == "NOERROR"
        assert (await client.query("web.service.consul", tcp=True)).rcode == "NOERROR"
    await server.stop()
    await server.start(bind_all([(HOST, 0)]))
    assert (await Client(server).query("web.service.consul")).rcode == "NOERROR"
    await server.stop()


async def test_stop_cancels_pending_queries() -> None:
    catalog = reference_catalog()
    catalog.gate = asyncio.Event()
    server = make_server(catalog, DnsOptions())
    await server.start(bind_all([(HOST, 0)]))
    pending = asyncio.create_task(Client(server).query("web.service.consul", tcp=True))
    await wait_until(lambda: bool(catalog.calls), "the catalog lookup", pause_seconds=0)
    await server.stop()
    with pytest.raises((EOFError, OSError)):
        await pending


async def test_concurrent_queries_all_get_responses() -> None:
    names = ["web.service.consul", "node1.node.consul", "nope.service.consul", "huge.service.consul", "consul"]
    rng = random.Random(5)
    async with running_server() as client:
        pending = [client.query(rng.choice(names), rng.choice(["A", "SRV", "SOA"]), tcp=rng.random() < 0.1) for _ in range(300)]
        responses = await asyncio.gather(*pending)
        assert {response.rcode for response in responses} <= {"NOERROR", "NXDOMAIN"}
        metrics = client.server._metrics
        assert metrics.dns_domain_query.count == 300


@pytest.mark.parametrize(("wildcard", "destination"), [("0.0.0.0", "127.0.0.77"), ("::", "::1")])
async def test_wildcard_socket_responds_from_queried_address(wildcard: str, destination: str) -> None:
    """Use a connected socket, which receives nothing from other addresses."""
    server = make_server(reference_catalog(), DnsOptions())
    await server.start(bind_all([(wildcard, 0)]))
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    with closing(socket.socket(family, socket.SOCK_DGRAM)) as sender:
        sender.setblocking(False)
        sender.bind(("127.0.0.1" if family == socket.AF_INET else "::1", 0))
        sender.connect((destination, server.addresses[0][1]))
        for number in (1, 2):
            await loop.sock_sendall(sender, encode_query(number=number))
            response = await asyncio.wait_for(loop.sock_recv(sender, 65535), 30)
            assert response[:2] == number.to_bytes(2)
    await server.stop()
