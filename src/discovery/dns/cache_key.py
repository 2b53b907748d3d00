"""Normalization of queries, so that equivalent ones share a cached response.

Equivalent queries differ in their id, in the letter case of the name (resolvers vary it to detect forged responses), and in EDNS
options such as cookies.
"""

from typing import Final, NamedTuple

from discovery.validation.dns_names import Name

from .wire import HEADER, encode_name

_RECORD_COUNTS: Final = slice(4, 12)
_COUNTS_WITHOUT_OPT: Final = b"\0\1\0\0\0\0\0\0"
_COUNTS_WITH_OPT: Final = b"\0\1\0\0\0\0\0\1"
_TYPE_AND_CLASS_BYTES: Final = 4
_OPT_PREFIX: Final = b"\0\0\x29"
_OPT_FIXED_BYTES: Final = 9
"""Size of the fields of an OPT record before the length of its options."""
_NAME_OFFSET: Final = HEADER.size - 2
"""Offset of the name in a response without its id."""
_CLIENT_SUBNET: Final = b"\0\x08"


class NormalizedQuery(NamedTuple):
    """Cache key of a query, and the queried name in the client's letter case.

    `name` is in wire format (each label follows its length), without the final zero byte.
    """

    key: bytes
    name: bytes

    def has_name(self, name: Name) -> bool:
        """Return whether the query spells out `name` label by label, without a compression pointer."""
        return self.name == encode_name(name)[:-1]


def normalize_query(packet: bytes, *, ignore_case: bool = True) -> NormalizedQuery | None:
    """Return the cache key of a DNS query, which omits its id, its EDNS options and, with `ignore_case`, the case of its name.

    Return None if the response must not be cached, because the query has an unusual structure or contains the client's subnet.
    """
    counts = packet[_RECORD_COUNTS]
    end = packet.find(0, HEADER.size)
    rest = end + 1 + _TYPE_AND_CLASS_BYTES
    if end < 0 or (counts != _COUNTS_WITHOUT_OPT and counts != _COUNTS_WITH_OPT):
        return None
    opt = packet[rest:]
    if counts == _COUNTS_WITHOUT_OPT:
        if opt or len(packet) != rest:
            return None
    else:
        if not opt.startswith(_OPT_PREFIX) or _has_subnet(opt):
            return None
        opt = opt[:_OPT_FIXED_BYTES] + b"\0\0"
    name = packet[HEADER.size : end]
    # `lower` does not change the lengths between the labels, because they are below the codes of letters.
    key = b"".join((packet[2 : HEADER.size], name.lower() if ignore_case else name, packet[end:rest], opt))
    return NormalizedQuery(key, name)


def _has_subnet(opt: bytes) -> bool:
    """Return whether `opt` contains a client subnet. Return True also for malformed options."""
    offset = _OPT_FIXED_BYTES + 2
    end = len(opt)
    if end < offset or int.from_bytes(opt[_OPT_FIXED_BYTES:offset]) != end - offset:
        return True
    while offset < end:
        if offset + 4 > end or opt[offset : offset + 2] == _CLIENT_SUBNET:
            return True
        offset += 4 + int.from_bytes(opt[offset + 2 : offset + 4])
    return offset != end


def restore_case(response: bytes, name: bytes) -> bytes:
    """Return the cached `response` (without id), with the name in its question replaced by the client's spelling, `name`."""
    end = _NAME_OFFSET + len(name)
    return response if response[_NAME_OFFSET:end] == name else response[:_NAME_OFFSET] + name + response[end:]
