"""The judge of the soak notices each violation, and accepts what the rules allow."""

import pytest

from .judge import Instance, Judge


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


@pytest.mark.parametrize(("is_dead", "wrong_seconds"), [(False, 0), (True, 20)])
def test_instance_of_a_paused_node_may_leave_and_that_of_a_lost_one_must(judge: Judge, is_dead: bool, wrong_seconds: int) -> None:
    judge.on_node_down("c1", 10, is_dead=is_dead)
    for addresses in (set(), {"a"}):
        judge.on_answer("DNS", "c2", "web", addresses, 30, 30)
    assert judge.longest_wrong[0] == wrong_seconds
    assert judge.problems == {}


@pytest.mark.parametrize(("time", "wrong_seconds"), [(171, 1), (240, 70)])
def test_time_in_which_the_observer_was_paused_does_not_count(judge: Judge, time: int, wrong_seconds: int) -> None:
    judge.on_node_down("c2", 90, is_dead=False)
    judge.on_node_up("c2", 170)
    judge.on_answer("watch", "c2", "web", {"a"}, time, time)
    assert judge.outcomes["watch"] == {"wrong": 1}
    assert judge.longest_wrong[0] == wrong_seconds
    assert bool(judge.problems) == (wrong_seconds > 60)


@pytest.mark.parametrize(("time", "until", "problems"), [(5, 15, ["c1 and c2 both held the lock"]), (5, 4, []), (11, 21, [])])
def test_lock(judge: Judge, time: int, until: int, problems: list[str]) -> None:
    judge.on_lock("c1", 0, 10)
    judge.on_lock("c2", time, until)
    assert list(judge.problems) == problems
