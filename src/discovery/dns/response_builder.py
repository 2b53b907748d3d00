"""Construction of one response from a record set, within the size limits of the transport.

A response over UDP without EDNS has at most 512 bytes and, as in Consul, only a few records. EDNS and TCP allow more (`udp_size`
has the limits for UDP). If a response is too long, the builder first removes the authority section, and then answers from the
end. It then reduces the additional section to one address for each remaining target. Source: Consul documentation of
`udp_answer_limit`, `a_record_limit` and `enable_truncate`; RFC 6891.
"""

import math
import random
from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

import msgspec

from discovery.validation.dns_names import Name

from .answers import RecordGroup, RecordSet
from .options import DnsOptions
from .wire import AA, AAAA, CNAME, RA, SRV, TC, A, Query, Record, Response, encode_response, lowercase

_PLAIN_UDP_BYTES: Final = 512
_MAX_PLAIN_ANSWERS: Final = 8
_MAX_TCP_BYTES: Final = 65523
_MAX_TCP_ANSWERS: Final = 4096
_MAX_TCP_SRV: Final = 1024
_MIN_RECORD_BYTES: Final = 16
"""Size of an A record whose owner name is a compression pointer."""


class Limits(msgspec.Struct, frozen=True):
    """Maximum number of answers in a response, and its maximum size in bytes.

    `plain_udp` means UDP without EDNS. `reduced` means that `size` is the server's own limit, and the client would accept more.
    """

    max_answers: int
    size: int
    plain_udp: bool = False
    reduced: bool = False


