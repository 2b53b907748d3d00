"""The rule for readiness against the disruption budget, for all states of small clusters."""

import itertools

import pytest

from discovery.features.pods.schema import Quorum
from discovery.model.group_members import GroupMembers

ROLES = [(role, is_current) for role in ("voter", "standby", "new") for is_current in (True, False)]


@pytest.mark.parametrize("replicas", [3, 5, 6, 7])
def test_budget_allows_only_evictions_that_keep_the_quorum(replicas: int) -> None:
    for roles, voters_without_pod in itertools.product(itertools.combinations_with_replacement(ROLES, replicas), range(5)):
        pods = {str(number): role for number, role in enumerate(roles)}
        quorum = Quorum(
            voters=(*(name for name in pods if pods[name][0] == "voter"), *(f"gone-{n}" for n in range(voters_without_pod))),
            standbys=tuple(name for name in pods if pods[name][0] == "standby"),
            current=tuple(name for name in pods if pods[name][1]),
        )
        working = set(quorum.list_current_voters())
        # `min_quorum` keeps three voters.
        if len(quorum.voters) < 3 or not quorum.is_majority(working):
            continue
        ready = {name for name in pods if not quorum.explain_unready(name)}
        for name in pods:
            assert len(ready - {name}) < replicas - 1 or quorum.is_majority(working - {name}), (quorum, name)


@pytest.mark.parametrize("replicas", [3, 5, 7])
def test_budget_allows_only_evictions_that_keep_the_quorum_of_a_range(replicas: int) -> None:
    pods = tuple(map(str, range(replicas)))
    for states in itertools.combinations_with_replacement(("working", "lagging", "joining", "none"), replicas):
        working, lagging, joining = (
            tuple(name for name, state in zip(pods, states, strict=True) if state == wanted)
            for wanted in ("working", "lagging", "joining")
        )
        # A voter whose volume is lost has no pod, and a joining replica replaces it.
        for lost in range(len(joining) + 1):
            voters = (*working, *lagging, *(f"gone-{n}" for n in range(lost)))
            quorum = Quorum(voters=pods, current=pods, ranges=(GroupMembers(voters=voters, working=working, joining=joining),))
            ready = {name for name in pods if not quorum.explain_unready(name)}
            assert ready >= set(pods) - {*lagging, *joining}
            if len(voters) >= 3:
                assert (len(ready) == replicas) == (2 * (len(working) - 1) > len(voters)), quorum
