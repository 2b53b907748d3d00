"""Work that only the leader does: proposals, and the renewal, checkpoints and expiry of leases.

`NoLeader` means that the next leader may execute the call instead.
"""

import asyncio
import math
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from discovery.base.errors import NoLeader, OutcomeUnknown, RequestFailed
from discovery.features.etcd.schema import Etcd
from discovery.features.etcd.state import costs, errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.leases import Lease
from discovery.features.etcd.state.store import EtcdStore, needs_space
from discovery.features.etcd.state.validation import iterate_operations
from discovery.replication.replica import Replica
from discovery.state.growth import Watermark
from discovery.tasks import Pauses, run_in_steps, running_time

_EXPIRIES_PER_PROPOSAL: Final = 256
_LEASES_PER_CHECKPOINT: Final = 1000
_MAX_CHEAP_VISITS: Final = 4096
"""Number of keys that a proposal may visit without waiting for other costly ones. They take a few milliseconds."""
TICK_SECONDS: Final = 0.1
_NEW_LEADER_SECONDS: Final = 1.0
"""Addition to the TTL of the leases of an earlier leader, in which their clients find the new one."""


class LeaseTimers:
    """Timers for `leases`, grouped by the tick in which they expire. No call takes longer when there are more leases.

    Times are seconds on `clock`.
    """

    def __init__(self, leases: Mapping[int, Lease], clock: Callable[[], float]) -> None:
        self.leases = leases
        self._clock = clock
        self._deadlines: dict[int, float] = {}
        self._by_tick: dict[int, set[int]] = {}
        self._next_tick = _tick_of(clock())

    def start_all(self) -> Generator[None]:
        """Give all leases their full TTL, or the time of their last checkpoint, in steps."""
        for lease_id in list(self.leases):
            if lease_id not in self._deadlines and (lease := self.leases.get(lease_id)):
                self._start(lease_id, max(0, lease.stored_ttl) + _NEW_LEADER_SECONDS)
            yield

    def restart(self, lease_id: int, *, is_renewal: bool = True) -> None:
        """Give a lease its full TTL after a renewal and otherwise its stored time, or remove its timer if it no longer exists."""
        if lease_id in self._deadlines:
            tick = _tick_of(self._deadlines.pop(lease_id))
            self._by_tick[tick].remove(lease_id)
            if not self._by_tick[tick]:
                del self._by_tick[tick]
        if lease := self.leases.get(lease_id):
            self._start(lease_id, max(0, lease.ttl if is_renewal else lease.stored_ttl))

    def _start(self, lease_id: int, seconds: float) -> None:
        deadline = self._deadlines[lease_id] = self._clock() + seconds
        self._by_tick.setdefault(_tick_of(deadline), set()).add(lease_id)

    def remaining(self, lease_id: int) -> int:
        """Return the whole seconds that a lease has left, or -1 if it does not exist."""
        lease = self.leases.get(lease_id)
        if lease is None:
            return -1
        return int(max(0, min(lease.stored_ttl, self._deadlines.get(lease_id, math.inf) - self._clock())))

    def find_checkpoints(self, lease_ids: Iterable[int], min_seconds: float) -> list[tuple[Lease, int]]:
        """Return those leases whose stored time is at least `min_seconds` too long, each with the seconds that it has left."""
        now = self._clock()
        found = []
        for lease_id in lease_ids:
            if (deadline := self._deadlines.get(lease_id, now)) > now:
                lease = self.leases[lease_id]
                seconds = math.ceil(deadline - now)
                if lease.stored_ttl - seconds >= min_seconds:
                    found.append((lease, seconds))
        return found

    def take_expired(self, limit: int) -> list[Lease]:
        """Remove up to `limit` timers that have expired, and return their leases."""
        expired: list[Lease] = []
        current_tick = _tick_of(self._clock())
        while self._next_tick < current_tick and len(expired) < limit:
            if lease_ids := self._by_tick.get(self._next_tick):
                lease_id = lease_ids.pop()
                del self._deadlines[lease_id]
                expired.append(self.leases[lease_id])
            else:
                self._by_tick.pop(self._next_tick, None)
                self._next_tick += 1
        return expired


def _tick_of(moment: float) -> int:
    return int(moment / TICK_SECONDS)


def _is_expiry(operation: o.Operation) -> bool:
    return type(operation) is o.LeaseRevoke and operation.granted_at != 0


