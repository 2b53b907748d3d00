"""One version of a key, and its encoding as `mvccpb.KeyValue`."""

from collections.abc import Callable
from operator import attrgetter
from typing import Final

import msgspec

from discovery.syntax.varint import encode_varint

from .operations import Version

VERSION_OVERHEAD_BYTES: Final = 200
"""Memory of a version besides its encoded bytes. It counts towards the quota, so all releases must use the same number."""


class Pair(msgspec.Struct, gc=False, eq=False):
    """Version of a key. A deletion has `version` 0, and `encoded` then has only the key and `mod_revision`, as in an event."""

    key: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    encoded: bytes
    value_start: int
    """Position of the value in `encoded`, which has the only copy of it."""
    obsolete_at: int = 2**64
    """Lowest revision whose compaction removes this version. No other field ever changes its value."""

    @property
    def value(self) -> bytes:
        return self.encoded[self.value_start : -len(_encode_lease(self.lease)) if self.lease else None]

    @property
    def value_size(self) -> int:
        return len(self.encoded) - self.value_start - (len(_encode_lease(self.lease)) if self.lease else 0)

    def encode_without_value(self) -> bytes:
        return make_pair(self.key, self.create_revision, self.mod_revision, self.version, b"", self.lease).encoded


revision_of: Final[Callable[[Pair], int]] = attrgetter("mod_revision")


def make_pair(key: bytes, create_revision: int, mod_revision: int, version: int, value: bytes, lease: int) -> Pair:
    modified = encode_varint(mod_revision)
    created = modified if create_revision == mod_revision else encode_varint(create_revision)
    head = b"\x0a%b%b\x10%b\x18%b\x20%b" % (encode_varint(len(key)), key, created, modified, encode_varint(version))
    if value:
        head += b"\x2a" + encode_varint(len(value))
    encoded = b"".join((head, value, _encode_lease(lease))) if lease else head + value
    return Pair(key, create_revision, mod_revision, version, lease, encoded, len(head))


def make_deletion(key: bytes, revision: int) -> Pair:
    encoded = b"\x0a%b%b\x18%b" % (encode_varint(len(key)), key, encode_varint(revision))
    # A watch from the compacted revision must still get the deletions of that revision.
    return Pair(key, 0, revision, 0, 0, encoded, len(encoded), revision + 1)


def convert_version(row: Version) -> Pair:
    if not row.version:
        return make_deletion(row.key, row.mod_revision)
    return make_pair(row.key, row.create_revision, row.mod_revision, row.version, row.value, row.lease)


def describe_version(pair: Pair) -> Version:
    return Version(pair.key, pair.create_revision, pair.mod_revision, pair.version, pair.value, pair.lease)


def _encode_lease(lease: int) -> bytes:
    return b"\x30" + encode_varint(lease)
