"""Model of a directory: a few keys under one prefix, and a node with a service and its check. Together they are linearizable.

Each request is a list of the verbs of a transaction, and a plain request has one. All that a request writes has its number as
the value, which is called a version here. So any response with an entry tells the index of the request that has written it, and
a comparison of indexes is a comparison of versions. The model also follows the indexes of lists: each change must have a higher
index than any earlier response, or a blocking query would miss it.
"""

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from tests.framework.workloads.linearizability import is_linearizable

CATALOG: Final = ("Node", "Service", "Check")
"""Names of the rows that are not keys. Each needs the one before it."""
READS: Final = ("get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists", "find", "lookup")
"""`find` is the plain read of one row, and `lookup` that of the healthy instances."""
_NEVER: Final = 1 << 60

Shown = dict[str, Any]
"""Fields of a row in a response. `Value` is the version, or 0 if the response hides it."""


class Verb(NamedTuple):
    """`expected` is the version whose index is the condition, 0 for a missing row."""

    name: str
    key: str
    expected: int = 0
    session: str = ""


class Row(NamedTuple):
    version: int = 0
    created: int = 0
    flags: int = 0
    session: str = ""
    lock_index: int = 0


class State(NamedTuple):
    rows: tuple[tuple[str, Row], ...] = ()
    changes: tuple[tuple[str, int], ...] = ()
    """Lowest possible index of the last write or deletion of each key."""
    highest: int = 0
    """Highest index so far."""
    listed: int = 0
    """Index of the list of all keys, or 0 if it is not known."""


@dataclass(eq=False)
class Request:
    """A request and its response. `shown` and `index` are missing if the response has no rows or no index of keys."""

    verbs: Sequence[Verb]
    number: int
    called: int
    flags: int = 0
    separator: str = ""
    is_stale: bool = False
    """Whether it may return any earlier state."""
    is_slow: bool = False
    returned: float = math.inf
    failed: Sequence[int] = ()
    """Positions of the verbs that were rejected."""
    shown: list[Shown] | None = None
    index: int = 0
    text: str = ""

    @property
    def is_read(self) -> bool:
        return all(verb.name in READS for verb in self.verbs)


def _execute(verb: Verb, request: Request, rows: dict[str, Row]) -> list[tuple[str, Row]] | None:
    """Change `rows`, and return the results of a verb, or None if it is rejected."""
    key, old = verb.key, rows.get(verb.key, Row())
    new = old._replace(version=request.number, created=old.created or request.number, flags=request.flags)
    match verb.name:
        case "get-tree":
            return sorted(item for item in rows.items() if item[0].startswith(key) and item[0] not in CATALOG)
        case "lookup":
            return [(name, rows[name]) for name in CATALOG if name in rows and "Service" in rows]
        case "find":
            return [(key, old)] if key in rows else []
        case "get-or-empty":
            return [(key, old)]
        case "get" | "check-index" | "check-session":
            holds = {"get": True, "check-index": old.version == verb.expected, "check-session": old.session == verb.session}
            return [(key, old)] if key in rows and holds[verb.name] else None
        case "check-not-exists":
            return None if key in rows else []
        case "delete-cas" if old.version != verb.expected if key in rows else key in CATALOG:
            return None
        case "delete" | "delete-cas":
            for name in CATALOG[CATALOG.index(key) :] if key in CATALOG else [key]:
                rows.pop(name, None)
            return []
        case "delete-tree":
            for name in [name for name in rows if name.startswith(key) and name not in CATALOG]:
                del rows[name]
            return []
        case "lock" if old.session in ("", verb.session):
            new = new._replace(session=verb.session, lock_index=old.lock_index + (not old.session))
        case "unlock" if old.session == verb.session:
            new = new._replace(session="")
        case "set" | "cas" if verb.name == "set" or old.version == verb.expected:
            if key in CATALOG[1:] and CATALOG[CATALOG.index(key) - 1] not in rows:
                return None
            new = new._replace(lock_index=0)
        case _:
            return None
    rows[key] = new
    return [(key, new)]


def _cut_keys(results: Iterable[tuple[str, Row]], prefix: str, separator: str) -> list[tuple[str, Row]]:
    names = {prefix + "".join(key.removeprefix(prefix).partition(separator)[:2]) for key, _ in results}
    return [(name, Row()) for name in sorted(names)]


