"""Model of etcd's API, with which all answers are compared after the faults.

One watcher of all keys records the events of each revision, which gives the state at each revision. The record is not trusted:
each revision must be the exact effect of an acknowledged write, of a write without a response, or of the end of a lease. Each
answer names its revision, so it can be compared with that state, and needs no search for an order.

A restore or a recovery continues at a much higher revision, called a base here. The watcher may miss the last revisions before
it, and answers from those are not checked.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from discovery.features.etcd.api import messages as m
from tests.features.etcd.state.model import select

State = dict[bytes, Any]
DELETE: Final = 1
"""Type of an event, and the filter that hides such events."""
SORTED_FIELDS: Final = ("key", "version", "create_revision", "mod_revision", "value")
COMPARED_FIELDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
_KEY_METHODS: Final = ("Range", "Put", "DeleteRange", "Txn")
_DESCEND: Final = 2
_RECOVERY_STEP: Final = 10**9 + 1
"""What a recovery adds to the revision."""


@dataclass(eq=False)
class Call:
    """`called` and `returned` are ticks. A call with neither `response` nor `refusal` may take effect at any later time."""

    server: str
    method: str
    request: Any
    lease: int
    """Lease that the request names, or 0."""
    floor: int
    """Revision below which the answer would be outdated."""
    called: int
    called_at: float
    returned: float = math.inf
    returned_at: float = math.inf
    response: Any = None
    refusal: str = ""

    @property
    def revision(self) -> int:
        return int(self.response.header.revision)

    @property
    def is_serializable(self) -> bool:
        return self.method == "Range" and self.request.serializable

    def __repr__(self) -> str:
        text = f"{self.method} {{{self.request}}} on {self.server} from {self.called_at:.3f} to {self.returned_at:.3f}"
        return " ".join(f"{text}: {self.refusal or self.response}".split())


class Delivery(NamedTuple):
    """Response to a watcher, which claims to have all its events from the revision `first` to `last`."""

    server: str
    request: Any
    first: int
    last: int
    response: Any


@dataclass
class Restore:
    """The numbers are ticks. The backup was saved between the first two."""

    saved_from: int
    saved_until: int
    called: int
    returned: float
    is_certain: bool


class Execution:
    """Effect of requests on `before`, as the revision `revision`. Responses have no headers."""

    def __init__(self, before: State, revision: int) -> None:
        self._before, self._revision = before, revision
        self.state = dict(before)
        self.events: list[Any] = []

    def run(self, request: Any) -> Any:
        match request:
            case m.RangeRequest():
                return self._read(request)
            case m.PutRequest():
                return self._put(request)
            case m.DeleteRangeRequest():
                pairs = self.delete(select(self.state, request))
                return m.DeleteRangeResponse(deleted=len(pairs), prev_kvs=pairs if request.prev_kv else [])
        response: Any = m.TxnResponse(succeeded=all(map(self._holds, request.compare)))
        for operation in request.success if response.succeeded else request.failure:
            field = operation.WhichOneof("request")
            response.responses.add(**{field.replace("request", "response"): self.run(getattr(operation, field))})
        return response

    def delete(self, pairs: list[Any]) -> list[Any]:
        for pair in pairs:
            del self.state[pair.key]
            self.events.append(m.Event(type=DELETE, kv=m.KeyValue(key=pair.key, mod_revision=self._revision), prev_kv=pair))
        return pairs

    def _put(self, put: Any) -> Any:
        old = self.state.get(put.key)
        if old is None and (put.ignore_value or put.ignore_lease):
            return None
        kept = old or m.KeyValue(create_revision=self._revision)
        new = m.KeyValue(key=put.key, create_revision=kept.create_revision, mod_revision=self._revision, version=kept.version + 1)
        new.value, new.lease = (kept if put.ignore_value else put).value, (kept if put.ignore_lease else put).lease
        self.state[put.key] = new
        previous: dict[str, Any] = {} if old is None else {"prev_kv": old}
        self.events.append(m.Event(kv=new, **previous))
        return m.PutResponse(**previous) if put.prev_kv else m.PutResponse()

    def _read(self, read: Any) -> Any:
        found = select(self.state, read)
        pairs = [
            pair
            for pair in ([] if read.count_only else found)
            if read.min_mod_revision <= pair.mod_revision <= (read.max_mod_revision or math.inf)
            and read.min_create_revision <= pair.create_revision <= (read.max_create_revision or math.inf)
        ]
        pairs.sort(key=lambda pair: getattr(pair, SORTED_FIELDS[read.sort_target]), reverse=read.sort_order == _DESCEND)
        response = m.RangeResponse(kvs=pairs[: read.limit or None], count=len(found), more=0 < read.limit < len(pairs))
        for pair in response.kvs if read.keys_only else ():
            pair.value = b""
        return response

    def _holds(self, compare: Any) -> bool:
        field = COMPARED_FIELDS[compare.target]
        values, other = [getattr(pair, field) for pair in select(self._before, compare)], getattr(compare, field)
        if field == "value" and not values:
            return False
        return all((each == other, each > other, each < other, each != other)[compare.result] for each in values or [0])


def _without_headers(response: Any) -> Any:
    copy = type(response)()
    copy.CopyFrom(response)
    copy.ClearField("header")
    for operation in getattr(copy, "responses", ()):
        inner = getattr(operation, operation.WhichOneof("response"))
        inner.CopyFrom(_without_headers(inner))
    return copy


def _list_attached(state: State, lease: int) -> list[Any]:
    return [state[key] for key in sorted(state) if state[key].lease == lease]


class Model:
    """The clients fill the public lists. `count` gets the situations that `check` meets."""

    def __init__(self, count: Callable[[str], None]) -> None:
        self._count = count
        self.calls: list[Call] = []
        self.deliveries: list[Delivery] = []
        self.restores: list[Restore] = []
        self.recoveries: list[int] = []
        """Highest revision that clients had seen before each recovery of a lost majority."""
        self.revision = 1
        """Last revision of the record."""
        self.states: dict[int, State] = {1: {}}
        self._events: dict[int, list[Any]] = {}
        self._bases: list[int] = []
        self._unexplained: dict[int, tuple[int, float]] = {}
        """Tick and time at which each revision was recorded, until it has a cause."""
        self._uncertain: list[Call] = []
        self._checked_calls = 0

    # --- Record ------------------------------------------------------------------------------------------------------

    def add_events(self, events: Iterable[Any], tick: int, now: float) -> None:
        start = self.revision
        for event in events:
            if event.kv.mod_revision != self.revision or self.revision == start:
                assert event.kv.mod_revision == self.revision + 1, f"after revision {self.revision}, a watcher gets {event}"
                self.revision += 1
                self.states[self.revision], self._events[self.revision] = dict(self.states[self.revision - 1]), []
                self._unexplained[self.revision] = tick, now
            # The state gives `prev_kv`, so that it does not depend on the server.
            state = self.states[self.revision]
            self._events[self.revision].append(m.Event(type=event.type, kv=event.kv, prev_kv=state.pop(event.kv.key, None)))
            if event.type != DELETE:
                state[event.kv.key] = event.kv

    def add_base(self, revision: int, pairs: Iterable[Any]) -> None:
        self.revision, self.states[revision], self._events[revision] = revision, {pair.key: pair for pair in pairs}, []
        self._bases.append(revision)

    def find_last_deletion(self) -> int:
        """Return the last revision of the record that has deleted a key, or 1."""
        return next((each for each in reversed(self._events) if any(event.type == DELETE for event in self._events[each])), 1)

    def _list_states(self, floor: int, returned: float) -> list[State] | None:
        """Return the states that a call may have seen, or None if the record lacks some."""
        later = (each for each in self.calls if each.called > returned and each.response and each.method in _KEY_METHODS)
        revisions = range(floor, min((each.revision for each in later if not each.is_serializable), default=self.revision) + 1)
        return [self.states[each] for each in revisions] if all(each in self.states for each in revisions) else None

    # --- Checks ------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check what is new. No call may be waiting, and the record must have reached the revision of each response."""
        calls, self._checked_calls = self.calls[self._checked_calls :], len(self.calls)
        for call in calls:
            if call.refusal:
                self._check_refusal(call)
            elif call.response is None:
                self._uncertain += [call] if call.method in _KEY_METHODS[1:] else []
            elif call.method in _KEY_METHODS:
                self._check_keys(call)
            elif call.method == "Compact":
                self._check_retained(call, call.request.revision - 1)
            else:
                self._check_lease(call)
        while self._unexplained:
            self._explain(min(self._unexplained))
        while self.deliveries:
            self._check_delivery(self.deliveries.pop())
        self._check_restores()

    def _check_keys(self, call: Call) -> None:
        revision, actual = call.revision, _without_headers(call.response)
        assert revision >= call.floor, f"revision {call.floor} was already known before {call}"
        if call.method == "Range" and call.request.revision:
            assert call.request.revision <= revision, f"a future revision was read: {call}"
            revision = call.request.revision
            self._check_retained(call, revision)
            self._count("etcd: read of an old revision")
        if revision not in self.states:
            return
        unchanged = Execution(self.states[revision], revision + 1)
        expected = unchanged.run(call.request)
        if call.method == "Range" or (expected == actual and not unchanged.events):
            assert actual == expected, f"{call} instead of {expected}"
            self._count("etcd: serializable read" if call.is_serializable else "etcd: linearizable read")
            return
        assert revision > call.floor, f"revision {revision} was already known before {call}"
        assert self._unexplained.pop(revision, None), f"revision {revision} has another cause than {call}"
        write = Execution(self.states[revision - 1], revision)
        expected = write.run(call.request)
        assert actual == expected, f"{call} instead of {expected}"
        assert self._events[revision] == write.events, f"{call} has the events {self._events[revision]} instead of {write.events}"
        self._count("etcd: transaction" if call.method == "Txn" else "etcd: write")

    def _explain(self, revision: int) -> None:
        """Find the cause of a revision that no response names."""
        before, (tick, now) = self.states[revision - 1], self._unexplained.pop(revision)
        causes: list[Call | int] = []
        for call in self._uncertain:
            if call.floor < revision and call.called < tick:
                (write := Execution(before, revision)).run(call.request)
                causes += [call] if write.events == self._events[revision] else []
        for lease in {pair.lease for pair in before.values()} - {0}:
            (end := Execution(before, revision)).delete(_list_attached(before, lease))
            causes += [lease] if end.events == self._events[revision] else []
        assert causes, f"no write and no end of a lease has the events {self._events[revision]} after {before}"
        match causes:
            case [Call() as call]:
                self._uncertain.remove(call)
                self._count("etcd: write that took effect without a response")
            case [int(lease)]:
                self._check_end(lease, tick, now, f"revision {revision} deletes its keys")
                self._check_detached(lease, revision)
                self._count("etcd: keys deleted with their lease")

    def _list_compactions(self, before: float = math.inf) -> list[Call]:
        return [each for each in self.calls if each.method == "Compact" and each.called < before and not each.refusal]

    def _check_retained(self, call: Call, revision: int) -> None:
        """Check that no finished compaction has removed a revision that a call has used."""
        done = [each.request.revision for each in self._list_compactions() if each.returned < call.called]
        assert call.is_serializable or revision >= max(done, default=0), f"revision {max(done)} was compacted before {call}"

    def _check_refusal(self, call: Call) -> None:
        reason, revision = call.refusal.rpartition(": ")[2], getattr(call.request, "revision", 0)
        if reason == "required revision has been compacted" and revision:
            limits = [each.request.revision for each in self._list_compactions(call.returned)] + self._bases
            assert revision - (call.method == "Compact") < max(limits, default=0), f"no compaction explains {call}"
            self._count("etcd: read of a compacted revision")
        elif reason == "required revision is a future revision":
            assert revision > call.floor, f"revision {call.floor} was already known before {call}"
        elif reason == "requested lease not found" and call.lease:
            self._check_end(call.lease, call.returned, call.returned_at, call)
        else:
            assert (call.method, reason) == ("Put", "key not found"), f"unexpected rejection of {call}"
            states = self._list_states(call.floor, call.returned)
            assert states is None or any(call.request.key not in state for state in states), f"the key exists: {call}"

    # --- Leases ------------------------------------------------------------------------------------------------------

    def _list_uses(self, lease: int, tick: float) -> list[Call]:
        """Return the calls that name a lease, or none if a restore before `tick` may have removed it or brought it back."""
        uses = [each for each in self.calls if each.lease == lease]
        assert uses, f"the lease {lease} was never granted"
        return [] if any(each.called < tick and uses[0].called < each.returned for each in self.restores) else uses

    def _check_end(self, lease: int, tick: float, ends_at: float, evidence: object) -> None:
        """Check that a lease may end by the time `ends_at`, as a client has learned at `tick`."""
        uses = self._list_uses(lease, tick)
        if any(each.method == "LeaseRevoke" and each.called < tick and not each.refusal for each in uses):
            return
        for each in uses:
            if each.method in ("LeaseGrant", "LeaseKeepAlive") and each.response and each.response.TTL > 0:
                assert ends_at >= each.called_at + each.response.TTL, f"lease ends by {ends_at:.3f} despite {each}: {evidence}"

    def _check_detached(self, lease: int, revision: int) -> None:
        """Check that no key has a lease from the revision of its end until the next restore."""
        while revision in self.states:
            assert not _list_attached(self.states[revision], lease), f"revision {revision} has keys of the ended lease {lease}"
            revision += 1

    def _check_lease(self, call: Call) -> None:
        uses = self._list_uses(call.lease, call.returned)
        if _shows_end(call):
            self._check_end(call.lease, call.returned, call.returned_at, call)
            # The server that forwards a keep-alive may be behind the leader.
            if uses and call.method != "LeaseKeepAlive":
                self._check_detached(call.lease, call.revision)
            return
        ends = [each for each in uses if each.returned < call.called and _shows_end(each)]
        assert not ends, f"a lease exists after its end: {ends[0]}, and then {call}"
        granted = call.response.grantedTTL if call.method == "LeaseTimeToLive" else call.response.TTL
        assert not uses or call.response.TTL <= granted == uses[0].request.TTL, f"wrong TTL after {uses[0]}: {call}"
        if call.method == "LeaseTimeToLive":
            self._check_end(call.lease, call.returned, call.returned_at + call.response.TTL + 1, call)
            if call.revision in self.states:
                keys = [pair.key for pair in _list_attached(self.states[call.revision], call.lease)]
                assert sorted(call.response.keys) == keys, f"{call} instead of {keys}"

    # --- Watches and restores ----------------------------------------------------------------------------------------

    def _check_delivery(self, delivery: Delivery) -> None:
        _, request, first, last, response = delivery
        compacted = [each.request.revision for each in self._list_compactions()]
        if response.canceled:
            is_known = response.compact_revision in compacted + self._bases or response.compact_revision not in self.states
            assert is_known, f"no compaction explains {delivery}"
            assert response.compact_revision > first, f"the next revision is not compacted: {delivery}"
            self._count("etcd: watcher ended by a compaction")
            return
        assert last >= first - 1 + bool(response.events), f"a watcher goes back: {delivery}"
        assert not any(first < base <= last for base in self._bases), f"a watcher has not noticed a restore: {delivery}"
        if not all(revision in self.states for revision in range(first, last + 1)):
            return
        expected = [
            event
            for revision in range(first, last + 1)
            for event in self._events.get(revision, ())
            if event.type not in request.filters and select({event.kv.key: event.kv}, request)
        ]
        assert len(response.events) == len(expected), f"{delivery} instead of {expected}"
        for actual, event in zip(response.events, expected, strict=True):
            allowed = [event] if request.prev_kv else []
            # A compaction keeps the events of its own revision, but not the versions that they have replaced.
            if not request.prev_kv or event.kv.mod_revision in compacted:
                allowed.append(m.Event(type=event.type, kv=event.kv))
            assert actual in allowed, f"{delivery} instead of {expected}"
            self._count("etcd: event")

    def _find_floor(self, tick: int) -> int:
        return max((each.revision for each in self.calls if each.response and each.returned < tick), default=1)

    def _check_restores(self) -> None:
        causes = len(self.restores) + len(self.recoveries)
        assert len(self._bases) <= causes, f"the history is lost without a restore, before {self._bases}"
        assert max(self.recoveries, default=0) < max(self._bases, default=1), "a recovery has not raised the revision"
        for restore in self.restores:
            is_done = not restore.is_certain or self._find_floor(restore.called) < max(self._bases, default=0)
            assert is_done, f"the revision was not raised by {restore}"
        backups = [self._list_states(self._find_floor(each.saved_from), each.saved_until) for each in self.restores]
        for base in self._bases:
            survived = base - _RECOVERY_STEP
            if any(0 <= survived - seen < 1000 for seen in self.recoveries):
                assert self.states[base] == self.states.get(survived, self.states[base]), f"a recovery changes the keys at {base}"
                continue
            is_saved = any(states is None or self.states[base] in states for states in backups)
            assert is_saved, f"no backup has the keys of revision {base}: {self.states[base]}"


def _shows_end(call: Call) -> bool:
    """Return whether the response shows that the lease of the call no longer exists."""
    if call.response is None or call.method in _KEY_METHODS:
        return False
    return bool(call.method == "LeaseRevoke" or (call.method == "LeaseKeepAlive") > call.response.TTL)
