"""Choice of the next membership change that a range's leader makes to bring its Raft configuration in line with the table."""

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from discovery.features.ranges.schema import Range
from discovery.features.ranges.schema.control import MemberReport

from .survey import can_remove


class Step(Enum):
    """Kind of membership change. The value is the log message."""

    ADD_LEARNER = "replica added as learner"
    PROMOTE = "replica promoted to voter"
    REMOVE = "replica removed from the Raft configuration"
    HAND_OVER = "range leadership transferred"


class MemberChange(NamedTuple):
    step: Step
    replica_id: int


def choose_member_change(row: Range, members: Sequence[MemberReport], leader_id: int) -> MemberChange | None:
    """Return the next membership change, or None. Every change leaves the healthy voters with a quorum.

    `row` must come from a consistent read in the leader's current term. A stale row could undo a previous leader's change.
    """
    wanted = [each.id for each in row.replicas if each.started and not each.leaving]
    by_id = {member.id: member for member in members}
    for replica_id in wanted:
        if replica_id not in by_id:
            return MemberChange(Step.ADD_LEARNER, replica_id)
        if by_id[replica_id].healthy and not by_id[replica_id].voter:
            return MemberChange(Step.PROMOTE, replica_id)
    for member in members:
        if member.id not in (*wanted, leader_id) and can_remove(members, member.id):
            return MemberChange(Step.REMOVE, member.id)
    if leader_id not in wanted:
        for member in members:
            if member.id in wanted and member.voter and member.healthy:
                return MemberChange(Step.HAND_OVER, member.id)
    return None
