"""Invariants of ranges. The state changes only when a group applies a command, so they are checked after each command.

1. At most one group serves a key, and no other store has it.
2. Only clients change values. Each group of keys is linearizable, and replicas agree.
3. Each change to a key has a higher index. A move changes no index.
4. A change that is missing from a result has a higher index than the result, and wakes its blocking query.
5. A lock has one holder and keeps its lock-delay. It is released only after its session is invalidated, and within 1 s if there
   are no faults.
6. Every move finishes, and a leader aborts a freeze that lasts too long.
"""

from dataclasses import dataclass, field
from typing import Any, Final

from discovery.base.errors import Moved
from discovery.features.ranges import schema as s
from discovery.features.ranges.logic.moves import MAX_FREEZE_SECONDS
from discovery.features.ranges.logic.routes import Routes
from discovery.features.ranges.schema.spans import MAIN, Ownership
from discovery.model import commands as c
from discovery.model.records import DirEntry, Session

from .environment import Violation
from .group import Group
from .keys import ALL_KEYS, LOCK_KEYS
from .network import Network

_CLIENT_WRITES: Final = (c.KV, c.Txn, s.WithSessions, s.DeletePart)
_RELEASE_SECONDS: Final = 1.0
_ABORT_SECONDS: Final = MAX_FREEZE_SECONDS + 2
"""Allows for several lost proposals of `Abort`, but not for a second wait."""
_ROUNDING_SECONDS: Final = 1e-6


@dataclass
class Key:
    """Everything that has happened to a key, in whichever group."""

    name: str
    owner: int | None = MAIN
    versions: list[tuple[int, DirEntry | None]] = field(default_factory=lambda: [(0, None)])
    """Index and result of each change."""
    highest_read: int = 0
    """Highest index that a read of this key, or of a list with it, has returned."""
    changed_at: float = 0.0
    delay: tuple[float, float] = (0.0, 0.0)
    """Start and end of the last lock-delay."""

    @property
    def entry(self) -> DirEntry | None:
        return self.versions[-1][1]

    @property
    def holder(self) -> str:
        return self.entry.session if self.entry else ""

    def list_allowed(self, index: int, first: int) -> list[DirEntry | None]:
        """Return the versions from position `first` on that lack no change up to `index`."""
        while first + 1 < len(self.versions) and self.versions[first + 1][0] <= index:
            first += 1
        return [entry for _, entry in self.versions[first:]]


