"""Layout of etcd's database: bbolt's file format, version 2, for little-endian machines, and the names of etcd's buckets."""

import struct
from typing import Final

from discovery.features.etcd import schema

MAGIC: Final = schema.MAGIC
FORMAT_VERSION: Final = 2
BRANCH_PAGE = 0x01
LEAF_PAGE = 0x02
META_PAGE = 0x04
FREELIST_PAGE = 0x10
META_PAGES: Final = 2
"""Number of meta pages at the start of a file. Transactions overwrite them in turn."""

PAGE_HEADER: Final = schema.PAGE_HEADER
"""Page id, type, number of elements, number of overflow pages."""
LEAF_ELEMENT: Final = struct.Struct("<IIII")
"""Whether the value is a bucket, distance from the element to its key, size of the key, size of the value."""
BRANCH_ELEMENT: Final = struct.Struct("<IIQ")
"""Distance from the element to its key, size of the key, page of the child."""
BUCKET: Final = struct.Struct("<Q8x")
"""Page of the root, and an unused sequence number. With page 0, the only leaf of the bucket follows."""
META: Final = struct.Struct("<III4x16sQQQ")
"""Magic number, version, page size, root bucket, page of the free list, number of pages, transaction id."""

# Names of buckets.
KEYS = b"key"
LEASES = b"lease"
AUTH = b"auth"
USERS = b"authUsers"
ROLES = b"authRoles"
SETTINGS = b"meta"
MEMBERS = b"members"

# Keys in the bucket `AUTH`.
AUTH_ENABLED = b"authEnabled"
AUTH_REVISION = b"authRevision"

# Keys in the bucket `SETTINGS`.
APPLIED_INDEX = b"consistent_index"
TERM = b"term"
SCHEDULED_COMPACTION = b"scheduledCompactRev"
FINISHED_COMPACTION = b"finishedCompactRev"

REVISION: Final = struct.Struct(">QcQ")
"""Revision, `_`, and the position of a change within the revision."""
DELETION_MARK: Final = b"t"

Row = tuple[bytes, bytes]
"""Key and value."""


def compute_checksum(meta: bytes) -> bytes:
    """Return the checksum that follows an encoded `META`: its 64-bit FNV-1a hash."""
    result = 0xCBF29CE484222325
    for byte in meta:
        result = (result ^ byte) * 0x100000001B3 % 2**64
    return result.to_bytes(8, "little")
