"""Servers and Raft configurations without logs, on which the real placement and membership rules run."""

import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from discovery.features.ranges.logic import declarations
from discovery.features.ranges.logic.deadlines import Deadlines
from discovery.features.ranges.logic.membership import Step, choose_member_change
from discovery.features.ranges.logic.placement import choose_action, choose_new_leader
from discovery.features.ranges.logic.prefixes import list_small_neighbours
from discovery.features.ranges.logic.split_point import find_split_key
from discovery.features.ranges.logic.survey import ServerView, Survey
from discovery.features.ranges.schema import Range, RangedPrefix, RangeReplica, RangeTable
from discovery.features.ranges.schema.control import CreateRequest, MemberReport, ReplicaReport
from discovery.features.ranges.state.table import publish_move
from discovery.model.records import DirEntry

REPAIR_SECONDS = 300.0


@dataclass
class Group:
    """Raft group. `members` tells by replica id whether it votes."""

    members: dict[int, bool] = field(default_factory=dict)
    leader: int = 0


def choose_split_key(sizes: dict[str, int], prefix: RangedPrefix) -> str:
    rows = [DirEntry(key=key, value=bytes(size)) for key, size in sorted(sizes.items())]
    steps = find_split_key([rows], sum(len(key) + size for key, size in sizes.items()), prefix)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return str(end.value)