class Invariants:
    def __init__(self, network: Network) -> None:
        self.keys = {name: Key(name) for name in ALL_KEYS}
        self.sessions: dict[str, Session] = {}
        """All sessions that there have been."""
        self.ended_at: dict[str, float] = {}
        self._phases: dict[int, tuple[int, float]] = {}
        """Index and time at which each group has entered its current phase of a move."""
        self._ownerships: dict[int, Ownership] = {}
        self._network, self._environment = network, network.environment

    # --- After each command ---

    def check_command(self, group: Group, command: Any, proposed_at: float) -> None:
        if group.id == MAIN:
            self._record_sessions(group)
        state = group.state
        if self._phases.get(group.id, (0, 0))[0] != state.status.index:
            self._phases[group.id] = (state.status.index, self._environment.now)
            self._environment.counters[f"phase {state.status.phase}"] += 1
        if self._ownerships.get(group.id) is not state.ownership:
            self._ownerships[group.id] = state.ownership
            self._check_ownership(group, state.ownership)
        rows = {entry.key: entry for entry in group.store.kv.entries("")}
        for key in self.keys.values():
            entry = rows.get(key.name)
            if key.owner != group.id:
                if entry is not None:
                    raise Violation(1, f"group {group.id} has {entry}, but does not serve this key")
            elif entry != key.versions[-1][1]:
                self._check_change(key, entry, group.store.index, command)
                self._check_lock(key, entry, command, proposed_at)
                key.versions.append((group.store.index, entry))
                key.changed_at = self._environment.now

    def _record_sessions(self, main: Group) -> None:
        living = main.store.sessions.table.rows
        self.sessions.update(living)
        for session_id in self.sessions.keys() - living.keys() - self.ended_at.keys():
            self.ended_at[session_id] = self._environment.now

    def _check_ownership(self, group: Group, ownership: Ownership) -> None:
        for key in self.keys.values():
            is_owned = ownership.owns(key.name)
            if is_owned == (key.owner == group.id):
                continue
            if is_owned and key.owner is not None:
                raise Violation(1, f"groups {key.owner} and {group.id} both own {key.name}")
            if is_owned != _is_served(group, key.name):
                raise Violation(1, f"the reads of group {group.id} disagree with its ownership of {key.name}")
            key.owner = group.id if is_owned else None

    def _check_change(self, key: Key, new: DirEntry | None, index: int, command: Any) -> None:
        old_index, old = key.versions[-1]
        change = f"{key.name} changed from {old} to {new} at index {index}"
        is_release = old is not None and old.session and (new is None or (new.value, new.session) == (old.value, ""))
        if not isinstance(command, _CLIENT_WRITES) and not is_release:
            raise Violation(2, f"{change} without a write of a client")
        if index <= old_index or (new and (new.modify_index, new.create_index) != (index, old.create_index if old else index)):
            raise Violation(3, f"{change}, after a change at index {old_index}")
        if index <= key.highest_read:
            raise Violation(4, f"{change}, after a read has returned index {key.highest_read}")

    def _check_lock(self, key: Key, new: DirEntry | None, command: Any, proposed_at: float) -> None:
        now, old_holder, new_holder = self._environment.now, key.holder, new.session if new else ""
        if old_holder == new_holder:
            return
        if old_holder and new_holder:
            raise Violation(5, f"session {new_holder} took {key.name} from session {old_holder}")
        # As in Consul, a delay does not stop a lock that was proposed before it began.
        if new_holder and key.delay[0] < proposed_at and now < key.delay[1] - _ROUNDING_SECONDS:
            raise Violation(5, f"{key.name} was locked during its lock-delay {key.delay}")
        if old_holder and not isinstance(command, _CLIENT_WRITES):
            session = self.sessions[old_holder]
            if old_holder not in self.ended_at or (new is None) != (session.behavior == "delete"):
                raise Violation(5, f"{key.name} became {new}; the end of {session} was at {self.ended_at.get(old_holder)}")
            key.delay = (now, now + session.lock_delay / 1e9)
            self._environment.counters[f"locks released by {type(command).__name__}"] += 1

    # --- After each read ---

    def list_positions(self, prefix: str) -> dict[str, int]:
        """Return the position of the current version of each key under a prefix."""
        return {name: len(key.versions) - 1 for name, key in self.keys.items() if name.startswith(prefix)}

    def check_entries(self, first: dict[str, int], index: int, entries: list[DirEntry]) -> None:
        """Check a result. `first` has the oldest version of each key that the consistency mode allows."""
        _check_order([entry.key for entry in entries], set(first))
        found = {entry.key: entry for entry in entries}
        for name, position in first.items():
            key = self.keys[name]
            if found.get(name) not in key.list_allowed(index, position):
                number = 4 if found.get(name) in key.list_allowed(0, position) else 2
                raise Violation(number, f"a read with index {index} has {found.get(name)} for {name}: {key.versions[position:]}")
            key.highest_read = max(key.highest_read, index)

    def check_names(self, first: dict[str, int], index: int, names: list[str], prefix: str, separator: str) -> None:
        """Check a list of keys like `check_entries`."""
        may_exist: set[str] = set()
        for name, position in first.items():
            key, end = self.keys[name], name.find(separator, len(prefix)) + 1 if separator else 0
            cut, allowed = name[:end] or name, key.list_allowed(index, position)
            if all(allowed) and cut not in names:
                raise Violation(4, f"the keys {names} with index {index} lack {name}: {key.versions[position:]}")
            may_exist.update([cut] if any(allowed) else [])
            key.highest_read = max(key.highest_read, index)
        _check_order(names, may_exist)

    # --- As time passes ---

    def check_deadlines(self) -> None:
        now, disturbed_until = self._environment.now, self._environment.disturbed_until
        frozen = [group for group in self._network.groups.values() if group.state.status.phase == s.FROZEN]
        for group in frozen:
            since = max(self._phases[group.id][1], group.leader_since if group.leader_since is not None else now)
            if now - since > _ABORT_SECONDS:
                raise Violation(6, f"group {group.id} has had a leader and frozen keys since {since:.3f}")
        for key in map(self.keys.__getitem__, LOCK_KEYS):
            if key.holder in self.ended_at and key.owner is not None and all(group.id != key.owner for group in frozen):
                since = max(self.ended_at[key.holder], key.changed_at, disturbed_until, self._phases.get(key.owner, (0, 0))[1])
                if now - since > _RELEASE_SECONDS:
                    raise Violation(5, f"the ended session {key.holder} has held {key.name} without a fault since {since:.3f}")

    def list_unfinished(self) -> list[Violation]:
        """Return what must end some time after the last fault and the last write."""
        table = self._network.groups[MAIN].state.table
        unfinished = [Violation(6, f"{move} has not ended") for move in table.moves]
        routes = Routes(table)
        for key in self.keys.values():
            if key.owner != routes.find_owner(key.name):
                unfinished.append(Violation(6, f"{key.name} has the owner {key.owner}, but the table is {table}"))
            if key.holder in self.ended_at:
                unfinished.append(Violation(5, f"the ended session {key.holder} still holds {key.name}"))
        for group in self._network.groups.values():
            if group.state.status.phase in (s.COPYING, s.FROZEN, s.LOADING, s.LOADED):
                unfinished.append(Violation(6, f"group {group.id} remains in {group.state.status}"))
            if ended := sorted(group.store.sessions.table.rows.keys() & self.ended_at.keys()):
                unfinished.append(Violation(5, f"group {group.id} still has the ended sessions {ended}"))
        return unfinished


def _is_served(group: Group, key: str) -> bool:
    try:
        group.store.kv.get(key)
    except Moved:
        return False
    return True


def _check_order(names: list[str], possible: set[str]) -> None:
    if names != sorted(possible.intersection(names)):
        raise Violation(2, f"a list has {names}; expected some of {sorted(possible)}, in this order")
