"""Database files of etcd with chosen content, and their restore into a store."""

import hashlib
import io
from collections.abc import Mapping
from unittest import mock

from discovery.features.etcd.api.export import bbolt
from discovery.features.etcd.files import layout
from discovery.features.etcd.files.conversion import Conversion
from discovery.model.commands import RestoreChunk
from discovery.state.store import StateStore
from tests.features.etcd.state.helpers import finish
from tests.framework.operations.protobuf_fields import encode_message

Content = Mapping[bytes, Mapping[bytes, bytes]]
"""Rows by the name of their bucket."""


def encode_revision(revision: int) -> bytes:
    return layout.REVISION.pack(revision, b"_", 0)


def encode_put(revision: int, key: bytes, value: bytes, lease: int = 0) -> dict[bytes, bytes]:
    return {encode_revision(revision): encode_message({1: key, 2: revision, 3: revision, 4: 1, 5: value, 6: lease})}


SAMPLE: Content = {
    layout.KEYS: {
        **encode_put(2, b"a", b"x" * 600),
        **encode_put(3, b"\xff\0", b"", lease=-7),
        **encode_put(4, b"b", b"y" * 400),
        encode_revision(5) + b"t": encode_message({1: b"a"}),
    },
    layout.LEASES: {(-7).to_bytes(8, signed=True): encode_message({1: -7, 2: 60, 3: 20})},
    layout.AUTH: {layout.AUTH_ENABLED: b"\x01", layout.AUTH_REVISION: (5).to_bytes(8)},
    layout.USERS: {b"root": encode_message({1: "root", 2: b"hash", 3: ["reader", "root"]})},
    layout.ROLES: {b"reader": encode_message({1: "reader", 2: [encode_message({2: b"a"}), encode_message({1: 2, 2: b"b"})]})},
    layout.SETTINGS: {layout.FINISHED_COMPACTION: encode_revision(2)},
}


def build_file(content: Content = SAMPLE, page_size: int = 512) -> bytes:
    """Return a file without a SHA-256. Its branches have few children, so that small trees have several levels."""
    buckets = {name: sorted(rows.items()).copy for name, rows in content.items()}
    with mock.patch.multiple(bbolt, _PAGE_BYTES=page_size, _CHILDREN_PER_BRANCH=2):
        return b"".join(bbolt.encode_file(buckets, finish(bbolt.measure(buckets))))


def add_digest(file: bytes) -> bytes:
    return file + hashlib.sha256(file).digest()


def restore(store: StateStore, file: bytes) -> StateStore:
    """Restore a file as a server does. Raises `CorruptFile`."""
    state = b"".join(Conversion(io.BytesIO(file)).encode())
    assert store.apply([RestoreChunk("id", state, last=True)]) == [None]
    return store
