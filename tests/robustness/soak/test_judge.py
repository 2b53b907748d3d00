"""The judge of the soak notices each violation, and accepts what the rules allow."""

from math import inf

import pytest

from .judge import Instance, Judge


def find_longest(judge: Judge) -> float:
    return max((seconds for seconds, _, _ in judge.longest.values()), default=0)


@pytest.fixture
def judge() -> Judge:
    """Return a judge whose instance `a` on `c1` is live from second 0 to 100, and has been seen by `c2`."""
    judge = Judge()
    judge.add(instance := Instance("web", "a", "c1"))
    judge.on_heartbeat(instance, 0, 0, 100)
    judge.on_answer("DNS", "c2", "web", {"a"}, 5, 5)
    return judge


@pytest.mark.parametrize(
    ("node", "addresses", "time", "outcome", "problems"),
    [
        ("c2", {"a"}, 50, "correct", []),
        ("c2", None, 50, "failed", []),
        ("c2", set(), 50, "wrong", ["DNS at c2 dropped a live instance on c1"]),
        ("c3", set(), 1, "correct", []),
        ("c3", set(), 50, "wrong", []),
        ("c3", set(), 70, "wrong", ["DNS at c3 omitted a new instance on c1 for more than 60 s"]),
        ("c2", set(), 101, "correct", []),
        ("c2", {"a"}, 101, "correct", []),
        ("c2", {"a"}, 110, "wrong", []),
        ("c2", {"a"}, 170, "wrong", ["DNS at c2 returned a dead instance on c1 for more than 60 s"]),
    ],
)
def test_answer(judge: Judge, node: str, addresses: set[str] | None, time: int, outcome: str, problems: list[str]) -> None:
    judge.outcomes.clear()
    judge.on_answer("DNS", node, "web", addresses, time, time)
    assert judge.outcomes == {"DNS": {outcome: 1}}
    assert list(judge.problems) == problems


@pytest.mark.parametrize(("is_dead", "wrong_seconds"), [(False, 0), (True, 21)])
def test_instance_of_a_paused_node_may_leave_and_that_of_a_lost_one_must(judge: Judge, is_dead: bool, wrong_seconds: int) -> None:
    judge.on_node_down("c1", 10, is_dead=is_dead)
    for addresses in (set(), {"a"}):
        judge.on_answer("DNS", "c2", "web", addresses, 31, 31)
    assert find_longest(judge) == wrong_seconds
    assert judge.problems == {}


@pytest.mark.parametrize(("time", "wrong_seconds"), [(171, 1), (240, 70)])
def test_time_in_which_the_observer_was_paused_does_not_count(judge: Judge, time: int, wrong_seconds: int) -> None:
    judge.on_node_down("c2", 90, is_dead=False)
    judge.on_node_up("c2", 170)
    judge.on_answer("watch", "c2", "web", {"a"}, time, time)
    assert judge.outcomes["watch"] == {"wrong": 1}
    assert find_longest(judge) == wrong_seconds
    assert bool(judge.problems) == (wrong_seconds > 60)


@pytest.mark.parametrize(("time", "until", "problems"), [(5, 15, ["c1 and c2 both held the lock"]), (5, 4, []), (11, 21, [])])
def test_lock(judge: Judge, time: int, until: int, problems: list[str]) -> None:
    judge.on_lock("c1", 0, 10)
    judge.on_lock("c2", time, until)
    assert list(judge.problems) == problems


@pytest.mark.parametrize(
    ("is_dead", "stopped", "time", "outcome", "is_problem"),
    [
        pytest.param(True, 10, 11, "correct", False, id="just lost"),
        pytest.param(True, 10, 30, "undetected", False, id="within the detection time"),
        pytest.param(True, 10, 31, "wrong", False, id="after it"),
        pytest.param(True, 10, 71, "wrong", True, id="the limit includes it"),
        pytest.param(False, 95, 110, "undetected", False, id="TTL expires on a paused machine"),
        pytest.param(True, 105, 110, "wrong", False, id="dead before its machine"),
    ],
)
def test_dead_machine(judge: Judge, is_dead: bool, stopped: int, time: int, outcome: str, is_problem: bool) -> None:
    judge.outcomes.clear()
    judge.on_node_down("c1", stopped, is_dead=is_dead)
    judge.on_answer("DNS", "c2", "web", {"a"}, time, time)
    assert judge.outcomes == {"DNS": {outcome: 1}}
    assert bool(judge.problems) == is_problem


def test_undetected_instance_does_not_hide_another_miss(judge: Judge) -> None:
    judge.add(Instance("web", "b", "c3", dead_since=0))
    judge.on_node_down("c1", 10, is_dead=True)
    judge.on_answer("HTTP", "c2", "web", {"a", "b"}, 20, 20)
    assert judge.outcomes["HTTP"] == {"wrong": 1}


@pytest.mark.parametrize(("end", "time", "wrong_seconds"), [(inf, 150, 10), (155, 165, 20), (155, 206, 61)])
def test_time_without_servers_does_not_count(judge: Judge, end: float, time: int, wrong_seconds: int) -> None:
    judge.on_outage(110, end)
    judge.on_answer("DNS", "c2", "web", {"a"}, time, time)
    assert find_longest(judge) == wrong_seconds
    assert bool(judge.problems) == (wrong_seconds > 60)


def test_wrong_answers_belong_to_an_event_until_the_fleet_has_recovered(judge: Judge) -> None:
    judge.on_event("restart")
    judge.on_event_end(100)
    for time in (110, 120, 131):
        judge.on_answer("DNS", "c2", "web", {"a"}, time, time)
    assert judge.wrong_by_event == {"restart": 2, "no event": 1}


def test_lookups_must_not_fail_often(judge: Judge) -> None:
    judge.on_answer("DNS", "c2", "web", None, 6, 6)
    assert list(judge.list_problems()) == ["DNS failed 1 of 2 times"]