class EtcdLeader:
    def __init__(self, replica: Replica, get_store: Callable[[], EtcdStore], list_locked_out: Callable[[], list[str]]) -> None:
        """`list_locked_out` returns the agents and datacenters that the servers would reject if authentication were on."""
        self._list_locked_out = list_locked_out
        self._replica = replica
        self._get_store = get_store
        self._timers: LeaseTimers | None = None
        self._timers_term = -1
        self._lease_changes: dict[asyncio.Future[Any], set[int]] = {}
        """Ids of the leases that each unfinished proposal revokes, or for which it stores a checkpoint."""
        self._costly_proposal = asyncio.Lock()
        """Lock by which the log has one proposal at a time that visits many keys, so that other writes wait only for that one."""
        self._pending_puts = self._pending_bytes = 0

    # --- Writes ---

    async def write(self, requests: Sequence[bytes], tracker_id: int = 0) -> list[o.Result]:
        """Propose encoded requests at once, and return their results. Raises the errors of `Replica.propose`."""
        if not self._replica.leader_ready:
            raise NoLeader
        try:
            decoded = list(map(o.decode_request, requests))
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return [errors.MALFORMED_OPERATION] * len(requests)
        estimates = self._estimate(decoded)
        # An expiry must not wait, because a keep-alive would succeed meanwhile.
        if sum(cost.visits for cost in estimates) <= _MAX_CHEAP_VISITS or any(_is_expiry(each.operation) for each in decoded):
            return await self._admit(requests, decoded, estimates, tracker_id)
        async with self._costly_proposal:
            if not self._replica.leader_ready:
                raise NoLeader
            return await self._admit(requests, decoded, self._estimate(decoded), tracker_id)

    def _estimate(self, requests: Sequence[o.Request]) -> list[costs.Cost]:
        store = self._get_store()
        return [costs.estimate(store, each.operation, each.caller) for each in requests]

    async def _admit(
        self, requests: Sequence[bytes], decoded: Sequence[o.Request], estimates: Sequence[costs.Cost], tracker_id: int
    ) -> list[o.Result]:
        """Propose the requests that are not too costly and fit on the disk and in memory. Return the results of all."""
        store = self._get_store()
        is_space_low = self._replica.space.is_low
        memory_percent = self._replica.admission.percent
        puts = 0
        put_bytes = 0
        refusals: list[o.Failure | None] = []
        for each, cost in zip(decoded, estimates, strict=True):
            if is_space_low and needs_space(each.operation):
                if self._replica.handover.find_successor():
                    raise NoLeader
                refusals.append(errors.NO_SPACE)
            elif memory_percent >= Watermark.DATA and memory_percent >= _find_watermark(each.operation):
                if self._replica.handover.find_successor_with_memory():
                    raise NoLeader
                refusals.append(errors.LOW_MEMORY)
            elif type(each.operation) is o.AuthEnable and not store.auth.is_enabled and (names := self._list_locked_out()):
                refusals.append(errors.describe_lockout(names))
            else:
                limit = costs.MAX_REPEATED_IN_WRITE
                pending = (self._pending_puts + puts, self._pending_bytes + put_bytes)
                refusals.append(costs.find_refusal(store, each.operation, each.caller, cost, limit, *pending))
                if refusals[-1] is None:
                    puts = puts + cost.puts
                    put_bytes = put_bytes + cost.put_bytes
        allowed = [each for each, refusal in zip(requests, refusals, strict=True) if refusal is None]
        revoked = {each.operation.id for each in decoded if type(each.operation) is o.LeaseRevoke}
        self._pending_puts += puts
        self._pending_bytes += put_bytes
        try:
            results = iter(await self._propose(allowed, revoked, tracker_id) if allowed else ())
        finally:
            self._pending_puts -= puts
            self._pending_bytes -= put_bytes
        return [next(results) if refusal is None else refusal for refusal in refusals]

    def _propose(self, requests: Sequence[bytes], lease_ids: set[int], tracker_id: int) -> asyncio.Future[list[Any]]:
        proposal = self._replica.propose_keys([Etcd(each, tracker_id) for each in requests])
        if not lease_ids:
            return proposal
        self._lease_changes[proposal] = lease_ids
        proposal.add_done_callback(self._lease_changes.pop)
        # The change continues if its caller gives up.
        return asyncio.shield(proposal)

    # --- Leases ---

    async def expire_leases(self) -> None:
        """Revoke the leases that expire, until this is cancelled."""
        while True:
            store = self._get_store()
            timers = self._timers = LeaseTimers(store.leases, running_time.get_clock().now)
            self._timers_term = self._replica.term
            store.on_lease_change = partial(timers.restart, is_renewal=False)
            try:
                await run_in_steps(timers.start_all())
                while store is self._get_store():
                    await self._revoke_expired(timers)
            finally:
                if self._timers is timers:
                    self._timers = store.on_lease_change = None

    async def _revoke_expired(self, timers: LeaseTimers) -> None:
        if expired := timers.take_expired(_EXPIRIES_PER_PROPOSAL):
            revocations = [o.LeaseRevoke(lease.id, lease.granted_at) for lease in expired]
            await self.write([o.encode(o.Request(each, caller=o.SERVER)) for each in revocations])
        else:
            await asyncio.sleep(TICK_SECONDS)

    async def checkpoint_leases(self, interval_seconds: float) -> None:
        """Keep the stored time of each lease within about `interval_seconds` of its timer, until this is cancelled."""
        # Half of the interval is the time between passes. The other half saves the writes for leases that are renewed often.
        seconds = interval_seconds / 2
        pauses = Pauses()
        while True:
            await asyncio.sleep(seconds)
            lease_ids = list(self._get_store().leases)
            for start in range(0, len(lease_ids), _LEASES_PER_CHECKPOINT):
                await pauses.pause_if_due()
                # No keep-alive may come between the reading of the timers and the proposal.
                if self._timers and (
                    due := self._timers.find_checkpoints(lease_ids[start : start + _LEASES_PER_CHECKPOINT], seconds)
                ):
                    await self._propose_checkpoints(due)

    async def _propose_checkpoints(self, checkpoints: Sequence[tuple[Lease, int]]) -> None:
        self._require_timers()
        operation = o.LeaseCheckpoint([(lease.id, lease.granted_at, seconds) for lease, seconds in checkpoints])
        request = o.encode(o.Request(operation, caller=o.SERVER))
        [result] = await self._propose([request], {lease.id for lease, _ in checkpoints}, 0)
        if isinstance(result, o.Failure):
            raise RequestFailed(f"failed to store the remaining time of leases: {result.text}")

    async def query_leases(self, lease_ids: Sequence[int], *, renew: bool) -> list[int]:
        """Return the results of `Backend.keep_alive` if `renew` is set, and otherwise those of `Backend.time_to_live`."""
        if renew:
            # The leases must not expire while this call waits for a quorum.
            self._renew(lease_ids)
        await self._replica.barriers.confirm_leadership()
        while True:
            # The store may reject a revocation, so only its result tells whether the lease still exists.
            while proposals := [each for each, changed in self._lease_changes.items() if not changed.isdisjoint(lease_ids)]:
                await asyncio.wait(proposals)
            timers = self._require_timers()
            if not renew:
                return list(map(timers.remaining, lease_ids))
            ttls = self._renew(lease_ids)
            # The next leader would go by the checkpoint, so the client gets no response until a quorum has removed it.
            outdated = [(lease, 0) for lease in map(timers.leases.get, lease_ids) if lease and lease.remaining]
            if not outdated:
                return ttls
            try:
                await self._propose_checkpoints(outdated[:_LEASES_PER_CHECKPOINT])
            except OutcomeUnknown:
                raise NoLeader from None

    def _renew(self, lease_ids: Sequence[int]) -> list[int]:
        timers = self._require_timers()
        for lease_id in lease_ids:
            timers.restart(lease_id)
        return [lease.ttl if lease else 0 for lease in map(timers.leases.get, lease_ids)]

    def _require_timers(self) -> LeaseTimers:
        replica = self._replica
        timers = self._timers
        # When the disk is full, proposals have failed that may still take effect.
        is_leading = replica.leader_ready and replica.term == self._timers_term and not replica.space.is_full
        if not is_leading or timers is None or timers.leases is not self._get_store().leases:
            raise NoLeader
        return timers


def _find_watermark(operation: o.Operation) -> Watermark:
    """Return the memory watermark of an operation. Leases and their keys are etcd's sessions and locks."""
    if any(isinstance(each, o.Put) and not (each.lease or each.ignore_lease) for each in iterate_operations(operation)):
        return Watermark.DATA
    is_grant = isinstance(operation, o.UserAdd | o.UserGrantRole | o.RoleAdd | o.RoleGrantPermission)
    return Watermark.LAST if is_grant or needs_space(operation) else Watermark.NEVER