def response_limits(query: Query, options: DnsOptions, *, tcp: bool) -> Limits:
    if tcp:
        return Limits(_MAX_TCP_SRV if query.type == SRV else _MAX_TCP_ANSWERS, _MAX_TCP_BYTES)
    if query.edns is None or query.edns.size <= _PLAIN_UDP_BYTES:
        return Limits(min(_MAX_PLAIN_ANSWERS, options.udp_answer_limit), _PLAIN_UDP_BYTES, plain_udp=True)
    size = min(query.edns.size, query.udp_size_limit)
    return Limits(size // _MIN_RECORD_BYTES + 1, size, reduced=size < query.edns.size)


def build_response(query: Query, record_set: RecordSet, options: DnsOptions, rng: random.Random, *, tcp: bool) -> bytes:
    """Return an encoded response to `query`."""
    limits = response_limits(query, options, tcp=tcp)
    groups, complete = _select_groups(record_set, limits, rng)
    response = _assemble(record_set, groups, options)
    record_count = len(response.answer)
    # Aliases do not count as answers, because a client cannot use them without the records at their end.
    aliases = sum(record.type == CNAME for record in response.answer)
    if record_set.allow_partial:
        response.answer = response.answer[: aliases + limits.max_answers]
        complete = complete and len(response.answer) == record_count
    if not complete:
        response.additional = _addresses_of_targets(response.answer, response.additional)
    compress = not options.disable_compression
    # Consul compares the uncompressed size with the limit if it has removed records from a response for plain UDP.
    measure_compressed = compress and (complete or not limits.plain_udp)
    encoded = encode_response(query, response, compress=measure_compressed)
    if len(encoded) <= limits.size and complete and measure_compressed == compress:
        return encoded
    if len(encoded) > limits.size and not _trim(query, response, limits.size, compress=measure_compressed):
        complete = False
    if not complete and (len(response.answer) <= aliases or is_truncation_reported(record_set, options, limits)):
        response.flags |= TC
    return encode_response(query, response, compress=compress)


def response_flags(record_set: RecordSet, options: DnsOptions) -> int:
    return (AA if record_set.authoritative else 0) | (RA if options.recursors or record_set.recursion_available else 0)


def is_truncation_reported(record_set: RecordSet, options: DnsOptions, limits: Limits) -> bool:
    """Return whether a response with omitted records gets the TC flag."""
    # A client that accepts larger responses does not expect that records are missing.
    return options.enable_truncate or limits.reduced or not record_set.allow_partial


def sample[T](items: Sequence[T], count: int, rng: random.Random) -> list[T]:
    """Return `count` of `items`, chosen and ordered at random.

    `Random.sample` is not used, because it takes longer than all other work for a cached response.
    """
    remaining = list(items)
    selected = []
    for size in range(len(items), len(items) - count, -1):
        selected.append(remaining.pop(math.floor(rng.random() * size)))
    return selected


def _select_groups(record_set: RecordSet, limits: Limits, rng: random.Random) -> tuple[Sequence[RecordGroup], bool]:
    """Choose the record groups for one response. Also return False if `limits.max_answers` has excluded some, else True."""
    available = min(len(record_set.groups), record_set.max_groups or len(record_set.groups))
    count = min(available, limits.max_answers) if record_set.allow_partial else available
    groups = sample(record_set.groups, count, rng) if record_set.shuffled else record_set.groups[:count]
    return groups, count == available


def _assemble(record_set: RecordSet, groups: Sequence[RecordGroup], options: DnsOptions) -> Response:
    records = [record for group in groups for record in group.records]
    additional = [record for group in groups for record in group.additional]
    return Response(
        rcode=record_set.rcode,
        flags=response_flags(record_set, options),
        answer=records,
        authority=list(record_set.authority),
        additional=additional + list(record_set.additional),
        subnet_scoped=record_set.subnet_scoped,
    )


def _trim(query: Query, response: Response, size: int, *, compress: bool) -> bool:
    """Shorten `response` to `size` bytes. Return whether all its answers remain."""

    def encoded_size() -> int:
        return len(encode_response(query, response, compress=compress))

    answer = response.answer
    additional = response.additional
    if answer and response.authority:
        response.authority = []
        if encoded_size() <= size:
            return True

    def keep_answers(count: int) -> None:
        response.answer = answer[:count]
        response.additional = _addresses_of_targets(response.answer, additional)

    @cache
    def encoded_size_with(answer_count: int) -> int:
        keep_answers(answer_count)
        return encoded_size()

    fitting = max(1, _count_fitting(encoded_size_with, len(answer), size))
    is_too_long = encoded_size_with(fitting) > size
    keep_answers(fitting)
    if is_too_long:
        response.additional = []
    return len(response.answer) == len(answer)


def _count_fitting(size_with: Callable[[int], int], count: int, limit: int) -> int:
    """Return the largest number of answers, up to `count`, that fit into `limit` bytes.

    `size_with(n)` encodes the response with n answers and returns its size, so each trial is slow. Answers usually have similar
    sizes, so interpolation needs fewer trials than a binary search. In case the sizes differ, every third trial halves the range
    instead.
    """
    fitting = 0
    fitting_size = 0
    excessive = count + 1
    excessive_size = 0
    trial = count
    trials = 0
    while excessive - fitting > 1:
        size = size_with(trial)
        if size <= limit:
            fitting = trial
            fitting_size = size
        else:
            excessive = trial
            excessive_size = size
        trials += 1
        if trials % 3 and excessive_size:
            trial = fitting + (limit - fitting_size) * (excessive - fitting) // (excessive_size - fitting_size)
        else:
            trial = (fitting + excessive) // 2
        trial = min(max(trial, fitting + 1), excessive - 1)
    return fitting


def _addresses_of_targets(answer: Sequence[Record], additional: Sequence[Record]) -> list[Record]:
    """Return one address for each SRV target in `answer`, and the aliases that lead to it."""
    records: dict[Name, Record] = {}
    for record in additional:
        if record.type in (A, AAAA, CNAME):
            records.setdefault(lowercase(record.name), record)
    selected: dict[Name, Record] = {}
    for record in answer:
        target = record.data[-1] if record.type == SRV else b""
        while not isinstance(target, bytes):
            name = lowercase(target)
            if name in selected or name not in records:
                break
            selected[name] = records[name]
            target = records[name].data[-1]
    return list(selected.values())
