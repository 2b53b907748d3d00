"""Writer of bbolt's file format, version 2, for little-endian machines.

A file has two meta pages, a list of free pages, a B+ tree for each bucket, and a tree with the names of the buckets. Each node
follows its children, so only one unfinished node for each level is in memory. The meta pages name the last node, so the rows
are read twice: `measure` finds the layout, and `encode_file` produces the bytes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from discovery.features.etcd.files.layout import (
    BRANCH_ELEMENT,
    BRANCH_PAGE,
    BUCKET,
    FORMAT_VERSION,
    FREELIST_PAGE,
    LEAF_ELEMENT,
    LEAF_PAGE,
    MAGIC,
    META,
    META_PAGE,
    META_PAGES,
    PAGE_HEADER,
    Row,
    compute_checksum,
)
from discovery.state.containers.tables import Steps

Buckets = Mapping[bytes, Callable[[], Iterable[Row]]]
"""For each name, a function that returns the keys and values, sorted by key. Each call must return the same rows."""

_PAGE_BYTES: Final = 4096
_FREELIST_ID: Final = META_PAGES
_CHILDREN_PER_BRANCH: Final = 118
"""With the keys of etcd's versions, this about fills a page."""
_MIN_CHILDREN: Final = 2
"""bbolt panics when it rebalances a branch with fewer children."""


class Layout(NamedTuple):
    root_page: int
    page_count: int

    @property
    def size(self) -> int:
        """Bytes of the file."""
        return self.page_count * _PAGE_BYTES


class _Child(NamedTuple):
    first_key: bytes
    page: int


def measure(buckets: Buckets) -> Steps[Layout]:
    writer = _TreeWriter()
    for _ in writer.encode_buckets(buckets):
        yield
    return Layout(writer.last_node, writer.page_count)


def encode_file(buckets: Buckets, layout: Layout) -> Iterator[bytes]:
    """Yield the file, one node at a time."""
    for page in range(META_PAGES):
        meta = META.pack(MAGIC, FORMAT_VERSION, _PAGE_BYTES, BUCKET.pack(layout.root_page), _FREELIST_ID, layout.page_count, page)
        yield _encode_page(page, META_PAGE, 0, meta + compute_checksum(meta))
    yield _encode_page(_FREELIST_ID, FREELIST_PAGE, 0, b"")
    yield from _TreeWriter().encode_buckets(buckets)


class _TreeWriter:
    """Encoder of trees on consecutive pages. The root of a tree is its last node."""

    def __init__(self) -> None:
        self.page_count = _FREELIST_ID + 1
        self.last_node = 0
        self._levels: list[list[_Child]] = []
        """Nodes of the current tree that have no parent yet, from the leaves upwards."""

    def encode_buckets(self, buckets: Buckets) -> Iterator[bytes]:
        roots = []
        for name in sorted(buckets):
            yield from self._encode_tree(buckets[name](), has_buckets=False)
            roots.append((name, BUCKET.pack(self.last_node)))
        yield from self._encode_tree(roots, has_buckets=True)

    def _encode_tree(self, rows: Iterable[Row], *, has_buckets: bool) -> Iterator[bytes]:
        self._levels = []
        for leaf in _split_into_leaves(rows):
            yield from self._add_node(0, leaf[0][0] if leaf else b"", len(leaf), _encode_leaf(leaf, has_buckets=has_buckets))
        level = 0
        while len(self._levels[level]) > 1:
            yield from self._add_parent(level, len(self._levels[level]))
            level += 1

    def _add_node(self, level: int, first_key: bytes, count: int, body: bytes) -> Iterator[bytes]:
        self.last_node = self.page_count
        encoded = _encode_page(self.last_node, BRANCH_PAGE if level else LEAF_PAGE, count, body)
        self.page_count += len(encoded) // _PAGE_BYTES
        yield encoded
        if level == len(self._levels):
            self._levels.append([])
        self._levels[level].append(_Child(first_key, self.last_node))
        if len(self._levels[level]) == _CHILDREN_PER_BRANCH + _MIN_CHILDREN:
            yield from self._add_parent(level, _CHILDREN_PER_BRANCH)

    def _add_parent(self, level: int, count: int) -> Iterator[bytes]:
        """Encode a branch for the first `count` waiting nodes of a level."""
        children = self._levels[level][:count]
        del self._levels[level][:count]
        yield from self._add_node(level + 1, children[0].first_key, count, _encode_branch(children))


def _split_into_leaves(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Yield the rows of each leaf. A row that exceeds a page has its own leaf. An empty tree has one empty leaf."""
    leaf: list[Row] = []
    size = PAGE_HEADER.size
    for row in rows:
        row_size = LEAF_ELEMENT.size + len(row[0]) + len(row[1])
        if leaf and size + row_size > _PAGE_BYTES:
            yield leaf
            leaf = []
            size = PAGE_HEADER.size
        leaf.append(row)
        size += row_size
    yield leaf


def _encode_leaf(rows: list[Row], *, has_buckets: bool) -> bytes:
    elements = []
    distance = len(rows) * LEAF_ELEMENT.size
    for key, value in rows:
        elements.append(LEAF_ELEMENT.pack(has_buckets, distance, len(key), len(value)))
        distance += len(key) + len(value) - LEAF_ELEMENT.size
    return b"".join(elements + [part for row in rows for part in row])


def _encode_branch(children: list[_Child]) -> bytes:
    elements = []
    distance = len(children) * BRANCH_ELEMENT.size
    for key, page in children:
        elements.append(BRANCH_ELEMENT.pack(distance, len(key), page))
        distance += len(key) - BRANCH_ELEMENT.size
    return b"".join(elements + [child.first_key for child in children])


def _encode_page(page: int, kind: int, count: int, body: bytes) -> bytes:
    """Encode a page, followed by the overflow pages that its body needs."""
    size = PAGE_HEADER.size + len(body)
    return b"".join((PAGE_HEADER.pack(page, kind, count, (size - 1) // _PAGE_BYTES), body, bytes(-size % _PAGE_BYTES)))
