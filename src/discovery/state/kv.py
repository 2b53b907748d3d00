"""The KV store: entries, locks and tombstones.

A write that does not change an entry does not change any index. A key is locked if its entry names a session. Locks are advisory:
they only block other lock requests, not plain writes and deletes. Source: Consul's KV and session documentation, with details
observed on Consul 1.8.7. One difference: a missing key has the index of its deletion, not the highest index of all keys.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from operator import attrgetter
from typing import Any, Final, Protocol

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.identifiers import fold, prefix_end
from discovery.model.commands import KV
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry, Session

from .containers.chunks import Chunks
from .containers.ordered_map import OrderedMap, View
from .containers.tables import MIN_INDEX, Changes, KeyChange, Steps, with_shared_index
from .kv_tombstones import LARGE_TREE, Graveyard
from .lookup import PrefixLengths, error_context
from .watches import KEY, PREFIX

_modify_index: Final = attrgetter("modify_index")
_UNKNOWN_INDEX: Final = 0
_KEYS_PER_CHUNK: Final = 256


def entry_size(entry: DirEntry | None) -> int:
    """Return the length of an entry's key plus the length of its value, or 0 for None."""
    return 0 if entry is None else len(entry.key) + len(entry.value or b"")


class KeyOwner(Protocol):
    """Hooks for a store that serves only some of the keys, because other Raft groups serve the rest (the feature `ranges`).

    Such a store has no entries for the other keys. The `check_` methods raise `Moved` or another `RequestFailed`. `check_write`
    must depend only on the replicated state, so that all servers decide alike.
    """

    def check_read(self, key: str, *, is_tree: bool) -> None:
        """Raise an error if this store may not serve a read of `key`, or with `is_tree` of all keys with that prefix."""

    def check_write(self, verb: str, key: str, value: bytes | None) -> None:
        """Raise an error if this store may not execute an operation on `key`.

        `verb` names the operation of a KV command or a transaction, such as `set`.
        """

    def find_excluded(self, prefix: str, *, can_move: bool) -> list[str]:
        """Return the prefixes that a read under `prefix` omits, because other Raft groups serve them.

        See `KVStore.find_excluded`.
        """

    def find_end(self, key: str) -> str:
        """Return the lowest key after `key` that another Raft group serves, or an empty text. See `KVStore.find_end`."""

    def defers_release(self, key: str, session: Session) -> bool:
        """Return whether `key` must stay locked although its session has ended. If so, this object must unlock it later."""

    def on_change(self, key: str, old: DirEntry | None, new: DirEntry | None) -> None:
        """Handle a change of an entry from `old` to `new`. It is also called when a change is undone."""


class PrefixIndexes:
    """Cache of the state index of the last change under each prefix that clients have read.

    A write of a single key updates the cache. Operations for which an update would be expensive clear the whole cache.
    """

    _MAX_PREFIXES: Final = 1024
    _MAX_LENGTH: Final = 512

    def __init__(self) -> None:
        self._indexes: dict[str, int] = {}
        self._lengths = PrefixLengths()

    def get(self, prefix: str) -> int | None:
        return self._indexes.get(prefix)

    def store(self, prefix: str, index: int) -> None:
        if len(prefix) > self._MAX_LENGTH:
            return
        if len(self._indexes) >= self._MAX_PREFIXES:
            self.clear()
        if prefix not in self._indexes:
            self._lengths.add(prefix)
        self._indexes[prefix] = index

    def update(self, key: str, index: int) -> None:
        """Record that `key` was written or deleted at `index`, which is the highest so far."""
        indexes = self._indexes
        if indexes:
            for prefix in self._lengths.possible_prefixes(key):
                if prefix in indexes:
                    indexes[prefix] = index

    def clear(self) -> None:
        if self._indexes:
            self._indexes.clear()
            self._lengths = PrefixLengths()


