"""Tests of queries that are forwarded to other DNS servers (on loopback)."""

import asyncio
import random

import dns.flags
import dns.message
import pytest

from discovery.dns import recursor as recursor_module
from discovery.dns import server as server_module
from discovery.dns.options import DnsOptions
from discovery.dns.recursor import Recursors
from discovery.telemetry import Counter
from tests.framework.waiting import wait_until
from tests.unit.dns.catalog import reference_catalog
from tests.unit.dns.helpers import HOST, running_server
from tests.unit.dns.recursors import (
    ignore_query,
    make_response,
    respond,
    respond_servfail,
    running_upstream,
    server_with_recursors,
)


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
async def test_names_outside_zones_are_forwarded(tcp: bool) -> None:
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        response = await client.query("www.example.org", tcp=tcp, edns=1400)
        assert response.answer == ["www.example.org. 300 A 192.0.2.1"]
        assert response.flags == {"QR", "RD", "RA"}
        assert server.queries[0].payload == 1400
        missing = await client.query("nx.example.org", tcp=tcp)
        assert missing.rcode == "NXDOMAIN"


async def test_queries_without_recursion_desired_are_not_forwarded() -> None:
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        for name, kind, rcode in (("www.example.org", "A", "REFUSED"), ("1.255.255.10.in-addr.arpa", "PTR", "SERVFAIL")):
            query = dns.message.make_query(name, kind)
            query.flags &= ~dns.flags.RD
            assert (await client.send(query)).rcode == rcode
        assert server.queries == []


async def test_alias_has_service_ttl_and_its_target_keeps_recursor_ttl() -> None:
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        response = await client.query("ext.service.consul")
        assert response.answer == [
            "ext.service.consul. 5 CNAME www.example.com.",
            "real.example.com. 30 A 93.184.216.34",
            "www.example.com. 60 CNAME real.example.com.",
        ]
        assert response.flags == {"QR", "AA", "RD", "RA"}
        assert server.queries[0].question[0].rdtype == 1


async def test_external_srv_target_is_resolved() -> None:
    async with (
        running_upstream(respond) as server,
        server_with_recursors(server, enable_additional_node_meta_txt=False) as client,
    ):
        response = await client.query("ext.service.consul", "SRV")
        assert response.answer == ["ext.service.consul. 5 SRV 1 1 8080 www.example.com."]
        assert response.additional == ["real.example.com. 30 A 93.184.216.34", "www.example.com. 60 CNAME real.example.com."]


async def test_alias_of_node_preserves_recursor_ttl() -> None:
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        response = await client.query("fqdnnode.node.consul")
        assert response.answer == ["fqdnnode.node.consul. 0 CNAME host.example.net.", "host.example.net. 300 A 192.0.2.1"]


async def test_aliases_resolved_by_recursors_are_not_cached() -> None:
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        await client.query("ext.service.consul")
        await client.query("ext.service.consul")
        assert len(server.queries) == 2


def respond_with_nine_records(query: dns.message.Message) -> list[bytes]:
    name = str(query.question[0].name)
    return [make_response(query, *(f"{name} 60 IN A 192.0.2.{number}" for number in range(9))).to_wire()]


async def test_alias_target_has_few_records_only_over_plain_udp() -> None:
    async with running_upstream(respond_with_nine_records) as server, server_with_recursors(server) as client:
        assert len((await client.query("ext.service.consul")).answer) == 4
        assert len((await client.query("ext.service.consul", edns=1232)).answer) == 10
        assert len((await client.query("ext.service.consul", tcp=True)).answer) == 10


async def test_reverse_lookup_is_forwarded_if_address_is_unknown() -> None:
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        forwarded = await client.query("1.255.255.10.in-addr.arpa", "PTR")
        assert forwarded.answer == ["1.255.255.10.in-addr.arpa. 60 PTR host.example.org."]
        local = await client.query("3.2.1.10.in-addr.arpa", "PTR")
        assert local.answer == ["3.2.1.10.in-addr.arpa. 0 PTR web.service.dc1.consul."]
        assert len(server.queries) == 1


async def test_names_within_zones_are_never_forwarded() -> None:
    async with running_upstream(respond) as server, server_with_recursors(server, alt_domain="alt.example") as client:
        for name in ("nope.service.consul", "foo.consul", "nope.node.alt.example", "web.virtual.dc9.consul"):
            response = await client.query(name)
            assert (response.rcode, len(response.authority)) == ("NXDOMAIN", 1)
            assert response.flags == {"QR", "AA", "RD", "RA"}
        assert server.queries == []


