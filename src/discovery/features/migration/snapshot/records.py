"""Records in the file `state.bin` of a Consul snapshot: after a header, pairs of a type byte and a MessagePack value."""

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final

import msgpack
import msgspec

from discovery.state.snapshot import InvalidSnapshot

PEERING_LOSS: Final = "peering that must be established again, with a new token and the same name"
"""Text in the reports of both directions, which the names of the peers follow."""
_MAX_RECORD_BYTES: Final = 64 << 20


class RecordType(IntEnum):
    """Types of records. Reports use these names."""

    REGISTRATION = 0
    KEY = 2
    SESSION = 3
    LEGACY_ACL = 4
    TOMBSTONE = 5
    COORDINATE = 6
    PREPARED_QUERY = 7
    AUTOPILOT = 9
    LEGACY_ACL_BOOTSTRAP = 11
    INTENTION = 12
    CA_ROOT = 13
    CA_PROVIDER_STATE = 14
    CA_CONFIGURATION = 15
    INDEX = 16
    ACL_TOKEN = 17
    ACL_POLICY = 19
    CONFIG_ENTRY = 22
    ACL_ROLE = 23
    BINDING_RULE = 25
    AUTH_METHOD = 27
    UNFINISHED_WRITES = 29
    FEDERATION_STATE = 30
    SYSTEM_METADATA = 31
    VIRTUAL_IP = 32
    FREE_VIRTUAL_IP = 33
    PEERING = 35
    PEERING_TRUST_BUNDLE = 38
    PEERING_SECRETS = 40
    RESOURCE = 42


_NAMES: Final = {member.value: member.name.lower().replace("_", " ") for member in RecordType}


def describe_type(number: int) -> str:
    return f"record of type {number} ({_NAMES.get(number, 'unknown')})"


class _Registration(msgspec.Struct, rename="pascal", gc=False):
    node: msgspec.Raw
    service: msgspec.Raw
    check: msgspec.Raw
    partition: msgspec.Raw = msgspec.Raw()
    peer_name: msgspec.Raw = msgspec.Raw()


_registration_decoder: Final = msgspec.msgpack.Decoder(_Registration)


def identify_record(record: bytes) -> bytes:
    """Return a key that is equal only for records with the same content, and usually stays the same in the next snapshot.

    Services and checks repeat the maps of their node, which Go writes in random order. The key leaves these out.
    """
    if record[0] != RecordType.REGISTRATION:
        return record
    try:
        parts = _registration_decoder.decode(record[1:])
    except ValueError, RecursionError:
        return record
    is_node = len(parts.service) == len(parts.check) == 1
    return record if is_node else b"".join((record[:1], *msgspec.structs.astuple(parts)))


def split_records(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield each record with its type byte. Raises `InvalidSnapshot`."""
    unpacker = msgpack.Unpacker(max_buffer_size=_MAX_RECORD_BYTES)
    pending = bytearray()
    start = 0
    needs_type = False
    for chunk in chunks:
        pending += chunk
        if len(pending) > _MAX_RECORD_BYTES:
            raise InvalidSnapshot(f"a record of Consul has more than {_MAX_RECORD_BYTES} bytes")
        unpacker.feed(chunk)
        while pending:
            if needs_type:
                unpacker.read_bytes(1)
            needs_type = _skip_value(unpacker)
            if not needs_type:
                break
            size = unpacker.tell() - start
            if start:
                yield bytes(pending[:size])
            del pending[:size]
            start += size
    if pending:
        raise InvalidSnapshot("the data ends within a record of Consul")


def _skip_value(unpacker: msgpack.Unpacker) -> bool:
    """Return whether the value is complete. If not, the next call continues with it."""
    try:
        unpacker.skip()
    except msgpack.OutOfData:
        return False
    except ValueError:
        raise InvalidSnapshot(f"Consul's state is not MessagePack at byte {unpacker.tell()}") from None
    return True
