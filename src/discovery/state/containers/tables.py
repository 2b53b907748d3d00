"""Tables of immutable rows, with secondary indexes and undo.

Commands are atomic: if a command fails, its changes are undone. To copy the tables before each command would be too slow. So
every change appends the previous row to a list, the *journal*, and an undo restores these rows in reverse order. Secondary
indexes and counters are updated with each row, including when the row is restored. For example:

1. A registration adds a node. The journal records that this node had no row before.
2. The registration's check refers to a service that does not exist, so the command fails.
3. The store undoes the journal, which removes the node and its index entries.

The journal also covers `Topics`, which has the state index of the last change to each topic.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Generator, Hashable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from discovery.model.authors import Author
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import DirEntry

from .large_dict import LargeDict
from .utf8_copies import allocate_utf8_copies

type Steps[Result] = Generator[None, None, Result]
"""Type of a generator that does long work in steps. It yields wherever the caller may pause, and finally returns its result."""

_UNDO_STEP_MASK: Final = 0xFF


class NamedObject(NamedTuple):
    """Identity of a config entry, an intention, an ACL object, a session or a prepared query in the change feed.

    `id` is unique within `kind`. For an intention, `name` is the destination service and `source` is the source service.
    """

    kind: str
    id: Hashable
    name: str
    source: str = ""


ListObjects = Callable[[Any, Any], Iterable[tuple[NamedObject, object]]]
"""Function that lists the named objects in a table row, given the row's key and the row.

Each object comes with a value that represents its content. The change feed compares these values to detect a change.
"""


class Undoable(Protocol):
    def revert(self, key: Any, row: Any) -> None:
        """Set the row of `key` back to `row`. If `row` is None, remove the row."""


class KeyChange(Struct, frozen=True, gc=False):
    """Change of a KV key, with its entry before (`old`) and after (`new`).

    If the feed has dropped the previous version of this key, `dropped_index` is the state index of that version. Otherwise it is
    0.
    """

    index: int
    key: str
    old: DirEntry | None
    new: DirEntry | None
    author: Author | None
    dropped_index: int = 0


class Changes:
    """Record of what the current command and the current block of commands have changed.

    The store uses it to undo a command that fails, and to fire the watches at the end of the block.
    """

    __slots__ = (
        "_savepoint", "author", "changed_claims", "changed_nodes", "failed_checks", "garbage", "index", "journal", "key_indexes",
        "keys", "recording", "released_locks", "time", "topics", "transferred_trees", "versions",
    )  # fmt: skip

    def __init__(self) -> None:
        self.index = 0
        """State index of the current command."""
        self.time = ""
        """Time of the current command, which the leader has chosen. It is empty for a command that does not change checks."""
        self.author: Author | None = None
        self.journal: list[tuple[Undoable, Any, Any]] = []
        """Changes of the current command: table, key, and previous row (None if there was none)."""
        self.recording = True
        """Whether the current command writes the undo journal.

        A single KV operation does not, because it fails before any change. A large deletion stops writing it.
        """
        self.topics: list[Topic] = []
        """Topics that the current block changed."""
        self.keys: list[str] = []
        """KV keys that the current block changed."""
        self.key_indexes: list[int] = []
        """State index of each change in `keys`."""
        self.versions: list[KeyChange] = []
        """Old and new entry for each change in `keys` that the change feed does not have yet."""
        self.transferred_trees: list[tuple[int, str]] = []
        """State index and prefix for each move of keys to or from another Raft group in the current block."""
        self.failed_checks: dict[tuple[str, str], None] = {}
        """Keys of the critical or removed checks whose sessions the current command must still destroy."""
        self.changed_nodes: dict[str, None] = {}
        """Nodes whose services the current command must still mark as changed."""
        self.changed_claims: dict[str, None] = {}
        """Exclusive names whose holder the current command must still decide on."""
        self.released_locks: list[tuple[str, int]] = []
        """Keys that destroyed sessions had locked, with the lock-delay in nanoseconds."""
        self.garbage: list[Iterator[None]] = []
        """Steps that free the tables that the current command has dropped. They run after the block, if the command succeeds."""
        self._savepoint = (0, 0, 0, 0)

    def begin(self, index: int) -> None:
        self.index = index
        self.recording = True
        self.journal.clear()
        self.failed_checks.clear()
        self.changed_nodes.clear()
        self.changed_claims.clear()
        self._savepoint = (len(self.topics), len(self.keys), len(self.versions), len(self.released_locks))

    def release_journal(self) -> Iterator[None]:
        """Free the undo journal in steps, after a successful command that changed many rows."""
        while self.journal:
            del self.journal[-_UNDO_STEP_MASK:]
            yield

    def undo(self) -> None:
        """Undo all changes of the current command."""
        for _ in self.undo_in_steps():
            pass

    def undo_in_steps(self) -> Iterator[None]:
        """Undo all changes of the current command, and yield so that the caller can pause."""
        journal = self.journal
        while journal:
            table, key, row = journal.pop()
            table.revert(key, row)
            if len(journal) & _UNDO_STEP_MASK == 0:
                yield
        self.failed_checks.clear()
        self.changed_nodes.clear()
        self.changed_claims.clear()
        self.garbage.clear()
        topics, keys, versions, released_locks = self._savepoint
        del self.topics[topics:], self.keys[keys:], self.key_indexes[keys:], self.released_locks[released_locks:]
        del self.versions[versions:]


_NO_KEYS: Final[tuple[Any, ...]] = ()
_MAX_TUPLE_KEYS: Final = 8
"""Maximum number of keys that `Index` stores in a tuple. Up to this size, a tuple is about as fast as a dict, and much smaller.
"""
_MAX_SORTED_TUPLE: Final = 64
"""Maximum number of keys that `SortedIndex` stores in a tuple instead of a list.

