"""Keys as one transaction sees them: what it has read, with its own writes on top."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from discovery.api_client.client import Client

from ..errors import SqlError, State
from .bounds import Bounds
from .keys import SPLIT_HINT, Entry, is_only_checked, read_keys, read_prefix, write_changes

MAX_BYTES: Final = 64 * 1024 * 1024
MAX_CHANGES: Final = 128
"""Operations in one request to `/v1/txn`."""
_KEYS_PER_READ: Final = 32
"""With values of 512 KiB, a response then has 16 MiB of them."""
_ENTRY_BYTES: Final = 256
"""Memory of an entry apart from its key and data, so that the limit also holds for many small keys."""


class Transaction:
    """No key is read twice: with a newer index, check-and-set would accept a write that depends on the older value."""

    def __init__(self, client: Client, check_interruption: Callable[[], None]) -> None:
        self._client = client
        self._check_interruption = check_interruption
        self._known = Bounds()
        """Keys that have been read, including those that did not exist."""
        self._stored: dict[str, Entry] = {}
        self._changes: dict[str, Entry | None] = {}
        self._bytes = 0

    @property
    def has_read(self) -> bool:
        return any(self._known)

    @property
    def written_keys(self) -> frozenset[str]:
        """Keys for which the commit needs the permission to write."""
        return frozenset(key for key, new in self._changes.items() if not is_only_checked(self._stored.get(key), new))

    def read(self, bounds: Bounds) -> list[Entry]:
        """Return the entries within the bounds, ordered by key. Raises `SqlError`."""
        for prefix in sorted(bounds.prefixes):
            self._check_interruption()
            if not prefix.startswith(tuple(self._known.prefixes)):
                self._add(read_prefix(self._client, prefix), Bounds(prefixes=frozenset({prefix})))
        missing = sorted(self._select(bounds.keys, lambda key: not self._known.includes(key)))
        self._count(map(Entry, missing))
        if missing:
            self._add(self._read_keys(missing), Bounds(keys=frozenset(missing)))
        keys = self._select(self._stored.keys() | self._changes.keys(), bounds.includes) if bounds.prefixes else bounds.keys
        return [entry for key in sorted(keys) if (entry := self.get(key)) is not None]

    def get(self, key: str) -> Entry | None:
        """Return the entry of a key that has been read."""
        return self._changes[key] if key in self._changes else self._stored.get(key)

    def preview(self, entry: Entry) -> Entry:
        """Return an entry as a write will store it. As after a PUT, the lock index of a key without a lock becomes 0."""
        old = self._stored.get(entry.key, Entry(entry.key))
        lock_index = old.lock_index if old.session or is_only_checked(old, entry) else 0
        return Entry(entry.key, entry.data, entry.flags, old.session, lock_index, old.create_index)

    def write(self, changes: Mapping[str, Entry | None]) -> None:
        """Change keys that have been read. None deletes a key. Raises `SqlError` above a limit."""
        self._count(filter(None, changes.values()))
        self._changes |= {key: entry and self.preview(entry) for key, entry in changes.items()}
        check_change_count(len(self._changes))

    def save(self) -> Callable[[], None]:
        """Return a function that undoes the later writes."""
        changes = dict(self._changes)

        def restore() -> None:
            self._changes = dict(changes)

        return restore

    def commit(self) -> None:
        """Store the changes. Raises `Conflict` and other `SqlError`s."""
        if self._changes:
            write_changes(self._client, self._changes, self._stored)

    def _select(self, keys: Iterable[str], is_wanted: Callable[[str], bool]) -> Iterator[str]:
        for key in keys:
            self._check_interruption()
            if is_wanted(key):
                yield key

    def _read_keys(self, keys: Sequence[str]) -> Iterator[Entry]:
        for start in range(0, len(keys), _KEYS_PER_READ):
            self._check_interruption()
            yield from read_keys(self._client, keys[start : start + _KEYS_PER_READ])

    def _add(self, entries: Iterable[Entry], bounds: Bounds) -> None:
        for entry in entries:
            self._check_interruption()
            if not self._known.includes(entry.key):
                self._count([entry])
                self._stored[entry.key] = entry
        self._known = self._known.join(bounds)

    def _count(self, entries: Iterable[Entry]) -> None:
        self._bytes += sum(map(measure, entries))
        if self._bytes > MAX_BYTES:
            raise SqlError(
                State.PROGRAM_LIMIT_EXCEEDED,
                f"the transaction needs more than {MAX_BYTES >> 20} MiB of keys",
                "Add a condition such as key LIKE 'config/%', key = … or key IN (…) to each use of kv.",
            )


def check_change_count(count: int) -> None:
    """Raise `SqlError` if a transaction cannot have so many changes."""
    if count > MAX_CHANGES:
        message = f"a transaction can change at most {MAX_CHANGES} keys"
        raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, message, SPLIT_HINT)


def measure(entry: Entry) -> int:
    """Return the bytes of memory that an entry needs."""
    return _ENTRY_BYTES + len(entry.key) + entry.size
