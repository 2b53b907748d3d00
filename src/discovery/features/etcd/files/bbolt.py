"""Reader of bbolt's file format. Only one node for each level of a tree is in memory.

A file may come from any client, and only its meta pages have a checksum. So each size, position and page id is checked before
its use. Free pages keep their old content, and are never read, because no tree leads to them.
"""

import hashlib
import os
from collections.abc import Iterator
from typing import BinaryIO, Final, NamedTuple

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest

from . import layout
from .layout import BRANCH_ELEMENT, BUCKET, LEAF_ELEMENT, META, PAGE_HEADER, Row

_PAGE_SIZES: Final = frozenset(2**exponent for exponent in range(9, 21))
_DIGEST_BYTES: Final = hashlib.sha256().digest_size
_CHUNK_BYTES: Final = 1 << 20
_MAX_NODE_BYTES: Final = 256 << 20
"""A leaf has at most four large values, and etcd advises against values of more than 10 MB."""
_MAX_DEPTH: Final = 64


class CorruptFile(InvalidRequest):
    """The file is incomplete, corrupt, or not etcd's."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"failed to read snapshot file of etcd: {reason}", kind=ErrorKind.INVALID_ARCHIVE)


class _Meta(NamedTuple):
    transaction: int
    page_size: int
    page_count: int
    root: bytes


class BoltFile:
    """Buckets of a seekable file, which may end with the SHA-256 of its pages. All methods raise `CorruptFile`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.size = file.seek(0, os.SEEK_END)
        first = self._read_meta(0)
        # bbolt would use the other meta page if one is corrupt, and so might lose the last transaction.
        meta = max(first, self._read_meta(first.page_size))
        self._page_size = meta.page_size
        self._page_count = meta.page_count
        if self.size < meta.page_count * meta.page_size:
            raise CorruptFile(f"it is incomplete: it has {self.size} bytes, expected {meta.page_count * meta.page_size}")
        self.has_digest = self.size % meta.page_size != 0
        if self.has_digest:
            self._check_digest()
        self._buckets = dict(self._read_tree(meta.root, has_buckets=True))

    def has_bucket(self, name: bytes) -> bool:
        return name in self._buckets

    def read_bucket(self, name: bytes) -> Iterator[Row]:
        """Iterate over the rows of a bucket, sorted by key. A missing bucket has none."""
        return self._read_tree(self._buckets[name], has_buckets=False) if name in self._buckets else iter(())

    def _read(self, position: int, size: int) -> bytes:
        self._file.seek(position)
        data = self._file.read(size)
        if len(data) < size:
            raise CorruptFile(f"it is incomplete: it has {self.size} bytes, expected at least {position + size}")
        return data

    def _read_meta(self, position: int) -> _Meta:
        encoded = self._read(position + PAGE_HEADER.size, META.size)
        magic, version, page_size, root, _, page_count, transaction = META.unpack(encoded)
        if magic != layout.MAGIC or self._read(position + PAGE_HEADER.size + META.size, 8) != layout.compute_checksum(encoded):
            raise CorruptFile(f"the meta page at byte {position} is corrupt")
        if version != layout.FORMAT_VERSION:
            raise CorruptFile(f"it has version {version} of bbolt's format, expected {layout.FORMAT_VERSION}")
        if page_size not in _PAGE_SIZES:
            raise CorruptFile(f"its pages have {page_size} bytes, expected a power of two")
        return _Meta(transaction, page_size, page_count, root)

    def _check_digest(self) -> None:
        end = self.size - _DIGEST_BYTES
        digest = hashlib.sha256()
        if end % self._page_size:
            raise CorruptFile(f"it has {self.size} bytes, expected whole pages of {self._page_size} bytes and a SHA-256")
        for position in range(0, end, _CHUNK_BYTES):
            digest.update(self._read(position, min(_CHUNK_BYTES, end - position)))
        if digest.digest() != self._read(end, _DIGEST_BYTES):
            raise CorruptFile("its content does not match the SHA-256 at its end")

    def _read_tree(self, bucket: bytes, *, has_buckets: bool) -> Iterator[Row]:
        if len(bucket) < BUCKET.size:
            raise CorruptFile(f"a bucket has {len(bucket)} bytes, expected at least {BUCKET.size}")
        (root,) = BUCKET.unpack_from(bucket)
        last_key = b""
        for leaf in self._read_leaves(root, bytearray(self._page_count), 1) if root else [bucket[BUCKET.size :]]:
            for key, value in _decode_leaf(leaf, has_buckets=has_buckets):
                if key <= last_key:
                    raise CorruptFile("the keys of a bucket are not in order")
                last_key = key
                yield key, value

    def _read_leaves(self, page: int, visited: bytearray, depth: int) -> Iterator[bytes]:
        if depth > _MAX_DEPTH:
            raise CorruptFile(f"a tree has more than {_MAX_DEPTH} levels")
        node = self._read_node(page, visited)
        if PAGE_HEADER.unpack_from(node)[1] != layout.BRANCH_PAGE:
            yield node
            return
        for child in _decode_branch(node):
            yield from self._read_leaves(child, visited, depth + 1)

    def _read_node(self, page: int, visited: bytearray) -> bytes:
        """Return a page with its overflow pages, and mark them in `visited`."""
        if not layout.META_PAGES <= page < self._page_count:
            raise CorruptFile(f"a tree refers to page {page}, expected {layout.META_PAGES} to {self._page_count - 1}")
        position = page * self._page_size
        stated_page, _, _, overflow = PAGE_HEADER.unpack(self._read(position, PAGE_HEADER.size))
        count = 1 + overflow
        if stated_page != page or page + count > self._page_count or count * self._page_size > _MAX_NODE_BYTES:
            raise CorruptFile(f"the header of page {page} is corrupt")
        if any(visited[page : page + count]):
            raise CorruptFile(f"page {page} occurs twice in a tree")
        visited[page : page + count] = b"\x01" * count
        return self._read(position, count * self._page_size)


