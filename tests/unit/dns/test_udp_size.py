"""Tests of the size limits over UDP, which keep an attacker from sending large responses to a victim."""

import asyncio
from typing import Any

import dns.flags
import dns.message
import pytest

from discovery.dns.options import DnsOptions, is_public
from discovery.dns.server import DnsServer
from tests.unit.dns.catalog import FakeCatalog, reference_catalog
from tests.unit.dns.helpers import running_server
from tests.unit.dns.recursors import make_response, running_upstream, server_with_recursors

PUBLIC, PRIVATE = "8.8.8.8", "10.1.2.3"


async def query(server: DnsServer, client: str, name: str, record_type: str = "SRV", edns: int = 65535) -> dns.message.Message:
    """Send a query over UDP from the address `client`, and use the cache like the listener."""
    packet = dns.message.make_query(name, record_type, use_edns=0, payload=edns).to_wire()
    response = server.find_cached_response(packet, client, asyncio.get_running_loop().time(), tcp=False)
    if response is None:
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        server.handle_query(packet, client, future.set_result, tcp=False)
        response = await future
    return dns.message.from_wire(response, one_rr_per_rrset=True)


def size(message: dns.message.Message) -> int:
    return len(message.wire or b"")


def large_catalog() -> FakeCatalog:
    catalog = reference_catalog()
    for number in range(300):
        catalog.add_service(catalog.add_node(f"large{number}", f"10.7.{number // 250}.{number % 250}"), "large", 80)
    catalog.add_node("texts", "10.9.9.9", meta={f"key{number}": "v" * 200 for number in range(60)})
    return catalog


@pytest.mark.parametrize(
    ("name", "record_type"), [("large.service.consul", "SRV"), ("large.service.consul", "A"), ("texts.node.consul", "ANY")]
)
async def test_response_over_udp_is_limited_and_truncated(name: str, record_type: str) -> None:
    async with running_server(large_catalog()) as client:
        for _ in range(2):
            for address, limit in (
                (PUBLIC, 1232),
                (PRIVATE, 4096),
                ("127.0.0.1", 4096),
                ("2001:4860::1", 1232),
                ("fd00::1", 4096),
            ):
                response = await query(client.server, address, name, record_type)
                assert limit * 0.7 < size(response) <= limit
                assert response.flags & dns.flags.TC
                assert response.payload == 65535
        complete = await client.query(name, record_type, tcp=True)
        assert complete.size > 4096
        assert "TC" not in complete.flags


async def test_small_response_is_complete_and_cached_for_all_clients() -> None:
    async with running_server(large_catalog()) as client:
        for address in (PUBLIC, PRIVATE, PUBLIC, PRIVATE):
            response = await query(client.server, address, "big.service.consul")
            assert (len(response.answer), response.flags & dns.flags.TC) == (12, 0)
        assert client.server.hits == 3


async def test_limits_can_be_changed() -> None:
    async with running_server(large_catalog(), DnsOptions(udp_size_limit=9000, udp_size_limit_private=600)) as client:
        for _ in range(2):
            assert 8000 < size(await query(client.server, PUBLIC, "large.service.consul")) <= 9000
            assert size(await query(client.server, PRIVATE, "large.service.consul")) <= 600


async def test_response_of_recursor_over_udp_is_limited() -> None:
    def respond(request: dns.message.Message) -> list[bytes]:
        name = str(request.question[0].name)
        return [make_response(request, *(f"{name} 60 IN A 192.0.{n // 250}.{n % 250}" for n in range(400))).to_wire()]

    options: dict[str, Any] = {"recursor_timeout": 10}
    async with running_upstream(respond) as server, server_with_recursors(server, **options) as client:
        truncated = await query(client.server, PRIVATE, "www.example.org", "A")
        assert truncated.flags & dns.flags.TC
        assert size(truncated) < 100
        assert truncated.question[0].name.to_text() == "www.example.org."
        assert len((await client.query("www.example.org", tcp=True)).answer) == 400


@pytest.mark.parametrize(
    ("address", "public"),
    [
        ("127.0.0.53", False), ("10.0.0.1", False), ("172.16.0.1", False), ("192.168.1.1", False), ("100.64.0.1", False),
        ("169.254.1.1", False), ("::1", False), ("fe80::1%eth0", False), ("fd12::1", False),
        ("172.32.0.1", True), ("8.8.8.8", True), ("2001:4860:4860::8888", True),
    ],
)  # fmt: skip
def test_is_public_distinguishes_networks(address: str, public: bool) -> None:
    assert is_public(address) == public
