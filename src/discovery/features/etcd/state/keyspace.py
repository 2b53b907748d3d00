"""The keys with all their versions (multi-version concurrency control)."""

from collections.abc import Iterable, Mapping
from typing import Final

from discovery.state.containers.tables import Steps

from . import errors
from .errors import EtcdError
from .history import History
from .key_index import KeyIndex
from .leases import Lease
from .pairs import Pair, make_deletion

_KEYS_PER_STEP: Final = 128
_FIRST_CLEANUP_STEPS: Final = 128


class Keyspace:
    """Versions by key and by revision. A writer adds the versions of a new revision, and then sets `revision`."""

    def __init__(self, leases: Mapping[int, Lease]) -> None:
        self.revision = 1
        self.compact_revision = -1
        self.index = KeyIndex()
        self.history = History()
        self.leases = leases
        self.cleanup_key: bytes | None = None
        """Key from which on the index may still have compacted versions."""
        self.put_count = self.delete_count = self.range_count = self.txn_count = 0
        """Operations on this object, for the metrics. They are not part of the replicated state."""
        self._is_released = False

    def resolve(self, requested: int, current: int) -> int:
        """Return the revision that a request reads. Raises `EtcdError` if it is compacted or after `current`."""
        if requested > current:
            raise EtcdError(errors.FUTURE_REVISION)
        revision = requested if requested > 0 else current
        self.check_retained(revision)
        return revision

    def check_retained(self, revision: int) -> None:
        """Raise `EtcdError` if versions of `revision` may be missing. A read that has paused calls this at its end."""
        if self._is_released:
            raise EtcdError(errors.STATE_REPLACED)
        if revision < self.compact_revision:
            raise EtcdError(errors.COMPACTED)

    def add(self, pair: Pair) -> None:
        """Add the newest version of a key, and move the key to its lease."""
        replaced = self.index.add(pair)
        self.history.append(pair)
        # Old versions in a snapshot may name leases that have ended.
        if replaced is not None and replaced.lease in self.leases:
            del self.leases[replaced.lease].keys[pair.key]
        if pair.lease in self.leases:
            self.leases[pair.lease].keys[pair.key] = None

    def delete(self, keys: Iterable[bytes], revision: int) -> Steps[None]:
        """Delete keys that exist."""
        for number, key in enumerate(keys, 1):
            self.add(make_deletion(key, revision))
            if number % _KEYS_PER_STEP == 0:
                yield

    def compact(self, revision: int) -> Steps[None]:
        """Remove the history before `revision`. Raises `EtcdError`."""
        if revision <= self.compact_revision:
            raise EtcdError(errors.COMPACTED)
        if revision > self.revision:
            raise EtcdError(errors.FUTURE_REVISION)
        yield from self.finish_cleanup()
        self.compact_revision = revision
        self.cleanup_key = b""
        yield from self.history.remove_compacted(revision)
        for _ in range(_FIRST_CLEANUP_STEPS):
            if not self.continue_cleanup():
                break
            yield

    def continue_cleanup(self) -> bool:
        """Free some compacted versions in the key index. Return whether more may be left.

        This is the slow part of a compaction, and no result depends on it. So later commands share it and need not wait for it.
        """
        if self.cleanup_key is not None:
            self.cleanup_key = self.index.remove_obsolete(self.cleanup_key, self.compact_revision)
        return self.cleanup_key is not None

    def finish_cleanup(self) -> Steps[None]:
        """Free all compacted versions. Commands may be applied between the steps."""
        while self.continue_cleanup():
            yield

    def release(self) -> Steps[None]:
        """Free the versions of a replaced store in steps. Unfinished reads fail; iterators of the history remain valid."""
        self._is_released = True
        yield from self.index.release()
        yield from self.history.release()
