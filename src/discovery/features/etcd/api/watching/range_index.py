"""Index that finds the key ranges which contain a key."""

from typing import Final

from discovery.features.etcd.state.operations import NO_END
from discovery.tasks import runtime

_AFTER_ALL_KEYS: Final = "\u0100"
"""The tree compares keys as Latin-1 text, because no byte string is greater than all others."""


class Group[T]:
    """Items with the same range. Also a node of an interval tree, which random priorities keep balanced (a treap)."""

    __slots__ = ("end", "items", "left", "max_end", "priority", "right", "start")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self.items: dict[T, None] = {}
        self.start = key.decode("latin-1")
        self.end = self.max_end = _AFTER_ALL_KEYS if range_end == NO_END else range_end.decode("latin-1")
        self.priority = runtime.current().rng.random()
        self.left: Group[T] | None = None
        self.right: Group[T] | None = None

    def is_before(self, other: Group[T]) -> bool:
        return (self.start, self.end) < (other.start, other.end)

    def link(self, left: Group[T] | None, right: Group[T] | None) -> Group[T]:
        """Set the children, and return this node."""
        self.left = left
        self.right = right
        self.max_end = max(self.end, left.max_end if left else "", right.max_end if right else "")
        return self


class RangeIndex[T]:
    """Items by `key` and `range_end`, as in etcd's requests. Single keys take constant time, and ranges logarithmic time."""

    def __init__(self) -> None:
        self._groups: dict[tuple[bytes, bytes], Group[T]] = {}
        self._root: Group[T] | None = None

    def add(self, key: bytes, range_end: bytes, item: T) -> None:
        group = self._groups.get((key, range_end))
        if group is None:
            group = self._groups[key, range_end] = Group(key, range_end)
            if range_end:
                self._root = _insert(self._root, group)
        group.items[item] = None

    def remove(self, key: bytes, range_end: bytes, item: T) -> None:
        group = self._groups[key, range_end]
        del group.items[item]
        if not group.items:
            del self._groups[key, range_end]
            if range_end:
                self._root = _remove(self._root, group)

    def find(self, key: bytes) -> list[Group[T]]:
        """Return the groups whose range contains `key`."""
        single = self._groups.get((key, b""))
        found = [single] if single else []
        if self._root:
            _search(self._root, key.decode("latin-1"), found)
        return found


def _search[T](node: Group[T] | None, key: str, found: list[Group[T]]) -> None:
    while node and key < node.max_end:
        if key < node.start:
            node = node.left
            continue
        if key < node.end:
            found.append(node)
        _search(node.left, key, found)
        node = node.right


def _insert[T](node: Group[T] | None, new: Group[T]) -> Group[T]:
    if node is None or new.priority > node.priority:
        return new.link(*_split(node, new))
    if new.is_before(node):
        return node.link(_insert(node.left, new), node.right)
    return node.link(node.left, _insert(node.right, new))


def _split[T](node: Group[T] | None, pivot: Group[T]) -> tuple[Group[T] | None, Group[T] | None]:
    """Return the trees of the nodes before and after `pivot`."""
    if node is None:
        return None, None
    if node.is_before(pivot):
        before, after = _split(node.right, pivot)
        return node.link(node.left, before), after
    before, after = _split(node.left, pivot)
    return before, node.link(after, node.right)


def _remove[T](node: Group[T] | None, old: Group[T]) -> Group[T] | None:
    assert node is not None
    if node is old:
        return _merge(node.left, node.right)
    if old.is_before(node):
        return node.link(_remove(node.left, old), node.right)
    return node.link(node.left, _remove(node.right, old))


def _merge[T](before: Group[T] | None, after: Group[T] | None) -> Group[T] | None:
    if before is None or after is None:
        return before or after
    if before.priority > after.priority:
        return before.link(before.left, _merge(before.right, after))
    return after.link(_merge(before, after.left), after.right)