@dataclass(eq=False)
class _Step:
    """A request as the search for an order sees it. It adds the states that it meets to `reached`."""

    request: Request
    called: int
    returned: float
    indexes: Mapping[int, int]
    has_exact_indexes: bool
    reached: dict[State, None]

    @property
    def known(self) -> bool:
        return self.returned < math.inf

    def apply(self, state: State) -> tuple[bool, Hashable]:
        request, rows = self.request, dict(state.rows)
        self.reached[state] = None
        failed, results, touched = [], [], set()
        for position, verb in enumerate(request.verbs):
            before, found = dict(rows), _execute(verb, request, rows)
            failed += [position] * (found is None)
            found = _cut_keys(found or (), verb.key, request.separator) if request.separator else found or []
            results += [self._describe(verb, key, row) for key, row in found]
            touched |= {key for key, _ in before.items() ^ rows.items()}
        if self.known and not (self._has_refused(failed) and (failed or self._has_shown(results))):
            return False, state
        if touched and not failed:
            return self._change(state, rows, touched.difference(CATALOG))
        return self._read_index(state) if request.index else (True, state)

    def _has_refused(self, failed: list[int]) -> bool:
        """Return whether the response names the verbs at the positions `failed` as rejected.

        The leader may reject locks before it proposes a transaction, unless an earlier verb may free them. The response then
        names no other verbs.
        """
        verbs, refused = self.request.verbs, list(self.request.failed)
        is_early = {verbs[position].name for position in refused} == {"lock"} and not any(
            verb.key in CATALOG or verb.name.startswith(("unlock", "delete")) for verb in verbs[: max(refused)]
        )
        return set(refused) <= set(failed) if is_early else refused == failed

    def _describe(self, verb: Verb, key: str, row: Row) -> Shown:
        """Return the fields of a result. None matches any value."""
        has_value = key in CATALOG or verb.name in ("get", "get-or-empty", "get-tree", "find")
        return {
            "Key": key,
            "Value": row.version * has_value,
            "Flags": row.flags,
            "Session": row.session,
            "LockIndex": row.lock_index,
            "CreateIndex": self.indexes.get(row.created),
            "ModifyIndex": self.indexes.get(row.version),
        }

    def _has_shown(self, results: list[Shown]) -> bool:
        if (shown := self.request.shown) is None:
            return True
        return len(shown) == len(results) and all(
            expected[name] in (None, value) for row, expected in zip(shown, results, strict=True) for name, value in row.items()
        )

    def _change(self, state: State, rows: dict[str, Row], keys: set[str]) -> tuple[bool, State]:
        known = self.indexes.get(self.request.number, 0)
        index = known or state.highest + 1
        changes = tuple(sorted((dict(state.changes) | dict.fromkeys(keys, index)).items()))
        after = State(tuple(sorted(rows.items())), changes, index, known if keys else state.listed)
        return index > state.highest, after

    def _read_index(self, state: State) -> tuple[bool, State]:
        (name, key, *_), index = self.request.verbs[0], self.request.index
        is_list = name == "get-tree"
        fits = all(index >= lowest for each, lowest in state.changes if each == key or (is_list and each.startswith(key)))
        if is_list and not key:
            # A move between Raft groups raises the index without a change, and an empty list has the index of all keys.
            is_exact = state.listed and self.has_exact_indexes and any(each not in CATALOG for each, _ in state.rows)
            fits &= index == state.listed if is_exact else index >= state.listed
            state = state._replace(listed=index)
        return fits, state._replace(highest=max(state.highest, index))


@dataclass(eq=False)
class Directory:
    path: str
    has_catalog: bool
    has_exact_indexes: bool
    requests: list[Request] = field(default_factory=list)
    seen: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Version and index that a client has last seen of each row."""
    end: int = _NEVER
    """Tick from which on the model does not apply, because of a restore."""

    def check(self) -> None:
        """Raise `AssertionError` with the requests up to the first response that cannot be explained."""
        if self._is_right(self.end):
            return
        ends = sorted(int(each.returned) for each in self.requests if each.returned < self.end)
        end = next(each for each in ends if not self._is_right(each + 1))
        lines = [
            f"{each.called}-{each.returned} version {each.number}: {each.text}"
            for each in self.requests
            if each.returned == end or (each.called < end and not each.is_read)
        ]
        raise AssertionError("\n".join([f"no order explains the response at tick {end} in {self.path}", *reversed(lines)]))

    def _is_right(self, end: int) -> bool:
        """Return whether the responses before the tick `end` are possible.

        Stale and slow reads overlap with so many others that the search would be too long, so each is checked alone.
        """
        requests = [each for each in self.requests if each.returned < end]
        requests += [
            replace(each, returned=math.inf, shown=None)
            for each in self.requests
            if each.called < end <= each.returned and not each.is_read
        ]
        indexes = {0: 0}
        for request in requests:
            for row in request.shown or ():
                if "ModifyIndex" in row:
                    indexes.setdefault(row["Value"] or row.get("Flags", 0), row["ModifyIndex"])
        reached: dict[State, None] = {}
        steps = [_Step(each, each.called, each.returned, indexes, self.has_exact_indexes, reached) for each in requests]
        single = [each for each in steps if each.request.is_read and (each.request.is_stale or each.request.is_slow)]
        others = [each for each in steps if each not in single]
        if not is_linearizable(others, State()):
            return False
        for step in single:
            if step.request.is_stale:
                if any(step.apply(state)[0] for state in reversed(list(reached))):
                    continue
                step.called, step.returned = 0, _NEVER
            if not is_linearizable([*others, step], State()):
                return False
        return True