class KVStore:
    """Table of KV entries, ordered by key. It also tracks which keys each session has locked."""

    def __init__(self, changes: Changes, sessions: Mapping[str, Session]) -> None:
        self.ordered: OrderedMap[DirEntry] = OrderedMap()
        self.rows = self.ordered.rows
        self.size = 0
        """Total length of all keys and values."""
        self.latest_index = MIN_INDEX
        """State index of the last change to any key."""
        self.transferred_at = 0
        """State index at which keys last moved to or from another Raft group.

        It is 0 if none have moved since this table was loaded.
        """
        self.graveyard = Graveyard(changes)
        self.owner: KeyOwner | None = None
        """Hooks that decide which keys this store serves, or None if it serves all keys."""
        self._locks: dict[str, dict[str, None]] = {}
        """Locked keys by session id."""
        self._prefixes = PrefixIndexes()
        self._changes = changes
        self._sessions = sessions
        self._operations: Final[dict[str, Callable[[KV], Any]]] = {
            "set": lambda c: self.set(c.key, c.value, c.flags),
            "cas": lambda c: self.cas(c.key, c.value, c.flags, c.index),
            "lock": self._apply_lock,
            "unlock": lambda c: self.unlock(c.key, c.value, c.flags, c.session),
            "delete": lambda c: self.delete(c.key),
            "delete-cas": lambda c: self.delete_cas(c.key, c.index),
        }

    # --- Writes -------------------------------------------------------------------------------------------------------

    def apply(self, command: KV) -> bool | Steps[bool]:
        """Execute an operation. Return False if its condition (index or lock) does not hold. Raises `RequestFailed`."""
        if self.owner is not None:
            self.owner.check_write(command.op, command.key, command.value)
        operation = self._operations.get(command.op)
        if operation is not None:
            return bool(operation(command))
        if command.op == "delete-tree":
            return self.delete_tree(command.key)
        raise InvalidRequest(f"Invalid KVS operation '{command.op}'")

    def _apply_lock(self, command: KV) -> DirEntry | None:
        with error_context("raft apply failed: "):
            return self.lock(command.key, command.value, command.flags, command.session)

    def set(self, key: str, value: bytes | None, flags: int) -> DirEntry:
        """Write an entry. A locked key stays locked, but its lock index becomes 0, as in Consul."""
        old = self.rows.get(key)
        index = self._changes.index
        if old is None:
            new = DirEntry(0, key, flags, value, "", index, index)
        elif old.value == value and old.flags == flags and old.lock_index == 0:
            return old
        else:
            new = DirEntry(0, old.key, flags, value, old.session, old.create_index, index)
        return self._write(old, new)

    def cas(self, key: str, value: bytes | None, flags: int, index: int) -> DirEntry | None:
        """Write an entry only if its modify index is `index`, and otherwise return None.

        Index 0 requires that the key does not exist.
        """
        old = self.rows.get(key)
        if (old.modify_index if old is not None else 0) != index:
            return None
        return self.set(key, value, flags)

    def lock(self, key: str, value: bytes | None, flags: int, session: str) -> DirEntry | None:
        """Lock a key for `session` and write it. Return None if a different session holds the lock. Raises `RequestFailed`."""
        if not session:
            raise InvalidRequest("missing session")
        session = fold(session)
        if session not in self._sessions:
            # The session may just have expired. Applications such as Patroni recognize this text only with status 500.
            raise RequestFailed(f'invalid session "{session}"')
        old = self.rows.get(key)
        index = self._changes.index
        if old is None:
            return self._write(None, DirEntry(1, key, flags, value, session, index, index))
        if old.session and old.session != session:
            return None
        lock_index = old.lock_index if old.session else old.lock_index + 1
        return self._write_if_changed(old, DirEntry(lock_index, old.key, flags, value, session, old.create_index, index))

    def unlock(self, key: str, value: bytes | None, flags: int, session: str) -> DirEntry | None:
        """Write a key and release its lock. Return None if `session` does not hold the lock. Raises `InvalidRequest`."""
        if not session:
            raise InvalidRequest("missing session")
        old = self.rows.get(key)
        if old is None or old.session != fold(session):
            return None
        return self._write_if_changed(
            old, DirEntry(old.lock_index, old.key, flags, value, "", old.create_index, self._changes.index)
        )

    def delete(self, key: str) -> bool:
        old = self.rows.get(key)
        if old is not None:
            # The request has its own copy of the key, which must not remain in memory next to the stored one.
            self._record_change(old.key, old, None)
            self._set_row(old.key, old, None)
            self.graveyard.add(old.key)
        return True

    def delete_cas(self, key: str, index: int) -> bool:
        old = self.rows.get(key)
        if old is not None and old.modify_index != index:
            return False
        return self.delete(key)

    def delete_tree(self, prefix: str) -> Steps[bool]:
        keys: list[str] = []
        while deleted := self.ordered.remove_some_under(prefix):
            self._prefixes.clear()
            self.size -= sum(map(entry_size, deleted))
            for old in deleted:
                self._record_change(old.key, old, None)
                if self.owner is not None:
                    self.owner.on_change(old.key, old, None)
                if old.session:
                    self._move_lock(old.key, old.session, "")
                if len(keys) <= LARGE_TREE:
                    keys.append(old.key)
            yield
        if keys:
            yield from self.graveyard.add_tree(prefix, keys)
        return True

    def iterate_locks(self) -> Iterator[tuple[str, str]]:
        """Yield each locked key with its session. The store may change meanwhile."""
        for session in list(self._locks):
            yield from ((key, session) for key in list(self._locks.get(session, ())))

    def release_locks(self, session: Session) -> Steps[None]:
        """Unlock the keys of a destroyed session, or delete them if its behavior is `delete`. Record their lock-delay."""
        for key in sorted(self._locks.get(session.id, ())):
            if self.owner is not None and self.owner.defers_release(key, session):
                yield
                continue
            if session.behavior == "delete":
                self.delete(key)
            else:
                old = self.rows[key]
                self._write(old, replace(old, session="", modify_index=self._changes.index))
            if session.lock_delay > 0:
                self._changes.released_locks.append((key, session.lock_delay))
            yield

    def reap(self, index: int) -> Steps[None]:
        yield from self.graveyard.reap(index)
        self._prefixes.clear()

    def remove_between(self, first: str, stop: str) -> Iterator[list[DirEntry]]:
        """Remove the entries with `first <= key < stop`, because another Raft group serves them now. Yield them in batches.

        This is not a deletion: it leaves no tombstones, and cannot be undone. Call `record_transfer` afterwards.
        """
        while removed := self.ordered.remove_some_between(first, stop):
            self.size -= sum(map(entry_size, removed))
            for old in removed:
                if old.session:
                    self._move_lock(old.key, old.session, "")
            yield removed

    def take_entries(self, entries: OrderedMap[DirEntry], size: int, locked_keys: Iterable[str]) -> Steps[None]:
        """Add entries that another Raft group served before, without changing their indexes.

        This is the opposite of `remove_between`. `size` is the total length of their keys and values, and `locked_keys` has those
        keys that a session holds.
        """
        self.size += size
        yield from self.ordered.take_all(entries)
        for key in locked_keys:
            self._move_lock(key, "", self.rows[key].session)
            yield

    def record_transfer(self, prefix: str) -> None:
        """Record that the keys under `prefix` have moved to or from another Raft group.

        Reads of lists and of missing keys under `prefix` then return the index of the current command, and their watches fire.
        """
        self.graveyard.trees.put(prefix)
        self.latest_index = self.transferred_at = self._changes.index
        self._prefixes.clear()
        self._changes.transferred_trees.append((self._changes.index, prefix))

    def _write_if_changed(self, old: DirEntry, new: DirEntry) -> DirEntry:
        """Write `new` unless it has the same content as `old`."""
        same = replace(new, modify_index=old.modify_index) == old
        return old if same else self._write(old, new)

    def _write(self, old: DirEntry | None, new: DirEntry) -> DirEntry:
        key = new.key
        self._record_change(key, old, new)
        self._set_row(key, old, new)
        if old is None:
            self.graveyard.remove(key)
        return new

    def _record_change(self, key: str, old: DirEntry | None, new: DirEntry | None) -> None:
        """Record that the current command changes the entry of `key` from `old` to `new`."""
        changes = self._changes
        index = changes.index
        if changes.recording:
            changes.journal.append((self, key, old))
            if self.latest_index != index:
                changes.journal.append((self, None, self.latest_index))
        changes.keys.append(key)
        changes.key_indexes.append(index)
        changes.versions.append(KeyChange(index, key, old, new, changes.author))
        self.latest_index = index
        self._prefixes.update(key, index)

    def revert(self, key: str | None, row: Any) -> None:
        """Undo a change: set the entry of `key` back to `row`. If `key` is None, set `latest_index` back to `row` instead."""
        self._prefixes.clear()
        if key is None:
            self.latest_index = row
        else:
            self._set_row(key, self.rows.get(key), row)

    def _set_row(self, key: str, old: DirEntry | None, new: DirEntry | None) -> None:
        if self.owner is not None:
            self.owner.on_change(key, old, new)
        self.size += entry_size(new) - entry_size(old)
        if new is None:
            self.ordered.remove(key)
        else:
            self.ordered.put(key, new)
        old_session = old.session if old is not None else ""
        new_session = new.session if new is not None else ""
        if old_session != new_session:
            self._move_lock(key, old_session, new_session)

    def _move_lock(self, key: str, old_session: str, new_session: str) -> None:
        if old_session:
            del self._locks[old_session][key]
            if not self._locks[old_session]:
                del self._locks[old_session]
        if new_session:
            self._locks.setdefault(new_session, {})[key] = None

    def load(self, entries: Iterable[DirEntry]) -> None:
        """Add entries of a snapshot. Raises `ValueError` if their keys are not in ascending order."""
        loaded = [with_shared_index(entry) for entry in entries]
        self.ordered.load((entry.key, entry) for entry in loaded)
        self.size += sum(map(entry_size, loaded))
        for entry in loaded:
            if entry.session:
                self._move_lock(entry.key, "", entry.session)

    # --- Reads --------------------------------------------------------------------------------------------------------

    def get(self, key: str) -> QueryResult[DirEntry | None]:
        entry = self.rows.get(key)
        if entry is not None:
            return QueryResult(entry.modify_index, entry, ((KEY, key),))
        if self.owner is not None:
            self.owner.check_read(key, is_tree=False)
        return QueryResult(self.graveyard.latest_deletion(key) or MIN_INDEX, None, ((KEY, key),))

    def entries(self, prefix: str) -> list[DirEntry]:
        return self.ordered.rows_under(prefix)

    def compute_index(self, prefix: str) -> Steps[None]:
        """Compute and cache the state index of the last change under `prefix`, in steps.

        Call this before a read of a large tree. Otherwise the read computes the index without a pause.
        """
        prefixes = self._prefixes
        while prefix and not prefixes.get(prefix):
            # Every write under the prefix replaces this value by its own index, which is then the highest.
            prefixes.store(prefix, _UNKNOWN_INDEX)
            latest = MIN_INDEX
            for entries in self.ordered.view(prefix).chunks():
                latest = max(latest, max(map(_modify_index, entries)))
                yield
            for indexes in self.graveyard.keys.ordered.view(prefix).chunks():
                latest = max(latest, max(indexes))
                yield
            if prefixes.get(prefix) == _UNKNOWN_INDEX:
                prefixes.store(prefix, max(latest, self.graveyard.latest_tree_deletion(prefix)))

    def read_index(self, prefix: str) -> QueryResult[None]:
        """Return the index of the last change under `prefix`, even if the store serves only a part of these keys."""
        return QueryResult(self._index_under(prefix, None), None, ((PREFIX, prefix),))

    def find_excluded(self, prefix: str, *, can_move: bool = False) -> list[str]:
        """Return the prefixes that a read under `prefix` omits, because other Raft groups serve their keys.

        With `can_move`, raise `Moved` instead if all keys under `prefix` belong to other groups.
        """
        return [] if self.owner is None else self.owner.find_excluded(prefix, can_move=can_move)

    def find_end(self, key: str) -> str:
        """Return the lowest key after `key` that another Raft group serves, or an empty text if there is none.

        Raises `Moved` if another group serves `key` itself.
        """
        return "" if self.owner is None else self.owner.find_end(key)

    def _check_tree(self, prefix: str, is_part: bool) -> None:
        """Raise `Moved` if other Raft groups serve keys under `prefix`.

        Do nothing if `is_part` is true, which means that the caller wants only the keys that this store serves.
        """
        if self.owner is not None and not is_part:
            self.owner.check_read(prefix, is_tree=True)

    def list_in_chunks(self, prefix: str, *, is_part: bool = False) -> QueryResult[Chunks[DirEntry]]:
        self._check_tree(prefix, is_part)
        return self._build_list(prefix, self.ordered.view(prefix).chunks())

    def keys_in_chunks(self, prefix: str, separator: str, *, is_part: bool = False) -> QueryResult[Chunks[str]]:
        self._check_tree(prefix, is_part)
        view = self.ordered.view(prefix)
        chunks = _divide(_cut_keys(view, prefix, separator)) if separator else view.key_chunks()
        return self._build_list(prefix, chunks)

    def list_under(self, prefix: str, *, is_part: bool = False) -> QueryResult[list[DirEntry]]:
        self._check_tree(prefix, is_part)
        entries = self.entries(prefix)
        return self._build_list(prefix, entries, entries)

    def keys(self, prefix: str, separator: str, *, is_part: bool = False) -> QueryResult[list[str]]:
        """Return the keys under `prefix`, each cut after the first `separator` that follows the prefix."""
        self._check_tree(prefix, is_part)
        keys = list(_cut_keys(self.ordered, prefix, separator) if separator else self.ordered.keys_under(prefix))
        return self._build_list(prefix, keys)

    def _build_list[T](self, prefix: str, value: T, entries: Iterable[DirEntry] | None = None) -> QueryResult[T]:
        """Return `value`, which lists `prefix`, with its index and topic. `entries` are its entries, if the caller has them.

        As in Consul, a prefix without keys has the index of all keys, and watches its longest beginning that has keys.
        Applications such as Spring Cloud Consul watch several directories in turn, and would otherwise wait the whole time for
        each empty one. So the index of an empty list can rise although its watch has not fired, and such a result must not be
        cached.
        """
        if self._has_keys(prefix):
            return QueryResult(self._index_under(prefix, entries), value, ((PREFIX, prefix),))
        length = bisect_left(range(len(prefix)), True, key=lambda last: not self._has_keys(prefix[: last + 1]))
        return QueryResult(self.latest_index, value, ((PREFIX, prefix[:length]),))

    def _has_keys(self, prefix: str) -> bool:
        key = self.ordered.first_key_from(prefix)
        return key is not None and key.startswith(prefix)

    def _index_under(self, prefix: str, entries: Iterable[DirEntry] | None) -> int:
        """Return the index of the last write or deletion under `prefix`. `entries` are its entries, if the caller has them."""
        if not prefix:
            return self.latest_index
        index = self._prefixes.get(prefix)
        if not index:
            entries = self.entries(prefix) if entries is None else entries
            index = max(max(map(_modify_index, entries), default=MIN_INDEX), self.graveyard.latest_deletion_under(prefix))
            self._prefixes.store(prefix, index)
        return index


def _cut_keys(keys: OrderedMap[DirEntry] | View[DirEntry], prefix: str, separator: str) -> Iterator[str]:
    """Yield the keys under `prefix`, each cut after the next `separator`, without duplicates.

    For example, `a/1` and `a/2` yield only `a/`. The other keys under `a/` are skipped without being read.
    """
    start: str | None = prefix
    skipped = len(prefix)
    while start is not None and (following := keys.some_keys_from(start)):
        previous = None
        for key in following:
            if not key.startswith(prefix):
                return
            position = key.find(separator, skipped)
            cut = key if position < 0 else key[: position + len(separator)]
            # A search costs as much as reading several keys, so search only to skip a directory that has more than one.
            if cut == previous:
                break
            yield cut
            previous = cut
        start = cut + "\0" if position < 0 else prefix_end(cut)


def _divide(keys: Iterator[str]) -> Chunks[str]:
    while chunk := list(islice(keys, _KEYS_PER_CHUNK)):
        yield chunk
