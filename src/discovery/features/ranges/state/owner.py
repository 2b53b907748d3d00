"""Key ownership: the checks that a group's KV store runs on every read and write."""

import weakref
from typing import Final

from discovery.base.errors import Moved, RequestFailed
from discovery.features.ranges.schema import COPYING, FROZEN, LockDelay, Move, MoveStatus
from discovery.features.ranges.schema.spans import Ownership, Span
from discovery.model.records import DirEntry, Session
from discovery.model.rpc.requests import TREE_VERBS
from discovery.state.containers.tables import Table
from discovery.state.features import CoreTables
from discovery.state.kv import entry_size

from .table import StoredTable

GROUP: Final = ("range-group",)
"""Topic that fires whenever the move phase changes, which includes changes of ownership."""
MAX_CHANGED_KEYS: Final = 5_000_000
"""Number of recorded changes at which an attempt fails. This bounds the source's memory if the target stops loading."""
_GROWING_VERBS: Final = frozenset({"set", "cas", "lock"})


class Owner:
    """Implementation of `KeyOwner`, plus the state shared by both sides of a move. Attribute changes cannot be undone."""

    def __init__(self, core: CoreTables, table: StoredTable) -> None:
        self.ownership = Ownership(is_main=True)
        self.max_size = 0
        self.is_full = False
        self.status = MoveStatus()
        self.move: Move | None = None
        self.changed_keys: list[str] = []
        """At a source: the key of each change in the span since `Begin`."""
        self.delays: list[LockDelay] = []
        """At a target: the lock-delays that start with `Own`."""
        self.sessions: Table[str, Session] = Table(core.changes)
        """At a source: the ended sessions that still hold frozen locks. At a target: the sessions of the loaded locks."""
        self._table = table
        self._outgoing: Span | None = None
        self._changes = core.changes
        self._topics = core.topics
        # The KV store refers to this object, and a cycle would keep a replaced state in memory.
        self._kv = weakref.proxy(core.kv)

    @property
    def size(self) -> int:
        """Sum of `entry_size` over the range's rows. Always 0 in the main group."""
        return 0 if self.ownership.is_main else int(self._kv.size)

    def install(self) -> None:
        """Attach these checks to the KV store, unless this is a main group that owns all keys and is not moving any away."""
        self._outgoing = self.move.span if self.move and self.status.phase in (COPYING, FROZEN) else None
        self._kv.owner = self if self._outgoing or self.ownership != Ownership(is_main=True) else None

    def set_phase(self, move_id: int, attempt: int, phase: str) -> MoveStatus:
        """Enter a phase at the index of the current command."""
        self.status = MoveStatus(move_id=move_id, attempt=attempt, phase=phase, index=self._changes.index)
        self._topics.touch(GROUP)
        self.install()
        return self.status

    def is_in(self, move_id: int, attempt: int, *phases: str) -> bool:
        """Return whether an attempt is the current one, and in one of `phases`."""
        return (self.status.move_id, self.status.attempt) == (move_id, attempt) and self.status.phase in phases

    def take_sessions(self) -> list[Session]:
        """Empty `sessions`, and return its contents sorted by id."""
        taken = [self.sessions.rows[session_id] for session_id in sorted(self.sessions.rows)]
        for session in taken:
            self.sessions.remove(session.id)
        return taken

    def check_not_frozen(self, key: str, *, is_tree: bool) -> None:
        """Raise `Moved` if a key, or any key with this prefix, is frozen."""
        span = self._outgoing
        if span is not None and self.status.phase == FROZEN and (span.under(key) if is_tree else key in span):
            raise Moved(f'{"keys under" if is_tree else "the key"} "{key}" will move to another Raft group, try again')

    # --- KeyOwner -----------------------------------------------------------------------------------------------------

    def check_read(self, key: str, *, is_tree: bool) -> None:
        """Raise `Moved` unless the group owns a key, or all keys with this prefix."""
        if not (self.ownership.owns_tree(key) if is_tree else self.ownership.owns(key)):
            raise Moved(f'another Raft group serves {"keys under" if is_tree else "the key"} "{key}", try again')

    def check_write(self, verb: str, key: str, value: bytes | None) -> None:
        """Raise `Moved` if the key is frozen or not owned, and `RequestFailed` if the write adds data to a full range."""
        is_tree = verb in TREE_VERBS
        self.check_read(key, is_tree=is_tree)
        self.check_not_frozen(key, is_tree=is_tree)
        is_full = self.is_full or 0 < self.max_size <= self.size
        if is_full and verb in _GROWING_VERBS and len(key) + len(value or b"") > entry_size(self._kv.rows.get(key)):
            raise RequestFailed(
                f'no space for new data: the ranged prefix of "{key}" has reached its limit of {self.max_size} bytes; '
                'delete keys, or raise the limit with "range update -max-size"'
            )

    def find_excluded(self, prefix: str, *, can_move: bool) -> list[str]:
        """Return the ranged prefixes that have keys under `prefix` which this group does not own. Raises `Moved`."""
        ranged = self._table.get().prefixes
        if can_move and (self._table.get().find_prefix(prefix) or not self.ownership.is_main):
            self.check_read(prefix, is_tree=True)
        missing = self.ownership.under(prefix)
        return sorted(each.prefix for each in ranged if not missing.owns_tree(each.prefix))

    def find_end(self, key: str) -> str:
        """Return the first span boundary after `key`, or an empty string. Raises `Moved` unless the group owns `key`."""
        self.check_read(key, is_tree=False)
        return min((each for span in self.ownership.spans for each in (span.start, span.end) if each > key), default="")

    def defers_release(self, key: str, session: Session) -> bool:
        if self._outgoing is None or self.status.phase != FROZEN or key not in self._outgoing:
            return False
        self.sessions.put(session.id, session)
        return True

    def on_change(self, key: str, old: DirEntry | None, new: DirEntry | None) -> None:
        if self._outgoing is not None and key in self._outgoing and len(self.changed_keys) < MAX_CHANGED_KEYS:
            self.changed_keys.append(key)
