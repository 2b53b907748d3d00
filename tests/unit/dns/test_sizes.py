"""Tests of response sizes: the verified record counts of Consul 1.8.7, and the limits."""

import random
from typing import Any

import dns.edns
import dns.message
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.answers import RecordGroup, RecordSet, address_record
from discovery.dns.options import DnsOptions
from discovery.dns.response_builder import build_response
from discovery.dns.wire import SRV, TXT, A, Edns, Query, Record, Response, encode_response
from discovery.validation.dns_names import parse_name
from tests.unit.dns.helpers import running_server

BIG, HUGE = "big.service.consul", "huge.service.consul"


@pytest.mark.parametrize(
    ("name", "record_type", "edns", "tcp", "answers", "additional"),
    [
        (BIG, "A", 0, False, 3, 0),
        (BIG, "SRV", 0, False, 3, 3),
        (BIG, "A", 512, False, 3, 0),
        (BIG, "A", 1232, False, 12, 0),
        (HUGE, "A", 600, False, 34, 0),
        (HUGE, "SRV", 1232, False, 20, 20),
        (HUGE, "SRV", 600, False, 9, 9),
        (HUGE, "SRV", 4096, False, 60, 60),
        (HUGE, "SRV", 0, True, 60, 60),
        (HUGE, "A", 0, True, 60, 0),
    ],
)
async def test_record_counts_match_consul(
    name: str, record_type: str, edns: int, tcp: bool, answers: int, additional: int
) -> None:
    async with running_server() as client:
        response = await client.query(name, record_type, edns=edns, tcp=tcp)
    assert (len(response.answer), len(response.additional)) == (answers, additional)
    assert "TC" not in response.flags
    assert response.edns == (edns or None)
    assert tcp or response.size <= max(edns, 512)


async def count_answers(
    name: str, record_type: str = "A", *, tcp: bool = False, edns: int = 0, **options: Any
) -> tuple[int, bool]:
    """Return the number of answers, and whether the response has the TC flag."""
    async with running_server(options=DnsOptions(**options)) as client:
        response = await client.query(name, record_type, tcp=tcp, edns=edns)
        return len(response.answer), "TC" in response.flags


async def test_udp_answer_limit_applies_without_edns() -> None:
    assert await count_answers(HUGE, udp_answer_limit=100) == (8, False)
    assert await count_answers(BIG, udp_answer_limit=0) == (0, True), "an empty response without TC would deny the addresses"
    assert await count_answers(BIG, udp_answer_limit=1) == (1, False)
    assert await count_answers(BIG, udp_answer_limit=0, edns=1232) == (12, False)


async def test_a_record_limit_does_not_apply_to_srv() -> None:
    for tcp in (False, True):
        for edns in (0, 1232):
            expected = 4 if tcp or edns else 3
            assert await count_answers(BIG, a_record_limit=4, enable_truncate=True, tcp=tcp, edns=edns) == (
                expected,
                expected == 3,
            )
    assert await count_answers(BIG, "SRV", a_record_limit=4, tcp=True) == (12, False)
    assert await count_answers(BIG, a_record_limit=4, udp_answer_limit=8) == (4, False)


async def test_truncated_flag_is_set_if_enabled() -> None:
    assert await count_answers(HUGE, "SRV", udp_answer_limit=5, enable_truncate=True) == (4, True)
    assert await count_answers(HUGE, "SRV", udp_answer_limit=5) == (4, False)
    assert await count_answers(BIG, "SRV", udp_answer_limit=8, enable_truncate=True) == (5, True)
    assert await count_answers(HUGE, "SRV", edns=1232, enable_truncate=True) == (20, True)
    assert await count_answers(HUGE, "SRV", edns=4096, enable_truncate=True) == (60, False)


async def test_uncompressed_response_has_fewer_records() -> None:
    assert await count_answers(HUGE, edns=600, disable_compression=True) == (15, False)
    async with running_server(options=DnsOptions(disable_compression=True)) as client:
        response = await client.query(HUGE, "SRV", tcp=True)
    assert len(response.answer) == 60
    message = response.message
    assert response.size > len(message.to_wire()) + 60 * 20


async def test_shortened_response_has_one_address_per_target() -> None:
    async with running_server() as client:
        response = await client.query("metas2.service.consul", "SRV")
        assert len(response.answer) == len(response.additional) == 2
        assert all(" A " in record for record in response.additional)
        alone = await client.query("metas.service.consul", "SRV")
        assert (len(alone.answer), len(alone.additional)) == (1, 1)
        assert alone.size <= 512
        whole = await client.query("metas.service.consul", "SRV", tcp=True)
        assert len(whole.additional) == 11


