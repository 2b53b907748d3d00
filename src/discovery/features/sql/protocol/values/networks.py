"""Addresses and networks."""

import struct
from typing import Final

from ...addresses import Address, parse_address
from .codec import Codec

_HEADER: Final = struct.Struct("BB?B")
"""Family, length of the prefix, whether it is a `cidr`, and bytes of the address."""
_FAMILIES: Final = {4: 2, 16: 3}


def _create_codec(name: str, *, is_network: bool) -> Codec:
    def parse(text: str) -> str:
        return parse_address(text, is_network=is_network).format(is_network=is_network)

    def pack(text: str) -> bytes:
        packed, prefix_length = parse_address(text, is_network=is_network)
        return _HEADER.pack(_FAMILIES[len(packed)], prefix_length, is_network, len(packed)) + packed

    def unpack(data: bytes) -> str:
        (family, prefix_length, _, size) = _HEADER.unpack_from(data)
        packed = data[_HEADER.size :]
        if size != len(packed) or _FAMILIES.get(size) != family:
            raise ValueError
        return Address(packed, prefix_length).require_valid(is_network=is_network).format(is_network=is_network)

    return Codec(name, str, parse, pack, unpack)


INET: Final = _create_codec("inet", is_network=False)
CIDR: Final = _create_codec("cidr", is_network=True)