Up to this size a tuple is about as fast, and the garbage collector need not visit tuples of text.
"""


class Index[V: Hashable, K: Hashable, R]:
    """Secondary index: for each indexed value, the keys of the rows that have this value, in no particular order.

    `values_of` returns the indexed values of a row, without duplicates. Set `by_key` if these values depend only on the row's
    key. The table then skips this index when an existing row changes.
    """

    def __init__(self, values_of: Callable[[K, R], Iterable[V]], *, by_key: bool = False) -> None:
        self._values_of = values_of
        self.by_key = by_key
        self._keys: dict[V, tuple[K, ...] | dict[K, None]] = {}

    @property
    def entries(self) -> MutableMapping[Any, Any]:
        """Underlying dict, which maps each indexed value to the keys of its rows."""
        return self._keys

    def __getitem__(self, value: V) -> Collection[K]:
        keys: Collection[K] = self._keys.get(value, _NO_KEYS)
        return keys

    def __iter__(self) -> Iterator[V]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)

    def update(self, key: K, old: R | None, new: R | None) -> None:
        """Update the index for a changed row. `old` is None if the row is new, and `new` is None if it was removed."""
        old_values = self._values_of(key, old) if old is not None else ()
        new_values = self._values_of(key, new) if new is not None else ()
        if old_values == new_values:
            return
        for value in old_values:
            self._remove(value, key)
        for value in new_values:
            self._add(value, key)

    def _add(self, value: V, key: K) -> None:
        keys = self._keys.get(value)
        if keys is None:
            self._keys[value] = (key,)
        elif type(keys) is dict:
            keys[key] = None
        elif len(keys) < _MAX_TUPLE_KEYS:
            self._keys[value] = (*keys, key) if key not in keys else keys
        else:
            self._keys[value] = dict.fromkeys((*keys, key))

    def _remove(self, value: V, key: K) -> None:
        keys = self._keys[value]
        if type(keys) is dict:
            keys.pop(key, None)
        else:
            keys = self._keys[value] = tuple(other for other in keys if other != key)
        if not keys:
            del self._keys[value]


# Keys are text or tuples of text, which a type variable cannot express.
_find: Final[Callable[[Any, Any], int]] = bisect_left


class SortedIndex[V: Hashable, K: Hashable, R](Index[V, K, R]):
    """Secondary index that returns the keys for each value in ascending order.

    A long list of keys is changed in place, so copy it before you change rows. Set `is_large` if there are about as many values
    as rows. The index then uses a `LargeDict`, because a plain dict would grow at the same moment as the table, and the pauses
    would add up.
    """

    def __init__(self, values_of: Callable[[K, R], Iterable[V]], *, by_key: bool = False, is_large: bool = False) -> None:
        super().__init__(values_of, by_key=by_key)
        self._sorted_keys: MutableMapping[V, tuple[K, ...] | list[K]] = LargeDict() if is_large else {}

    @property
    def entries(self) -> MutableMapping[Any, Any]:
        return self._sorted_keys

    def __getitem__(self, value: V) -> Sequence[K]:
        keys: Sequence[K] = self._sorted_keys.get(value, _NO_KEYS)
        return keys

    def __iter__(self) -> Iterator[V]:
        return iter(self._sorted_keys)

    def __len__(self) -> int:
        return len(self._sorted_keys)

    def _add(self, value: V, key: K) -> None:
        keys = self._sorted_keys.get(value)
        if keys is None:
            self._sorted_keys[value] = (key,)
            return
        position = _find(keys, key)
        if position < len(keys) and keys[position] == key:
            return
        if type(keys) is list:
            keys.insert(position, key)
        elif len(keys) < _MAX_SORTED_TUPLE:
            self._sorted_keys[value] = (*keys[:position], key, *keys[position:])
        else:
            self._sorted_keys[value] = [*keys[:position], key, *keys[position:]]

    def _remove(self, value: V, key: K) -> None:
        keys = self._sorted_keys.get(value, _NO_KEYS)
        position = _find(keys, key)
        if position == len(keys) or keys[position] != key:
            return
        if len(keys) == 1:
            del self._sorted_keys[value]
        elif type(keys) is list:
            del keys[position]
        else:
            self._sorted_keys[value] = (*keys[:position], *keys[position + 1 :])


class Table[K: Hashable, R]:
    """Rows by key, with their secondary indexes.

    Callers must not change `rows` directly. With `is_large`, `rows` is a `LargeDict`.
    """

    def __init__(self, changes: Changes, *indexes: Index[Any, K, R], is_large: bool = False) -> None:
        self.rows: MutableMapping[K, R] = LargeDict() if is_large else {}
        self.observers: list[Callable[[K, R | None, R | None], None]] = []
        """Callbacks that get the key, the old row and the new row after each change, including when a change is undone."""
        self.list_objects: ListObjects | None = None
        """Function that lists the named objects in a row. If it is set, the change feed reports which of them a command changes.
        """
        self._changes = changes
        self._indexes = indexes
        self._content_indexes = tuple(index for index in indexes if not index.by_key)

    def put(self, key: K, row: R) -> None:
        old = self.rows.get(key)
        self._changes.journal.append((self, key, old))
        self._set_row(key, old, row)

    def remove(self, key: K) -> None:
        old = self.rows.get(key)
        if old is not None:
            self._changes.journal.append((self, key, old))
            self._set_row(key, old, None)

    def revert(self, key: K, row: R | None) -> None:
        self._set_row(key, self.rows.get(key), row)

    def load(self, rows: Mapping[K, R]) -> None:
        """Add new rows without recording them in the journal."""
        for key, row in rows.items():
            self._set_row(key, None, row)

    def release(self) -> Steps[None]:
        """Remove the rows and indexes of a table that is no longer used."""
        for entries in (self.rows, *(index.entries for index in self._indexes)):
            yield from release_dict(entries)

    def _set_row(self, key: K, old: R | None, new: R | None) -> None:
        if new is not None:
            self.rows[key] = new
        elif old is not None:
            del self.rows[key]
        indexes = self._indexes if old is None or new is None else self._content_indexes
        for index in indexes:
            index.update(key, old, new)
        for observer in self.observers:
            observer(key, old, new)


def release_dict(entries: MutableMapping[Any, Any]) -> Steps[None]:
    """Remove all entries in steps."""
    for part in entries.parts if isinstance(entries, LargeDict) else (entries,):
        while part:
            part.popitem()
            if len(part) & _UNDO_STEP_MASK == 0:
                yield


class Indexed(Protocol):
    @property
    def create_index(self) -> int: ...
    @property
    def modify_index(self) -> int: ...


def with_indexes[IndexedRow: Indexed](row: IndexedRow, create_index: int, modify_index: int) -> IndexedRow:
    """Return a copy of `row` with these indexes."""
    assert isinstance(row, Struct)
    return replace(row, create_index=create_index, modify_index=modify_index)


def with_shared_index[IndexedRow: Indexed](row: IndexedRow) -> IndexedRow:
    """Return `row` with one integer object for both indexes if they are equal.

    Decoding creates two objects. Most rows never change after their creation, so sharing one saves memory in large tables.
    """
    if row.modify_index != row.create_index:
        return row
    return with_indexes(row, row.create_index, row.create_index)


class _TopicUndo:
    """Adapter that lets the journal undo changes to a dict of state indexes by topic.

    The dict itself stays a plain dict, because the garbage collector need not visit that.
    """

    def __init__(self, indexes: dict[Topic, int]) -> None:
        self._indexes = indexes

    def revert(self, topic: Topic, index: int | None) -> None:
        if index is None:
            self._indexes.pop(topic, None)
        else:
            self._indexes[topic] = index


class Topics:
    """State index of the last change to each topic.

    The index of a read is the highest index of its topics, and a watch on the same topics fires when one of them changes. So the
    index of a read rises exactly when its watch fires. A deleted topic leaves a tombstone with the index of the deletion, so that
    a client that did not watch at that moment still sees a higher index. Once the tombstone is reaped, the topic has `MIN_INDEX`,
    as if it had never existed.
    """

    peer_name = ""
    """Cluster peer to whose catalog the topics belong, if any (`state/catalog/peer_catalogs.py`)."""

    def __init__(self, changes: Changes) -> None:
        self.indexes: dict[Topic, int] = {}
        self.tombstones: dict[Topic, int] = {}
        self.peers: Table[str, Table[Topic, int]] = Table(changes)
        """Indexes of the topics of each cluster peer's catalog."""
        self._index_undo = _TopicUndo(self.indexes)
        self._tombstone_undo = _TopicUndo(self.tombstones)
        self._changes = changes

    def touch(self, *topics: Topic) -> None:
        """Record that the current command changes `topics`."""
        changes = self._changes
        indexes = self.indexes
        index = changes.index
        for topic in topics:
            old = indexes.get(topic)
            if old == index:
                continue
            indexes[topic] = index
            changes.journal.append((self._index_undo, topic, old))
            changes.topics.append(topic)
            if old is None:
                # Its names may be new strings in lower case.
                allocate_utf8_copies(topic)
                if topic in self.tombstones:
                    changes.journal.append((self._tombstone_undo, topic, self.tombstones.pop(topic)))

    def delete(self, topic: Topic) -> None:
        """Record that the current command deletes the data of `topic`."""
        changes = self._changes
        changes.journal.append((self._index_undo, topic, self.indexes.pop(topic, None)))
        changes.journal.append((self._tombstone_undo, topic, self.tombstones.get(topic)))
        changes.topics.append(topic)
        allocate_utf8_copies(topic)
        self.tombstones[topic] = changes.index

    def forget(self, topic: Topic) -> None:
        """Delete `topic` without a tombstone. Reads of its missing data must take their index from another topic."""
        self._changes.journal.append((self._index_undo, topic, self.indexes.pop(topic, None)))
        self._changes.topics.append(topic)

    def allow_reaping(self, topic: Topic) -> None:
        """Turn `topic` into a tombstone with the same index, so that `reap` can remove it later. No watch fires.

        Call this for the topics of a node that no longer exists.
        """
        index = self.indexes.pop(topic, None)
        if index is not None:
            self._changes.journal.append((self._index_undo, topic, index))
            self._changes.journal.append((self._tombstone_undo, topic, self.tombstones.get(topic)))
            self.tombstones[topic] = index

    def latest_index(self, *topics: Topic) -> int:
        """Return the state index of the last change to any of `topics`. It is never below `MIN_INDEX` or the index of `START`."""
        indexes = self.indexes
        tombstones = self.tombstones
        return max([indexes.get(START, MIN_INDEX), *(indexes.get(topic) or tombstones.get(topic, MIN_INDEX) for topic in topics)])

    def read[T](self, value: T, *topics: Topic) -> QueryResult[T]:
        """Return `value` with the topics it depends on and their latest index."""
        return QueryResult(self.latest_index(*topics), value, topics)

    def has_tombstones(self, index: int) -> bool:
        """Return whether `reap(index)` would remove anything."""
        return any(deleted <= index for deleted in self.tombstones.values())

    def reap(self, index: int, find_successor: Callable[[Topic], Topic | None]) -> Steps[None]:
        """Remove the tombstones up to and including `index`. Touch the successor of each topic that has one."""
        for topic in [topic for topic, deleted in self.tombstones.items() if deleted <= index]:
            self._changes.journal.append((self._tombstone_undo, topic, self.tombstones.pop(topic)))
            if successor := find_successor(topic):
                self.touch(successor)
            yield


MIN_INDEX: Final = 1
"""State index of data that has never changed. It is not 0, because a blocking query for index 0 returns at once."""
START: Final = ("start",)
"""Name under which the store keeps the lowest index that a read may report.

Only a state that was migrated from Consul has this index. Its clients already know Consul's high indexes, and must not see them
go backwards.
"""