async def test_shortened_node_metadata_has_truncated_flag() -> None:
    async with running_server() as client:
        cut = await client.query("metan.node.consul", "TXT")
        assert 0 < len(cut.answer) < 10
        assert "TC" in cut.flags
        assert len((await client.query("metan.node.consul", "TXT", tcp=True)).answer) == 10
        address = await client.query("metan.node.consul", "A")
        assert (len(address.answer), address.additional) == (1, [])
        assert "TC" not in address.flags


async def test_all_instances_are_returned_over_time() -> None:
    """Check that the cache does not limit the instances to those of its current variants."""
    seen: set[str] = set()
    async with running_server() as client:
        for _ in range(60):
            seen.update((await client.query(BIG)).answer)
    assert len(seen) == 12


OWNER = parse_name("svc.service.consul")


def record_set_of(record_type: int, count: int, *, text: int = 0) -> RecordSet:
    groups = []
    for number in range(count):
        address = bytes((10, 0, number >> 8, number & 255))
        if record_type == A:
            groups.append(RecordGroup((address_record(OWNER, address, 0),)))
            continue
        target = parse_name(f"n{number}.node.dc1.consul")
        extra = [address_record(target, address, 0), *[Record(target, 16, 0, (b"\x05hello",))] * text]
        groups.append(RecordGroup((Record(OWNER, SRV, 0, (bytes(6), target)),), tuple(extra)))
    return RecordSet(groups=groups, shuffled=True, allow_partial=True)


@given(
    record_type=st.sampled_from([A, SRV]),
    count=st.integers(0, 200),
    text=st.integers(0, 3),
    size=st.none() | st.integers(0, 65535),
    tcp=st.booleans(),
    disable_compression=st.booleans(),
    seed=st.integers(0, 9),
)
def test_response_never_exceeds_size_limit(
    record_type: int, count: int, text: int, size: int | None, tcp: bool, disable_compression: bool, seed: int
) -> None:
    query = Query(7, 0x0100, OWNER, record_type, edns=None if size is None else Edns(size))
    options = DnsOptions(disable_compression=disable_compression, enable_truncate=True)
    packet = build_response(query, record_set_of(record_type, count, text=text), options, random.Random(seed), tcp=tcp)
    assert len(packet) <= (65535 if tcp else max(512, size or 0))
    message = dns.message.from_wire(packet, one_rr_per_rrset=True)
    assert bool(message.answer) == bool(count)
    targets = {str(record[0].target) for record in message.answer} if record_type == SRV else set()
    addressed = {str(record.name) for record in message.additional if record.rdtype == A}
    assert targets == addressed
    assert bool(message.flags & 0x0200) == (len(message.answer) < count)


@given(lengths=st.lists(st.integers(0, 250), min_size=1, max_size=300), size=st.integers(600, 20_000))
def test_shortened_response_has_all_answers_that_fit(lengths: list[int], size: int) -> None:
    query = Query(7, 0, OWNER, TXT, edns=Edns(size))
    records = [Record(OWNER, TXT, 0, (bytes((length,)) + b"x" * length,)) for length in lengths]
    record_set = RecordSet(groups=[RecordGroup((record,)) for record in records], allow_partial=True)
    packet = build_response(query, record_set, DnsOptions(), random.Random(1), tcp=False)
    count = len(dns.message.from_wire(packet, one_rr_per_rrset=True).answer)
    longer = Response(answer=records[: count + 1], authority=[], additional=[])
    assert len(packet) <= size
    assert count == len(records) or len(encode_response(query, longer)) > size


def test_compression_pointers_do_not_exceed_maximum_offset() -> None:
    query = Query(7, 0, OWNER, SRV)
    packet = build_response(query, record_set_of(SRV, 1000), DnsOptions(), random.Random(1), tcp=True)
    assert len(packet) > 0x4000 * 2
    message = dns.message.from_wire(packet, one_rr_per_rrset=True)
    assert len({str(record[0].target) for record in message.answer}) == 1000
    assert {str(record.name) for record in message.additional} == {str(record[0].target) for record in message.answer}


def test_tcp_response_has_limited_record_count() -> None:
    packet = build_response(Query(7, 0, OWNER, SRV), record_set_of(SRV, 1100), DnsOptions(), random.Random(1), tcp=True)
    message = dns.message.from_wire(packet, one_rr_per_rrset=True)
    assert len(message.answer) == 1024
    address_packet = build_response(Query(7, 0, OWNER, A), record_set_of(A, 5000), DnsOptions(), random.Random(1), tcp=True)
    assert 4000 < len(dns.message.from_wire(address_packet, one_rr_per_rrset=True).answer) <= 4096
