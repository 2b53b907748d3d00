"""Majorities of voters."""

import enum
from collections.abc import Callable, Collection, Mapping

from discovery.base.identifiers import ServerId


class VoteResult(enum.Enum):
    PENDING = enum.auto()
    WON = enum.auto()
    LOST = enum.auto()


def majority(voter_count: int) -> int:
    return voter_count // 2 + 1


def reached_by_majority[T: (int, float)](voters: Collection[ServerId], value_of: Callable[[ServerId], T], default: T) -> T:
    """Return the highest value that a majority of `voters` has reached, or `default` if there are no voters."""
    if not voters:
        return default
    return sorted(map(value_of, voters), reverse=True)[len(voters) // 2]


def tally(voters: Collection[ServerId], votes: Mapping[ServerId, bool]) -> VoteResult:
    """Return the state of an election. Votes of non-voters and unknown servers do not count."""
    granted = sum(votes.get(voter, False) for voter in voters)
    refused = sum(not votes.get(voter, True) for voter in voters)
    if granted >= majority(len(voters)):
        return VoteResult.WON
    if refused > len(voters) - majority(len(voters)):
        return VoteResult.LOST
    return VoteResult.PENDING
