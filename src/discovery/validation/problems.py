"""Problems that the rules find in what users write, and the comparison that rejects only those that a write adds.

Stored data may break a rule: it may be older than the rule, or come from a backup or another datacenter. Its owner must be able
to write it again, and to repair it step by step. So the leader runs the rules on the data after the write and, if they find
something, on the data before it.
"""

from collections.abc import Generator, Hashable, Iterable
from typing import NamedTuple

from discovery.base.errors import DiscoveryError, InvalidRequest


class Problem(NamedTuple):
    """Violation of a rule. A write adds it if its `key` is new, or if the sum of the amounts with that key grows.

    `amount` is 0 if only the presence counts, 1 to count the occurrences, or a size that is above its limit.
    """

    text: str
    key: Hashable = None
    """Value by which the same problem is recognized before the write. The default is the text."""
    amount: int = 0
    error: type[DiscoveryError] = InvalidRequest


Problems = Iterable[Problem | None]
"""Output of rules. None stands for a slow step that has found nothing, after which the caller may pause."""


def refuse_added_in_steps(after: Problems, before: Problems) -> Generator[None]:
    """Raise the error of the first problem that a write adds. The data must not change between the steps.

    `before` is read only if `after` has a problem, so pass a generator if it is costly.
    """
    allowed: dict[Hashable, int] | None = None
    for problem in after:
        if problem is not None:
            if allowed is None:
                allowed = yield from _sum_amounts(before)
            key = _get_key(problem)
            allowed[key] = allowed.get(key, -1) - problem.amount
            if allowed[key] < 0:
                raise problem.error(problem.text)
        yield


def refuse_added(after: Problems, before: Problems = ()) -> None:
    """Raise the error of the first problem that a write adds, without a pause."""
    for _ in refuse_added_in_steps(after, before):
        pass


def _sum_amounts(problems: Problems) -> Generator[None, None, dict[Hashable, int]]:
    sums: dict[Hashable, int] = {}
    for problem in problems:
        if problem is not None:
            key = _get_key(problem)
            sums[key] = sums.get(key, 0) + problem.amount
        yield
    return sums


def _get_key(problem: Problem) -> Hashable:
    return problem.text if problem.key is None else problem.key
