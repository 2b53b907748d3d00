"""`ContentHash` of a service, with which clients wait for a change of its definition.

A service without mesh settings gets the same value as from Consul 2.1, which applies the Go library hashstructure (64-bit FNV-1)
to the struct `AgentService` of its client.
"""

import hashlib
from collections.abc import Mapping
from functools import reduce
from operator import xor
from typing import Final

import msgspec

from discovery.model.agent import AgentService
from discovery.model.records import Weights
from discovery.syntax.field_names import go_name

_FNV_OFFSET: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3
_MASK: Final = 2**64 - 1
_MAX_FNV_BYTES: Final = 2048
"""Maximum size of a definition that is hashed with FNV.

Python computes FNV byte by byte, so larger ones use the faster BLAKE2.
"""


def compute_content_hash(service: AgentService) -> str:
    """Return 16 hexadecimal digits that change with the definition."""
    encoded = msgspec.json.encode(service)
    # Consul's hash omits the locality, so that clients would miss its changes.
    if len(encoded) > _MAX_FNV_BYTES or service.proxy or service.connect or service.ai or service.locality:
        return hashlib.blake2b(encoded, digest_size=8).hexdigest()
    fields = msgspec.structs.asdict(service) | {"ports": service.ports or [], "tagged_addresses": service.tagged_addresses or {}}
    del fields["locality"], fields["datacenter"]
    unset_fields = {"create_index": 0, "modify_index": 0, "peer_name": ""}
    return f"{_hash_struct('AgentService', fields | unset_fields):016x}"


def _hash_struct(name: str, fields: Mapping[str, object]) -> int:
    return _hash_value(name) ^ _hash_value({go_name(field): value for field, value in fields.items()})


def _hash_value(value: object) -> int:
    match value:
        case str():
            return _hash_bytes(value.encode())
        case bool():
            return _hash_bytes(bytes([value]))
        case int() | None:
            return _hash_numbers(value or 0)
        case list():
            return reduce(_hash_numbers, map(_hash_value, value), 0)
        case dict():
            return reduce(xor, (_hash_numbers(_hash_value(key), _hash_value(item)) for key, item in value.items()), 0)
    assert isinstance(value, msgspec.Struct)
    return _hash_struct("AgentWeights" if isinstance(value, Weights) else type(value).__name__, msgspec.structs.asdict(value))


def _hash_numbers(*numbers: int) -> int:
    return _hash_bytes(b"".join((number & _MASK).to_bytes(8, "little") for number in numbers))


def _hash_bytes(data: bytes) -> int:
    result = _FNV_OFFSET
    for byte in data:
        result = (result * _FNV_PRIME & _MASK) ^ byte
    return result
