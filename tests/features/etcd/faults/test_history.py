"""The checks of histories, on small examples."""

from dataclasses import replace

import pytest

from .history import Pair, Step, Transaction, check_history

A, B = Pair(b"a", 5, 1, b"x"), Pair(b"b", 5, 1, b"x")
UNANSWERED = Transaction(b"x", [Step("put", b"a"), Step("put", b"b")], called=1)
WRITE = replace(UNANSWERED, returned=4, revision=5, result=(True, [(), ()]), has_written=True)


def read(called: int, revision: int, *pairs: Pair) -> Transaction:
    return Transaction(b"", [Step("list", b"")], called=called, returned=called + 1, revision=revision, result=(True, [pairs]))


def test_unanswered_write_may_take_effect_late_or_never() -> None:
    check_history([UNANSWERED, read(6, 1)], [[]])
    check_history([UNANSWERED, read(6, 1), read(8, 5, A, B)], [[A, B]])


@pytest.mark.parametrize(
    ("reading", "events", "finding"),
    [
        pytest.param(read(6, 1), [A, B], "not linearizable", id="stale read"),
        pytest.param(read(2, 5, A), [A, B], "not linearizable", id="half a transaction"),
        pytest.param(read(6, 4, A, B), [A, B], "real time", id="old revision"),
        pytest.param(read(2, 5), [A, B], "wrong result at its revision", id="new revision with old data"),
        pytest.param(read(6, 5, A, B), [A], "wrong events", id="lost event"),
        pytest.param(read(6, 5, A, B), [A, B, B], "wrong events", id="repeated event"),
    ],
)
def test_violation_is_found(reading: Transaction, events: list[Pair], finding: str) -> None:
    with pytest.raises(AssertionError, match=finding):
        check_history([WRITE, reading], [events])