async def test_next_recursor_is_used_after_failure() -> None:
    async with (
        running_upstream(respond_servfail) as failing,
        running_upstream(ignore_query) as silent,
        running_upstream(respond) as working,
    ):
        async with server_with_recursors(failing, silent, working) as client:
            assert len((await client.query("www.example.org")).answer) == 1
        async with server_with_recursors(failing, working) as client:
            assert len((await client.query("ext.service.consul")).answer) == 3
        async with server_with_recursors(silent, working) as client:
            assert len((await client.query("ext.service.consul")).answer) == 3


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
async def test_failure_of_all_recursors_is_servfail(tcp: bool) -> None:
    async with (
        running_upstream(respond_servfail) as failing,
        running_upstream(ignore_query) as silent,
        server_with_recursors(failing, silent) as client,
    ):
        response = await client.query("www.example.org", tcp=tcp)
        assert (response.rcode, response.flags, response.authority) == ("SERVFAIL", {"QR", "RD", "RA"}, [])
        assert (len(failing.queries), len(silent.queries)) == (1, 1)
        reverse = await client.query("1.255.255.10.in-addr.arpa", "PTR", tcp=tcp)
        assert (reverse.rcode, reverse.flags) == ("SERVFAIL", {"QR", "RD", "RA"})


async def test_unreachable_recursor_is_servfail() -> None:
    async with running_upstream(respond) as stopped:
        pass
    async with server_with_recursors(stopped) as client:
        assert (await client.query("www.example.org")).rcode == "SERVFAIL"
        assert (await client.query("www.example.org", tcp=True)).rcode == "SERVFAIL"


def respond_after_forged_packets(query: dns.message.Message) -> list[bytes]:
    """Return several packets with a wrong id, question or flag before the correct response."""
    wrong_id = make_response(query, f"{query.question[0].name} 1 IN A 198.51.100.1")
    wrong_id.id = query.id ^ 1
    other = dns.message.make_query("other.example.org", "A", id=query.id)
    wrong_name = make_response(other, "other.example.org. 1 IN A 198.51.100.2")
    wrong_type = make_response(dns.message.make_query(query.question[0].name, "AAAA", id=query.id))
    packets = [message.to_wire() for message in (wrong_id, wrong_name, wrong_type, query)]
    return [b"", packets[0][:7], *packets, *respond(query)]


async def test_forged_responses_are_ignored() -> None:
    async with running_upstream(respond_after_forged_packets) as server, server_with_recursors(server) as client:
        assert (await client.query("www.example.org")).answer == ["www.example.org. 300 A 192.0.2.1"]
        assert len((await client.query("ext.service.consul")).answer) == 3
        assert len({query.id for query in server.queries}) == 2


def respond_truncated(query: dns.message.Message) -> list[bytes]:
    return [respond(query)[0][:-3]]


async def test_alias_is_returned_if_recursor_response_is_malformed() -> None:
    async with running_upstream(respond_truncated) as server, server_with_recursors(server) as client:
        assert (await client.query("ext.service.consul")).answer == ["ext.service.consul. 5 CNAME www.example.com."]


async def test_recursor_strategy_selects_order() -> None:
    async with (
        running_upstream(respond) as first,
        running_upstream(respond) as second,
        server_with_recursors(first, second, recursor_strategy="random") as client,
    ):
        for _ in range(30):
            await client.query("www.example.org")
        assert len(first.queries) + len(second.queries) == 30
        assert first.queries
        assert second.queries
    async with (
        running_upstream(respond) as first,
        running_upstream(respond) as second,
        server_with_recursors(first, second) as client,
    ):
        for _ in range(5):
            await client.query("www.example.org")
        assert (len(first.queries), len(second.queries)) == (5, 0)


async def test_agent_is_not_its_own_recursor() -> None:
    async with running_server() as client:
        host, port = client.address
        client.server.reconfigure(DnsOptions(recursors=(f"{host}:{port}",)))
        assert (await client.query("www.example.org")).rcode == "REFUSED"


