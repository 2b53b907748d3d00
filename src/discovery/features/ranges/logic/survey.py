"""What the controller knows at one moment: the range table, combined with the reports of the servers."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from discovery.features.ranges.schema import Range, RangeReplica, RangeTable
from discovery.features.ranges.schema.control import REPLICA_COUNTS, MemberReport, ReplicaReport


class ServerView(NamedTuple):
    """The controller's view of the server with the node ID `id`.

    `is_up` means that the server is in the main group and answered the last report request. `is_removed` means that it is not in
    the main group's Raft configuration, or that it is down and a running server has taken its name.
    """

    id: str
    name: str
    zone: str = ""
    processes: int = 1
    is_up: bool = False
    is_leaving: bool = False
    is_removed: bool = False
    is_voter: bool = False
    """Whether the server votes in the main group."""

    @property
    def failure_domain(self) -> tuple[str, str]:
        """The server's zone. A server without a zone counts as its own zone."""
        return (self.zone, "") if self.zone else ("", self.id)


@dataclass(frozen=True)
class Survey:
    """Range table, servers by node ID, and the latest reports by replica id.

    - `overdue`: ids of the replicas that the controller has stopped waiting for (`deadlines.py`).
    - `avoided_until`: when to stop avoiding each server that had an overdue replica even though it was up.
    - `needless_boundaries`: the keys between adjacent ranges that have been small enough to merge for `merge_after`.
    """

    table: RangeTable
    servers: Mapping[str, ServerView]
    reports: Mapping[int, ReplicaReport] = field(default_factory=dict)
    overdue: Collection[int] = ()
    needless_boundaries: Collection[str] = ()
    avoided_until: Mapping[str, float] = field(default_factory=dict)

    def get_server(self, server_id: str) -> ServerView:
        return self.servers.get(server_id) or ServerView(server_id, server_id)

    def is_vacated(self, server_id: str) -> bool:
        """Return whether all replicas must move away from a server."""
        return server_id in self.table.draining or self.get_server(server_id).is_leaving

    def list_ranges(self, prefix: str | None = None) -> list[RangeView]:
        """Return the ranges of one ranged prefix or of all, except those that a restore has replaced."""
        return [RangeView(self, row) for row in self.table.ranges if prefix in (None, row.prefix) and row.phase != "retired"]

    # The rules need these two properties for every range. With many ranges, recomputing them would block the main leader.

    @cached_property
    def replica_counts(self) -> Counter[str]:
        """Number of replicas on each server, by node ID, not counting replicas that are leaving."""
        return Counter(each.server for row in self.table.ranges for each in row.replicas if not each.leaving)

    @cached_property
    def receiving_servers(self) -> set[str]:
        """Node IDs of the servers that are receiving the snapshot of a range."""
        return {each.server for view in self.list_ranges() if view.leader and view.has_data for each in view.newcomers}


