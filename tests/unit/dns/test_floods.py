"""Tests of clients that send more lookups than the agent has time for."""

import asyncio

import dns.message
import dns.name
import dns.rcode
import pytest

from discovery.dns import server as server_module
from discovery.tasks import get_scheduler
from tests.framework.waiting import wait_until
from tests.unit.dns.catalog import reference_catalog
from tests.unit.dns.helpers import running_server

FLOODER, OTHER = "10.0.1", "10.0.2"
"""Networks of the clients."""


@pytest.mark.parametrize("addresses", [1, 2, 5, 20])
async def test_flood_waits_for_other_clients_and_leaves_them_time(monkeypatch: pytest.MonkeyPatch, addresses: int) -> None:
    monkeypatch.setattr(server_module, "MAX_IN_FLIGHT", 40)
    scheduler, has_turn = get_scheduler(), asyncio.Event()
    # The real scheduler would resume the flood while the test looks at it.
    monkeypatch.setattr(scheduler, "has_time", lambda: False)
    monkeypatch.setattr(scheduler, "wait", lambda is_long=False: has_turn.wait())
    codes: dict[str, list[int]] = {FLOODER: [], OTHER: []}
    query = dns.message.make_query("web.service.consul", "A").to_wire()
    async with running_server(reference_catalog()) as client:

        async def send(network: str, number: int) -> None:
            address = f"{network}.{number % addresses}"
            client.server.handle_query(query, address, lambda response: codes[network].append(response[3] & 15), tcp=False)
            await asyncio.sleep(0)

        for number, network in enumerate([FLOODER] * 100 + [OTHER]):
            await send(network, number)
        assert codes == {FLOODER: [dns.rcode.SERVFAIL] * 80, OTHER: []}
        assert client.server._metrics.dns_failed_queries.total == 80
        has_turn.set()
        await wait_until(
            lambda: len(codes[FLOODER]) == 100 and bool(codes[OTHER]), "the responses to both clients", pause_seconds=0
        )
        assert codes[FLOODER][80:] + codes[OTHER] == [dns.rcode.NOERROR] * 21
        assert not client.server._waiting


@pytest.mark.parametrize("use_edns", [False, True])
@pytest.mark.parametrize("name", [b"wEb.Service.consul", b"\xc3\xa9.node.consul", b"a." * 126 + b"b", b"."])
async def test_overloaded_server_repeats_the_question(monkeypatch: pytest.MonkeyPatch, name: bytes, use_edns: bool) -> None:
    """Resolvers discard a response with a different question (RFC 5452, section 9.1), and wait for their timeout."""
    monkeypatch.setattr(server_module, "MAX_IN_FLIGHT", 0)
    query = dns.message.make_query(dns.name.from_text(name), "SRV", use_edns=use_edns)
    packet, responses = query.to_wire(), []
    async with running_server(reference_catalog()) as client:
        for each in (packet, packet[:-1]):
            client.server.handle_query(each, "10.0.0.1", responses.append, tcp=False)
    response = dns.message.from_wire(responses[0])
    assert (response.id, response.rcode(), response.edns) == (query.id, dns.rcode.SERVFAIL, query.edns)
    assert [(each.name.labels, each.rdtype) for each in response.question] == [(query.question[0].name.labels, 33)]
    assert len(responses[0]) <= len(packet)
    assert len(responses[1]) == 12
