"""Responses whose records are encoded once: they must equal those of the response builder."""

import random
from typing import Any

import pytest

from discovery.dns.answers import RecordGroup, RecordSet
from discovery.dns.options import DnsOptions
from discovery.dns.response_builder import build_response
from discovery.dns.shuffled_response import shuffle_response
from discovery.dns.wire import AAAA, SRV, TXT, A, Edns, Query, Record
from discovery.validation.dns_names import Name

NAME: Name = (b"web", b"service", b"consul")
OPTIONS = DnsOptions()


def host(number: int) -> Name:
    return (b"host-%d" % 10**number, b"node", b"dc1", b"consul")


def record_group(record_type: int, number: int, target: Name | None = None) -> RecordGroup:
    address = bytes((10, 0, 0, number))
    if record_type == A:
        return RecordGroup((Record(NAME, A, 5, (address,)),))
    if record_type == AAAA:
        return RecordGroup((Record(NAME, AAAA, 5, (address * 4,)),))
    target = target or host(number)
    return RecordGroup((Record(NAME, SRV, 5, (bytes((0, 1, 0, 1, 31, number)), target)),), (Record(target, A, 7, (address,)),))


def record_set(record_type: int, count: int, **options: Any) -> RecordSet:
    groups = [record_group(record_type, number) for number in range(count)]
    return RecordSet(**{"groups": groups, "shuffled": True, "allow_partial": True, **options})


@pytest.mark.parametrize("record_type", [A, AAAA, SRV])
@pytest.mark.parametrize("edns", [None, Edns(4096), Edns(1232, b"\0\1\x18\0\x0a\0\0")])
@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(("count", "max_groups"), [(2, 0), (10, 0), (10, 4)])
def test_response_equals_that_of_builder(record_type: int, edns: Edns | None, tcp: bool, count: int, max_groups: int) -> None:
    query, records = Query(7, 0x0100, NAME, record_type, edns=edns), record_set(record_type, count, max_groups=max_groups)
    rng = random.Random(3)
    shuffled = shuffle_response(query, records, OPTIONS, rng, tcp=tcp)
    assert shuffled is not None
    expected = random.Random(3)
    responses = [shuffled.encode() for _ in range(20)]
    assert responses == [build_response(query, records, OPTIONS, expected, tcp=tcp) for _ in range(20)]
    assert len(set(responses)) > 1


@pytest.mark.parametrize(
    "records",
    [
        record_set(SRV, 100),
        record_set(A, 1),
        record_set(A, 3, shuffled=False),
        record_set(A, 3, allow_partial=False),
        record_set(A, 3, authority=(Record(NAME, A, 1, (bytes(4),)),)),
        record_set(A, 3, additional=(Record(NAME, A, 1, (bytes(4),)),)),
        record_set(SRV, 2, groups=[record_group(SRV, number, host(1)) for number in range(2)]),
        record_set(A, 2, groups=[record_group(A, 1), RecordGroup((Record(host(1), A, 1, (bytes(4),)),))]),
    ],
    ids=["too-long", "one-record", "ordered", "complete-only", "authority", "additional", "shared-target", "alias"],
)
def test_other_responses_are_left_to_builder(records: RecordSet) -> None:
    query = Query(7, 0, NAME, records.groups[0].records[0].type, edns=Edns(1232))
    assert shuffle_response(query, records, OPTIONS, random.Random(0), tcp=False) is None


def test_names_are_left_to_builder_without_compression() -> None:
    options, query, records = DnsOptions(disable_compression=True), Query(7, 0, NAME, A), record_set(A, 3)
    assert shuffle_response(query, records, options, random.Random(0), tcp=False) is None


def random_group(record_type: int, number: int, rng: random.Random, *, with_metadata: bool) -> RecordGroup:
    target = (b"n" * rng.randint(1, 63), *host(number))
    group = record_group(record_type, number, target)
    metadata = (Record(target, TXT, 7, (b"\3a=b",)),) if with_metadata else ()
    return RecordGroup(group.records, group.additional + metadata)


def test_random_responses_near_size_limits_equal_those_of_builder() -> None:
    compared_with_metadata = set()
    for seed in range(1000):
        rng = random.Random(seed)
        record_type, with_metadata = rng.choice([A, AAAA, SRV]), rng.random() < 0.5
        groups = [random_group(record_type, number, rng, with_metadata=with_metadata) for number in range(rng.randint(2, 12))]
        records = record_set(record_type, 0, groups=groups)
        options = DnsOptions(enable_truncate=rng.random() < 0.5, udp_answer_limit=rng.randint(1, 8))
        query = Query(7, 0x0110, NAME, record_type, edns=rng.choice([None, Edns(rng.randint(400, 1232))]))
        shuffled = shuffle_response(query, records, options, random.Random(seed), tcp=False)
        if shuffled is not None:
            assert shuffled.encode() == build_response(query, records, options, random.Random(seed), tcp=False), seed
            compared_with_metadata.add(with_metadata)
    assert compared_with_metadata == {False, True}