def count_spare_voters(members: Iterable[MemberReport]) -> int:
    """Return how many more healthy voters a group has than it needs for quorum. Negative if it has no quorum."""
    voters = [member for member in members if member.voter]
    return sum(voter.healthy for voter in voters) - (len(voters) // 2 + 1)


def can_remove(members: Iterable[MemberReport], replica_id: int) -> bool:
    """Return whether the group would still have a healthy quorum without this replica."""
    return count_spare_voters(member for member in members if member.id != replica_id) >= 0


class RangeView:
    """Range table row, combined with the reported state of the range's Raft group."""

    def __init__(self, survey: Survey, row: Range) -> None:
        self.row = row
        self._survey = survey
        self.reports = [report for each in row.replicas if (report := survey.reports.get(each.id)) and not report.lost]
        """Reports of the replicas that have their data."""
        self.leader = max((each for each in self.reports if each.is_leader), key=lambda each: each.term, default=None)
        self.staying = [each for each in row.replicas if not each.leaving]
        self.members = {member.id: member for member in self._list_members()}
        """Raft configuration by replica id."""

    def _list_members(self) -> list[MemberReport]:
        """Return the leader's Raft configuration, or the newest known one if there is no leader.

        A replica is healthy only if it reports and is not outdated. Otherwise rebalancing would hand leadership back to an
        outdated replica.
        """
        reporting = {each.id for each in self.reports if not each.is_outdated}
        source = self.leader or self.find_longest_log()
        if source is None or not source.members:
            return [MemberReport(id=each.id, voter=True) for each in self.row.replicas if each.started]
        return [
            MemberReport(id=each.id, voter=each.voter, healthy=each.id in reporting and (each.healthy or self.leader is None))
            for each in source.members
        ]

    def find_longest_log(self) -> ReplicaReport | None:
        return max(self.reports, key=lambda each: (each.last_term, each.last_index), default=None)

    @property
    def figures(self) -> ReplicaReport:
        """Report with the most recent key count and size. Unless `has_figures` is true, both may be too low."""
        return self.leader or self.find_longest_log() or ReplicaReport(id=0)

    @property
    def has_figures(self) -> bool:
        """Whether the number of keys and the size are known."""
        report = self.figures
        is_current_voter = not report.is_replaying and any(each.voter for each in report.members if each.id == report.id)
        return self.leader is not None or is_current_voter or not self.has_data

    @cached_property
    def wanted(self) -> int:
        """Number of replicas that the range should have."""
        prefix = self._survey.table.find_prefix(self.row.prefix)
        if prefix is not None and not self.row.phase:
            return prefix.replicas
        # A prefix that is being restored has no settings in the table yet. An even count means a replacement is under way.
        return max(REPLICA_COUNTS[0], (len(self.staying) - 1) | 1)

    @property
    def has_data(self) -> bool:
        """Whether the range may hold keys. If not, it can be deleted without data loss."""
        return bool(self.row.span or self.row.phase or self._survey.table.find_move(self.row.id))

    @cached_property
    def newcomers(self) -> list[RangeReplica]:
        """Replicas that should be voters but are not yet."""
        return [each for each in self.staying if not self.is_voter(each)]

    @property
    def is_healthy(self) -> bool:
        """Whether the range has a leader and all voters are healthy."""
        return self.leader is not None and all(each.healthy for each in self.members.values() if each.voter)

    @cached_property
    def is_settled(self) -> bool:
        """Whether the range is healthy, has the desired number of voters, and has no membership change in progress."""
        return self.is_healthy and not self.newcomers and len(self.staying) == len(self.row.replicas) == self.wanted

    @property
    def failure_tolerance(self) -> int:
        return max(0, count_spare_voters(self.members.values())) if self.leader else 0

    def is_voter(self, replica: RangeReplica) -> bool:
        return replica.id in self.members and self.members[replica.id].voter

    def follows(self, replica: RangeReplica) -> bool:
        return replica.id in self.members and self.members[replica.id].healthy

    def is_lost(self, replica: RangeReplica) -> bool:
        """Return whether a replica is permanently lost: its server is up, but the data is gone or cannot be opened."""
        if report := self._survey.reports.get(replica.id):
            return report.lost
        return replica.id in self._survey.overdue and self._survey.get_server(replica.server).is_up

    def must_go(self, replica: RangeReplica) -> bool:
        return self.is_lost(replica) or replica.id in self._survey.overdue or self._survey.is_vacated(replica.server)

    @property
    def has_majority(self) -> bool:
        """Whether the range has a leader, or enough intact voters are running to elect one. Outdated replicas can vote."""
        voters = {each.id for each in self.members.values() if each.voter}
        return self.leader is not None or 2 * sum(each.id in voters and not each.is_rebuilding for each in self.reports) > len(
            voters
        )

    def find_survivor(self) -> RangeReplica | None:
        """Return the reachable replica with the newest log, or None if no reachable replica has any entries."""
        report = self.find_longest_log()
        return next((each for each in self.row.replicas if report and report.last_index and each.id == report.id), None)

    def list_starting(self) -> list[RangeReplica]:
        """Return the replicas that a running server has not opened yet. They may have the newest log, or restore quorum."""
        silent = (each for each in self.row.replicas if each.started and each.id not in self._survey.reports)
        return [each for each in silent if self._survey.get_server(each.server).is_up and not self.is_lost(each)]

    def needs_server(self, server_id: str) -> bool:
        """Return whether this server has a voter without which the range has no healthy quorum."""
        own = {each.id for each in self.row.replicas if each.server == server_id and self.is_voter(each)}
        voters = [each for each in self.members.values() if each.voter]
        return bool(own) and 2 * sum(each.healthy and each.id not in own for each in voters) <= len(voters)