def _find_elements(node: bytes, kind: int, element_size: int) -> range:
    """Return the positions of the elements of a node. Its keys and values follow them without gaps."""
    if len(node) < PAGE_HEADER.size:
        raise CorruptFile("a bucket has neither a page nor content")
    page, found_kind, count, _ = PAGE_HEADER.unpack_from(node)
    end = PAGE_HEADER.size + count * element_size
    if found_kind != kind or end > len(node) or (kind == layout.BRANCH_PAGE and not count):
        raise CorruptFile(f"the header of page {page} is corrupt")
    return range(PAGE_HEADER.size, end, element_size)


def _decode_branch(node: bytes) -> list[int]:
    """Return the pages of the children."""
    elements = _find_elements(node, layout.BRANCH_PAGE, BRANCH_ELEMENT.size)
    children = []
    start = elements.stop
    for position in elements:
        distance, key_size, child = BRANCH_ELEMENT.unpack_from(node, position)
        if position + distance != start:
            raise _describe_corrupt_element(node)
        start += key_size
        children.append(child)
    return children


def _decode_leaf(node: bytes, *, has_buckets: bool) -> Iterator[Row]:
    elements = _find_elements(node, layout.LEAF_PAGE, LEAF_ELEMENT.size)
    start = elements.stop
    for position in elements:
        is_bucket, distance, key_size, value_size = LEAF_ELEMENT.unpack_from(node, position)
        end = start + key_size + value_size
        if is_bucket != has_buckets or position + distance != start or end > len(node):
            raise _describe_corrupt_element(node)
        yield node[start : start + key_size], node[start + key_size : end]
        start = end


def _describe_corrupt_element(node: bytes) -> CorruptFile:
    return CorruptFile(f"an element of page {PAGE_HEADER.unpack_from(node)[0]} is corrupt")