class Model:
    """Cluster with one server for each letter of `zones`. A space is a server without a zone."""

    def __init__(self, zones: Iterable[str], seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.servers: dict[str, ServerView] = {}
        self.table = RangeTable(index=1)
        self.groups: dict[int, Group] = {}
        self.directories: dict[int, str] = {}
        """Server of each replica that has its data."""
        self.caught_up: set[int] = set()
        self.reports: dict[int, ReplicaReport] = {}
        self.broken: set[str] = set()
        """Servers that are up, but neither create nor report replicas."""
        self.trailing: dict[str, int] = {}
        """Servers whose new replicas do not catch up, with the last index that they report."""
        self.now = 0.0
        self.deadlines = Deadlines()
        self.needless_boundaries: set[str] = set()
        self.sizes: dict[str, int] = {}
        """Size of each key's value."""
        self.events: list[str] = []
        for zone in zones:
            self.add_server(zone.strip())

    def add_server(self, zone: str) -> None:
        name = f"s{len(self.servers) + 1}"
        self.servers[name] = ServerView(name, name, zone, processes=2, is_up=True, is_voter=True)

    def set_up(self, name: str, is_up: bool) -> None:
        self.servers[name] = self.servers[name]._replace(is_up=is_up, is_removed=False, is_voter=True)

    def remove(self, name: str) -> None:
        """Remove a failed server from the main group. `set_up` adds it again, with its replicas."""
        self.servers[name] = self.servers[name]._replace(is_up=False, is_removed=True, is_voter=False)

    def create(self, prefix: str, replicas: int | None = 3, **settings: Any) -> None:
        request = CreateRequest(prefix=prefix, replicas=replicas, **settings)
        self.table = declarations.create_prefix(self.survey, request, voters=len(self.servers))

    @property
    def survey(self) -> Survey:
        deadlines = self.deadlines
        return Survey(
            self.table, self.servers, self.reports, deadlines.overdue, self.needless_boundaries, deadlines.avoided_until
        )

    def list_holders(self, position: int = 0) -> list[str]:
        return sorted(each.server for each in self.table.ranges[position].replicas)

    def list_replicas(self) -> list[RangeReplica]:
        return [each for row in self.table.ranges for each in row.replicas]

    def is_running(self, replica_id: int) -> bool:
        return replica_id in self.directories and self._is_working(self.directories[replica_id])

    def _is_working(self, name: str) -> bool:
        return self.servers[name].is_up and name not in self.broken

    def has_majority(self, group: Group) -> bool:
        voters = [each for each, votes in group.members.items() if votes]
        return 2 * sum(map(self.is_running, voters)) > len(voters)

    # --- Steps, in any order ---

    def settle(self) -> None:
        """Run all steps until nothing changes."""
        for _ in range(300):
            before = repr((self.table, self.groups, self.reports, self.directories))
            for step in (self.run_servers, self.run_leaders, self.report, self.control, self.finish_moves):
                step()
            if before == repr((self.table, self.groups, self.reports, self.directories)):
                return
        raise AssertionError(f"placement does not converge: {self.events[-10:]}")

    def let_repair_time_pass(self, seconds: float = REPAIR_SECONDS) -> None:
        self.report()
        self.now += seconds
        self.report()

    def let_merge_time_pass(self) -> None:
        neighbours = (list_small_neighbours(self.survey, prefix) for prefix in self.table.prefixes)
        self.needless_boundaries = {key for pairs in neighbours for key, _, _ in pairs}

    def run_servers(self) -> None:
        """Create and delete directories, and let learners catch up."""
        for row in self.table.ranges:
            for replica in row.replicas:
                if self._is_working(replica.server) and not replica.started:
                    self.directories[replica.id] = replica.server
                    if replica.id == row.founder:
                        self.groups.setdefault(row.id, Group({replica.id: True}))
        for replica_id in self.directories.keys() - {each.id for each in self.list_replicas()}:
            del self.directories[replica_id]
        self.groups = {key: group for key, group in self.groups.items() if self.table.find_range(key)}
        running = (each for group in self.groups.values() for each in group.members if self.is_running(each))
        self.caught_up |= {each for each in running if self.directories[each] not in self.trailing}

    def run_leaders(self) -> None:
        for row in self.table.ranges:
            if group := self.groups.get(row.id):
                self._elect(row, group)
                if group.leader:
                    self._change_members(row, group)

    def _elect(self, row: Range, group: Group) -> None:
        if row.recovery and self.is_running(row.recovery):
            group.members = {row.recovery: True}
        started = {each.id for each in row.replicas if each.started}
        electable = [each for each, votes in group.members.items() if votes and each in started and self.is_running(each)]
        if not (electable and self.has_majority(group)):
            group.leader = 0
        elif group.leader not in electable:
            group.leader = self.rng.choice(electable)

    def _change_members(self, row: Range, group: Group) -> None:
        change = choose_member_change(row, self._list_members(group), group.leader)
        if change is None:
            return
        if change.step is Step.HAND_OVER:
            group.leader = change.replica_id
        elif change.step is Step.REMOVE:
            del group.members[change.replica_id]
        else:
            assert change.step is Step.ADD_LEARNER or change.replica_id in self.caught_up
            group.members[change.replica_id] = change.step is Step.PROMOTE
        assert self.has_majority(group), f"{change} has cost range {row.id} its majority"

    def _list_members(self, group: Group) -> tuple[MemberReport, ...]:
        return tuple(
            MemberReport(id=each, voter=votes, healthy=self.is_running(each) and each in self.caught_up | {group.leader})
            for each, votes in group.members.items()
        )

    def report(self) -> None:
        self.reports = {}
        for row in self.table.ranges:
            group = self.groups.get(row.id, Group())
            size, split_key = self._measure(row)
            for replica in row.replicas:
                if self.is_running(replica.id):
                    is_member = replica.id in group.members
                    self.reports[replica.id] = ReplicaReport(
                        id=replica.id,
                        is_leader=replica.id == group.leader and self.has_majority(group),
                        last_index=self.trailing.get(replica.server, int(is_member)),
                        members=self._list_members(group) if is_member else (),
                        size=size,
                        split_key=split_key,
                    )
                elif replica.started and self._is_working(replica.server):
                    self.reports[replica.id] = ReplicaReport(id=replica.id, lost=True)
        self.deadlines.update(self.survey, self.now, REPAIR_SECONDS)

    def _measure(self, row: Range) -> tuple[int, str]:
        keys = sorted(key for key in self.sizes if row.span and key in row.span)
        size, prefix = sum(len(key) + self.sizes[key] for key in keys), self.table.find_prefix(row.prefix)
        if prefix is None or not 0 < prefix.split_size < size:
            return size, ""
        return size, choose_split_key({key: self.sizes[key] for key in keys}, prefix)

    def control(self) -> None:
        """Take all actions that the last reports permit, however old these are."""
        for _ in range(200):
            action = choose_action(self.survey)
            if action is None:
                self._balance_leaders()
                return
            self._check(action.table)
            self.table = action.table
            self.events.append(action.event)
        raise AssertionError(f"the controller does not wait for reports: {self.events[-10:]}")

    def _balance_leaders(self) -> None:
        if chosen := choose_new_leader(self.survey):
            row, replica = chosen
            self.groups[row.id].leader = replica.id
            self.report()

    def _check(self, table: RangeTable) -> None:
        old_ids = {each.id for each in self.list_replicas()}
        for row in self.table.ranges:
            assert table.find_range(row.id) or not (row.span or self.table.find_move(row.id)), "a range with keys was dropped"
        for move in table.moves:
            source = table.ownership_of(move.source)
            assert source.owns_span(move.span), "a move takes keys that its source lacks"
            assert [each for each in table.moves if {each.source, each.target} & {move.source, move.target}] == [move]
        for row in table.ranges:
            ids = {each.id for each in row.replicas}
            assert len({each.server for each in row.replicas}) == len(row.replicas), "two replicas share a server"
            assert all(self.table.next_id <= each < table.next_id for each in ids - old_ids), "an id is used again"
            voters = {each for each, votes in self.groups.get(row.id, Group()).members.items() if votes}
            assert not voters & old_ids - ids, "the directory of a voter would be deleted"

    def finish_moves(self) -> None:
        for move in self.table.moves:
            if all(self.groups[each].leader for each in (move.source, move.target) if each):
                self.table = publish_move(self.table, move)
