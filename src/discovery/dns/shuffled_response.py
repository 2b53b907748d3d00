"""Fast encoding of responses that contain the same records in random order, as for a service with several instances.

Each record is encoded once, and a response only joins these bytes in a new order. Only the compression pointers from the
additional section to the targets of SRV records depend on the order. The result equals that of `build_response`, which is used
instead for any record set for which this would not hold.
"""

import random
from collections.abc import Sequence
from typing import Final

from .answers import RecordGroup, RecordSet
from .options import DnsOptions
from .response_builder import is_truncation_reported, response_flags, response_limits, sample
from .wire import AAAA, HEADER, SRV, TC, TXT, A, Query, encode_fields, encode_head, encode_name, encode_opt, encode_pointer

_ANSWER_TYPES: Final = (A, AAAA, SRV)
_OWNER: Final = encode_pointer(HEADER.size)
"""Owner name of all answers: a pointer to the question."""
_TARGET_OFFSET: Final = 18
"""Offset of the target in an SRV answer: after the owner name, the fields, and priority, weight and port."""
_MAX_BYTES: Final = 0x4000
"""Maximum size of a response from this module. A compression pointer has 14 bits, and so cannot reach later bytes."""
_MAX_GROUPS: Final = 1000
"""Maximum number of record groups that are encoded in advance. Encoding more would block the event loop."""


class ShuffledResponse:
    """Encoder of responses that consist of the bytes `head`, `count` randomly chosen `answers`, and the bytes `tail`.

    For SRV answers, `addresses` has the address record of each target, without the owner name. Otherwise it is empty.
    """

    __slots__ = ("_addresses", "_answers", "_count", "_head", "_rng", "_tail")

    def __init__(
        self, head: bytes, answers: Sequence[bytes], addresses: Sequence[bytes], count: int, tail: bytes, rng: random.Random
    ) -> None:
        self._head = head
        self._answers = answers
        self._addresses = addresses
        self._count = count
        self._tail = tail
        self._rng = rng

    def encode(self) -> bytes:
        """Return a complete response with a new random order. It has the id of the query for which this encoder was created."""
        if not self._addresses:
            return self._head + b"".join(sample(self._answers, self._count, self._rng)) + self._tail
        response = self._head
        additional = b""
        for index in sample(range(len(self._answers)), self._count, self._rng):
            additional += encode_pointer(len(response) + _TARGET_OFFSET) + self._addresses[index]
            response += self._answers[index]
        return response + additional + self._tail


def shuffle_response(
    query: Query, record_set: RecordSet, options: DnsOptions, rng: random.Random, *, tcp: bool
) -> ShuffledResponse | None:
    """Return an encoder of responses to `query`, or None if `build_response` must create them."""
    if options.disable_compression or not _can_shuffle(record_set):
        return None
    groups = record_set.groups
    limits = response_limits(query, options, tcp=tcp)
    available = min(len(groups), record_set.max_groups or len(groups))
    count = min(available, limits.max_answers)
    complete = count == available
    answers = _encode_answers(query, groups)
    addresses = _encode_addresses(groups, complete=complete)
    if answers is None or addresses is None or count < 1:
        return None
    flags = response_flags(record_set, options) | record_set.rcode
    if not complete and is_truncation_reported(record_set, options, limits):
        flags |= TC
    tail = encode_opt(query.edns, record_set.subnet_scoped) if query.edns is not None else b""
    head = encode_head(query, flags, answers=count, additional=(count if addresses else 0) + bool(tail))
    # `build_response` compares the uncompressed size with the limit if it has removed records from a response for plain UDP.
    size = _compute_max_size(query, answers, addresses, count, expanded=not complete and limits.plain_udp)
    if len(head) + size + len(tail) > min(limits.size, _MAX_BYTES):
        return None
    return ShuffledResponse(head, answers, addresses, count, tail, rng)


def _can_shuffle(record_set: RecordSet) -> bool:
    """Return whether `record_set` suits this module: its groups vary between responses, and it has no other records."""
    return (
        record_set.has_variants
        and len(record_set.groups) <= _MAX_GROUPS
        and record_set.allow_partial
        and not record_set.additional
        and not record_set.authority
    )


def _encode_answers(query: Query, groups: Sequence[RecordGroup]) -> list[bytes] | None:
    """Return the answer of each group, or None unless each has exactly one address or SRV record for the queried name."""
    answers = []
    for group in groups:
        record, *others = group.records
        if others or record.name != query.name or record.type not in _ANSWER_TYPES:
            return None
        match record.data:
            case (bytes(address),):
                data = address
            case (bytes(fields), tuple(target)):
                data = fields + encode_name(target)
            case _:
                return None
        answers.append(_OWNER + encode_fields(record, len(data)) + data)
    return answers


def _encode_addresses(groups: Sequence[RecordGroup], *, complete: bool) -> Sequence[bytes] | None:
    """Return the encoded address record of each SRV target, or an empty sequence if no group has additional records.

    Return None if this module cannot encode the groups, for example if two share a target or only some have an address.
    """
    if not any(group.additional for group in groups):
        return ()
    addresses = {}
    for group in groups:
        if not group.additional:
            return None
        address, *others = group.additional
        # Only complete responses contain the metadata of nodes.
        if others and (complete or any(record.type != TXT for record in others)):
            return None
        data = address.data[0]
        if address.type not in (A, AAAA) or address.name != group.records[0].data[-1] or not isinstance(data, bytes):
            return None
        addresses[encode_name(address.name).lower()] = encode_fields(address, len(data)) + data
    return list(addresses.values()) if len(addresses) == len(groups) else None


def _compute_max_size(query: Query, answers: Sequence[bytes], addresses: Sequence[bytes], count: int, *, expanded: bool) -> int:
    """Return the bytes that the `count` largest record groups need. With `expanded`, measure them without name compression."""
    sizes = list(map(len, answers))
    for index, address in enumerate(addresses):
        sizes[index] += len(address) + (sizes[index] - _TARGET_OFFSET if expanded else len(_OWNER))
    expansion = len(encode_name(query.name)) - len(_OWNER) if expanded else 0
    return sum(sorted(sizes)[-count:]) + count * expansion
