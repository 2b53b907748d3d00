"""The comparison of the problems before and after a write."""

from collections.abc import Iterator

import pytest

from discovery.base.errors import InvalidRequest, TooLarge
from discovery.validation.problems import Problem, refuse_added, refuse_added_in_steps

PRESENT, COUNTED = Problem("a"), Problem("a", amount=1)


@pytest.mark.parametrize(
    ("after", "before", "is_added"),
    [
        ([PRESENT], [], True),
        ([PRESENT], [Problem("b")], True),
        ([PRESENT, None, PRESENT], [None, PRESENT], False),
        ([COUNTED, COUNTED], [COUNTED], True),
        ([COUNTED], [COUNTED, COUNTED], False),
        ([Problem("a", "size", 11)], [Problem("b", "size", 10)], True),
        ([Problem("a", "size", 10)], [Problem("b", "size", 10)], False),
    ],
)
def test_only_added_problems_are_refused(after: list[Problem | None], before: list[Problem | None], is_added: bool) -> None:
    if is_added:
        with pytest.raises(InvalidRequest, match="a"):
            refuse_added(after, before)
    else:
        refuse_added(after, before)


def test_first_added_problem_chooses_the_error() -> None:
    with pytest.raises(TooLarge, match="b"):
        refuse_added([PRESENT, Problem("b", error=TooLarge), Problem("c")], [PRESENT])


def test_stored_data_is_not_read_without_a_problem() -> None:
    before: Iterator[Problem] = iter([PRESENT])
    assert len(list(refuse_added_in_steps([None, None], before))) == 2
    assert list(before) == [PRESENT]
