"""Keys as one transaction sees them: what it has read, with its own writes on top."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from discovery.cli.client import Client

from ..errors import SqlError, State
from .bounds import Bounds
from .keys import SPLIT_HINT, Entry, read_keys, read_prefix, write_changes

MAX_BYTES: Final = 64 * 1024 * 1024
MAX_CHANGES: Final = 128
"""Operations in one request to `/v1/txn`."""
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

    def read(self, bounds: Bounds) -> list[Entry]:
        """Return the entries within the bounds, ordered by key. Raises `SqlError`."""
        for prefix in sorted(bounds.prefixes):
            if not any(prefix.startswith(known) for known in self._known.prefixes):
                self._add(read_prefix(self._client, prefix), Bounds(prefixes=frozenset({prefix})))
        if missing := sorted(key for key in bounds.keys if not self._known.includes(key)):
            self._add(read_keys(self._client, missing), Bounds(keys=frozenset(missing)))
        keys = filter(bounds.includes, self._stored.keys() | self._changes.keys()) if bounds.prefixes else bounds.keys
        return [entry for key in sorted(keys) if (entry := self.get(key)) is not None]

    def get(self, key: str) -> Entry | None:
        """Return the entry of a key that has been read."""
        return self._changes[key] if key in self._changes else self._stored.get(key)

    def preview(self, entry: Entry) -> Entry:
        """Return an entry as a write will store it. As after a PUT, the key stays locked, and its lock index becomes 0."""
        old = self._stored.get(entry.key, Entry(entry.key))
        return Entry(entry.key, entry.data, entry.flags, old.session, create_index=old.create_index)

    def write(self, changes: Mapping[str, Entry | None]) -> None:
        """Change keys that have been read. None deletes a key. Raises `SqlError` above a limit."""
        for key, entry in changes.items():
            if entry is not None:
                self._count(entry)
            self._changes[key] = entry and self.preview(entry)
        if len(self._changes) + sum(new is None and name in self._stored for name, new in self._changes.items()) > MAX_CHANGES:
            message = f"a transaction can change at most {MAX_CHANGES} keys, and a deleted key counts twice"
            raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, message, SPLIT_HINT)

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

    def _add(self, entries: Iterable[Entry], bounds: Bounds) -> None:
        for entry in entries:
            self._check_interruption()
            if not self._known.includes(entry.key):
                self._count(entry)
                self._stored[entry.key] = entry
        self._known = self._known.join(bounds)

    def _count(self, entry: Entry) -> None:
        self._bytes += measure(entry)
        if self._bytes > MAX_BYTES:
            raise SqlError(
                State.PROGRAM_LIMIT_EXCEEDED,
                f"the transaction needs more than {MAX_BYTES >> 20} MiB of keys",
                "Add a condition such as key LIKE 'config/%', key = … or key IN (…) to each use of kv.",
            )


def measure(entry: Entry) -> int:
    """Return the bytes of memory that an entry needs."""
    return _ENTRY_BYTES + len(entry.key) + entry.size
