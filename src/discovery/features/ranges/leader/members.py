"""Raft membership changes for a range, and each replica's report to the controller."""

import asyncio
from contextlib import suppress
from typing import Final

from discovery.features.ranges.logic.membership import MemberChange, Step, choose_member_change
from discovery.features.ranges.process.addresses import find_raft_address, parse_raft_id, raft_id
from discovery.features.ranges.process.group import RangeGroup
from discovery.features.ranges.schema import Range, RangeTable
from discovery.features.ranges.schema.control import MemberReport, ReplicaReport
from discovery.features.ranges.schema.leader import READ_TABLE, HandOverRequest
from discovery.features.ranges.state import State
from discovery.model.rpc.requests import Empty, QueryOptions
from discovery.raft.messages import Configuration, Server
from discovery.replication.condition import Condition
from discovery.state.store import StateStore
from discovery.tasks import runtime
from discovery.telemetry import fields

_MAX_TRAILING_ENTRIES: Final = 250
"""Maximum number of entries by which a healthy replica may lag. This matches autopilot's default."""
_CHECK_SECONDS: Final = 0.1
_RATE_SECONDS: Final = 2.0


class Members:
    """One replica's view of its range's membership."""

    def __init__(self, group: RangeGroup) -> None:
        self._group = group
        self._replica = group.replica
        self._committed: Configuration | None = None
        """Configuration from before the change in progress. The controller must not act on a change that could be rolled back."""
        self._counted = runtime.monotonic(), 0.0
        self._write_rate = 0.0
        # Track the size continuously so that reports never wait for the store. Otherwise a replica that is installing a snapshot
        # would delay the reports of its whole server.
        group.reader.follow(self._measure_size)

    def _measure_size(self, store: StateStore) -> None:
        self._key_count = len(store.kv.rows)
        self._size = store.feature(State).size

    def report(self) -> ReplicaReport:
        replica = self._replica
        followers = sorted(replica.configuration.voters() - {replica.server_id}) if replica.is_leader else []
        return ReplicaReport(
            id=self._group.replica_id,
            is_leader=replica.leader_ready and not self._group.is_recovering,
            term=replica.term,
            last_term=replica.term_at(replica.last_index),
            last_index=replica.last_index,
            members=self._list_members(),
            keys=self._key_count,
            size=self._size,
            write_rate=self._measure_write_rate(),
            is_outdated=self._group.is_outdated,
            is_rebuilding=self._group.is_rebuilding,
            unfit_to_lead=tuple(parse_raft_id(each) for each in followers if not replica.handover.would_keep_leadership(each)),
            is_replaying=replica.freshness.condition.is_missing_state or replica.freshness.condition is Condition.CANNOT_APPLY,
            problem=replica.freshness.condition.reason if replica.freshness.condition.is_frozen else "",
        )

    def _measure_write_rate(self) -> float:
        now = runtime.monotonic()
        total = self._group.metrics.raft_apply.total
        then, earlier = self._counted
        if now - then >= _RATE_SECONDS:
            self._counted = (now, total)
            self._write_rate = round((total - earlier) / (now - then), 1)
        return self._write_rate

    def _list_members(self) -> tuple[MemberReport, ...]:
        servers = (self._committed or self._replica.configuration).servers
        return tuple(MemberReport(id=parse_raft_id(each.id), voter=each.voter, healthy=self._follows(each)) for each in servers)

    def _follows(self, server: Server) -> bool:
        replica = self._replica
        last_index, silent_seconds = replica.followers.find_progress(server.id)
        is_current = (
            server.id == replica.server_id or replica.followers.count_trailing_entries(server.id) <= _MAX_TRAILING_ENTRIES
        )
        is_current = is_current and replica.handover.find_problem(server.id) is None
        return replica.is_leader and last_index > 0 and is_current and silent_seconds <= replica.timings.lease_timeout

    async def hand_over(self, request: HandOverRequest) -> Empty:
        await self._replica.transfer_leadership(raft_id(request.replica_id))
        return Empty()

    async def hand_over_if_outdated(self) -> None:
        """Wait until the server is outdated, then transfer leadership to a fresher voter, if any. Raises `DiscoveryError`."""
        await self._group.host.server_check.is_outdated.wait()
        if voters := self._group.list_fresher_voters():
            successor = max(voters, key=lambda voter: self._replica.followers.find_progress(voter)[0])
            self._group.log.info("transferring range leadership, the server is outdated", extra=fields(to=successor))
            await self._replica.transfer_leadership(successor)
        await asyncio.sleep(_CHECK_SECONDS)

    async def follow_table(self) -> None:
        """Make the next membership change, or wait until one may be needed. Raises `DiscoveryError`."""
        host = self._group.host
        range_id = self._group.range_id
        if self._choose_change(host.table):
            table = (await host.call_main(READ_TABLE, QueryOptions(require_consistent=True))).table
            if (row := table.find_range(range_id)) and (change := self._choose_change(table)):
                await self._change(row, change)
                return
        row = host.table.find_range(range_id)
        wanted = {(each.id, True) for each in row.replicas if not each.leaving} if row else set()
        is_settled = wanted == {(each.id, each.voter) for each in self._list_members()}
        with suppress(TimeoutError):
            async with asyncio.timeout(None if is_settled else _CHECK_SECONDS):
                await host.wait_for_table()

    def _choose_change(self, table: RangeTable) -> MemberChange | None:
        row = table.find_range(self._group.range_id)
        # Without the cluster id, any host could connect to a new replica as its leader.
        if row is None or not self._replica.configuration.cluster_id:
            return None
        return choose_member_change(row, self._list_members(), self._group.replica_id)

    async def _change(self, row: Range, change: MemberChange) -> None:
        replica = self._replica
        server_id = raft_id(change.replica_id)
        self._committed = replica.configuration
        try:
            if change.step is Step.HAND_OVER:
                await replica.transfer_leadership(server_id)
            elif change.step is Step.REMOVE:
                await replica.changes.remove_server(server_id)
            else:
                added = next(each for each in row.replicas if each.id == change.replica_id)
                address = find_raft_address(added, self._group.host.servers)
                await replica.changes.add_server(server_id, address, voter=change.step is Step.PROMOTE)
        finally:
            self._committed = None
        self._group.log.info(change.step.value, extra=fields(replica=change.replica_id))