async def test_concurrent_equal_queries_are_forwarded_once() -> None:
    gate = asyncio.Event()
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        server.gate = gate
        pending = [asyncio.create_task(client.query("www.example.org")) for _ in range(5)]
        await wait_until(lambda: len(client.server._tasks) == 5, "five pending queries", pause_seconds=0)
        gate.set()
        responses = await asyncio.gather(*pending)
        assert [len(response.answer) for response in responses] == [1] * 5
        assert len(server.queries) == 1
        await client.query("www.example.org")
        assert len(server.queries) == 2


@pytest.mark.usefixtures("steady_clock")
async def test_forwarding_loop_between_agents_ends() -> None:
    async with running_server(reference_catalog()) as first, running_server(reference_catalog()) as second:
        for client, other in ((first, second), (second, first)):
            address = f"{HOST}:{other.address[1]}"
            client.server.reconfigure(DnsOptions(recursors=(address,), recursor_timeout=0.2))
        assert (await first.query("www.example.org")).rcode == "SERVFAIL"
        assert len(first.server._tasks) <= 1
        assert first.server.dropped == second.server.dropped == 0


@pytest.mark.usefixtures("steady_clock")
async def test_reconfiguration_changes_recursors() -> None:
    async with running_upstream(respond) as server, running_server() as client:
        assert (await client.query("www.example.org")).rcode == "REFUSED"
        client.server.reconfigure(DnsOptions(recursors=(server.address,)))
        assert (await client.query("www.example.org")).rcode == "NOERROR"
        client.server.reconfigure(DnsOptions())
        assert (await client.query("www.example.org")).rcode == "REFUSED"
        with pytest.raises(ValueError):
            client.server.reconfigure(DnsOptions(recursors=("0.0.0.0",)))


async def test_concurrent_queries_for_alias_resolve_its_target_once() -> None:
    async with running_upstream(respond) as server, server_with_recursors(server) as client:
        server.gate = asyncio.Event()
        pending = [asyncio.create_task(client.query("ext.service.consul")) for _ in range(5)]
        await wait_until(lambda: len(client.server._tasks) == 5, "five pending queries", pause_seconds=0)
        server.gate.set()
        assert [len(response.answer) for response in await asyncio.gather(*pending)] == [3] * 5
        assert len(server.queries) == 1


# --- Limits ----------------------------------------------------------------------------------------------------------


def encode_query(name: str) -> bytes:
    return dns.message.make_query(name, "A").to_wire()


@pytest.mark.usefixtures("steady_clock")
async def test_client_over_its_limit_does_not_affect_other_clients() -> None:
    exceeded = Counter()
    async with running_upstream(respond) as server:
        server.gate = asyncio.Event()
        options = DnsOptions(recursors=(server.address,), max_recursor_sockets=8)
        recursors = Recursors(options, random.Random(1), exceeded)
        pending = [asyncio.create_task(recursors.forward(encode_query(f"n{n}.org"), "10.0.0.1", tcp=False)) for n in range(5)]
        await wait_until(lambda: exceeded.count == 3, "three queries over the limit", pause_seconds=0)
        pending.append(asyncio.create_task(recursors.forward(encode_query("other.org"), "10.0.0.2", tcp=False)))
        await asyncio.sleep(0)
        server.gate.set()
        results = await asyncio.gather(*pending, return_exceptions=True)
        assert [isinstance(result, bytes) for result in results] == [True, True, False, False, False, True]
        assert isinstance(await recursors.forward(encode_query("n9.org"), "10.0.0.1", tcp=False), bytes), "the limit is permanent"


@pytest.mark.parametrize("name", ["www.example.org", "ext.service.consul"])
async def test_queries_that_share_an_attempt_do_not_block_lookups(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "MAX_IN_FLIGHT", 40)
    monkeypatch.setattr(recursor_module, "MAX_WAITING", 20)
    async with running_upstream(ignore_query) as server, server_with_recursors(server, recursor_timeout=60) as client:
        responses: list[bytes] = []
        for number in range(100):
            client.server.handle_query(encode_query(name), f"10.0.0.{number}", responses.append, tcp=False)
            await asyncio.sleep(0)
        await wait_until(lambda: len(responses) >= 80, "80 responses", pause_seconds=0)
        assert (await client.query("web.service.consul")).rcode == "NOERROR"
        assert client.server._metrics.dns_recursor_exceeded.count >= 80
