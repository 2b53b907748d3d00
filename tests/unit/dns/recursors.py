"""Fake upstream DNS servers with scripted responses."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import dns.message
import dns.rcode
import dns.rrset

from discovery.dns.options import DnsOptions
from discovery.dns.sockets import bind
from tests.framework.steady_clock import use_steady_clock
from tests.unit.dns.helpers import HOST, Client, running_server

TTL5 = {"*": 5}
CreateResponses = Callable[[dns.message.Message], list[bytes]]


class Upstream(asyncio.DatagramProtocol):
    """DNS server that sends the packets which `create_responses` returns for a query."""

    def __init__(self, create_responses: CreateResponses) -> None:
        self.create_responses = create_responses
        self.queries: list[dns.message.Message] = []
        self.transport: asyncio.DatagramTransport | None = None
        self.port = 0
        self.gate: asyncio.Event | None = None

    @property
    def address(self) -> str:
        return f"{HOST}:{self.port}"

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.task = asyncio.ensure_future(self._send(data, addr))

    async def _send(self, data: bytes, addr: tuple[str, int]) -> None:
        assert self.transport is not None
        if self.gate is not None:
            await self.gate.wait()
        for packet in self._create_responses(data):
            self.transport.sendto(packet, addr)

    async def handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        size = int.from_bytes(await reader.readexactly(2))
        for packet in self._create_responses(await reader.readexactly(size)):
            writer.write(len(packet).to_bytes(2) + packet)
        await writer.drain()
        writer.close()

    def _create_responses(self, data: bytes) -> list[bytes]:
        query = dns.message.from_wire(data)
        self.queries.append(query)
        return self.create_responses(query)


def make_response(query: dns.message.Message, *records: str, rcode: dns.rcode.Rcode = dns.rcode.NOERROR) -> dns.message.Message:
    response = dns.message.make_response(query, recursion_available=True)
    response.set_rcode(rcode)
    for record in records:
        name, ttl, record_class, record_type, value = record.split(" ")
        response.answer.append(dns.rrset.from_text(name, int(ttl), record_class, record_type, value))
    return response


def respond(query: dns.message.Message) -> list[bytes]:
    name = str(query.question[0].name)
    if name == "www.example.com.":
        return [
            make_response(query, f"{name} 60 IN CNAME real.example.com.", "real.example.com. 30 IN A 93.184.216.34").to_wire()
        ]
    if name == "nx.example.org.":
        return [make_response(query, rcode=dns.rcode.NXDOMAIN).to_wire()]
    if name.endswith("arpa."):
        return [make_response(query, f"{name} 60 IN PTR host.example.org.").to_wire()]
    return [make_response(query, f"{name} 300 IN A 192.0.2.1").to_wire()]


def respond_servfail(query: dns.message.Message) -> list[bytes]:
    return [make_response(query, rcode=dns.rcode.SERVFAIL).to_wire()]


def ignore_query(_query: dns.message.Message) -> list[bytes]:
    return []


@asynccontextmanager
async def running_upstream(create_responses: CreateResponses) -> AsyncIterator[Upstream]:
    udp, tcp = bind(HOST, 0)
    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(lambda: Upstream(create_responses), sock=udp)
    streams = await asyncio.start_server(server.handle_connection, sock=tcp)
    server.port = udp.getsockname()[1] if udp.fileno() >= 0 else transport.get_extra_info("sockname")[1]
    try:
        yield server
    finally:
        transport.close()
        streams.close()


@asynccontextmanager
async def server_with_recursors(*upstreams: Upstream, **options: Any) -> AsyncIterator[Client]:
    settings: dict[str, Any] = {"service_ttl": TTL5, "recursor_timeout": 0.2, **options}
    addresses = tuple(server.address for server in upstreams)
    # Silent and working recursors have the same short timeout.
    with use_steady_clock():
        async with running_server(options=DnsOptions(recursors=addresses, **settings)) as client:
            yield client
