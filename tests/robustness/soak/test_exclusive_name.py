"""The judge of the exclusive name notices two holders and a late failover."""

import pytest

from .exclusive_name import SERVICE, ExclusiveJudge
from .judge import Instance, Judge


@pytest.fixture
def judge() -> Judge:
    """Return a judge whose instance `a` on `c1` dies at second 100, while `b` on `c2` stays live."""
    judge = Judge()
    for address, node, ttl in (("a", "c1", 100), ("b", "c2", 1000)):
        judge.add(instance := Instance(SERVICE, address, node))
        judge.on_heartbeat(instance, 0, 0, ttl)
    return judge


@pytest.mark.parametrize(
    ("has_event", "answers", "problem"),
    [
        (False, {50: "a", 101: "a", 102: "b"}, ""),
        (True, {50: "ab"}, "several instances"),
        (False, {105: "a"}, ""),
        (False, {106: "a"}, "a dead holder on c1 for more than 5 s"),
        (True, {160: "a"}, ""),
        (True, {161: "a"}, "a dead holder on c1 for more than 60 s"),
        (False, {100: "", 105: "", 106: "b", 107: ""}, ""),
        (False, {100: "", 106: ""}, "no holder for more than 5 s"),
        (True, {100: "", 161: ""}, "no holder for more than 60 s"),
        (False, {1000: "", 1100: ""}, ""),
    ],
)
def test_answers(judge: Judge, has_event: bool, answers: dict[int, str], problem: str) -> None:
    exclusive = ExclusiveJudge(judge)
    if has_event:
        judge.on_event("pause_leader")
    for time, addresses in answers.items():
        exclusive.on_answer("DNS", "c3", set(addresses), time, time)
    assert list(judge.problems) == [f"DNS of the exclusive name at c3 returned {problem}"] * bool(problem)


@pytest.mark.parametrize(("time", "outcome"), [(30, "undetected"), (31, "wrong")])
def test_holder_on_a_lost_machine(judge: Judge, time: int, outcome: str) -> None:
    judge.on_event("lose_zone")
    judge.on_node_down("c1", 10, is_dead=True)
    ExclusiveJudge(judge).on_answer("DNS", "c3", {"a"}, time, time)
    assert judge.outcomes["DNS of the exclusive name"] == {outcome: 1}


def test_run_without_a_failover_fails(judge: Judge) -> None:
    exclusive = ExclusiveJudge(judge)
    for address, problems in (("a", ["the exclusive name never failed over"]), ("b", [])):
        exclusive.on_answer("DNS", "c3", {address}, 50, 50)
        assert list(exclusive.list_problems()) == problems
