"""Lifeguard's formulas and counters, rounded as in memberlist. All times are in seconds.

Source: Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection".
"""

import math


def suspicion_timeout(mult: int, nodes: int, probe_interval: float) -> float:
    """Return the minimum time that a suspect has to refute.

    It is `mult` probe intervals, and grows with the logarithm of the cluster size above ten nodes.
    """
    scale = max(1.0, math.log10(max(1.0, float(nodes))))
    return mult * math.floor(scale * 1000) * probe_interval / 1000


def retransmit_limit(mult: int, nodes: int) -> int:
    """Return how many times a member transmits each gossip message."""
    return mult * math.ceil(math.log10(nodes + 1))


class Awareness:
    """Lifeguard's local health score. 0 is healthy, and the probe interval is multiplied by the score plus one.

    An unhealthy node therefore waits longer before it suspects others.
    """

    def __init__(self, max_multiplier: int) -> None:
        self._limit = max_multiplier - 1
        self.score = 0

    def add(self, delta: int) -> None:
        self.score = max(0, min(self._limit, self.score + delta))

    def scale(self, timeout: float) -> float:
        return timeout * (self.score + 1)


class Suspicion:
    """Timer that limits how long a suspect node has to refute the suspicion.

    The timeout starts at `longest`. Each further node that confirms the suspicion shortens it. After `expected` confirmations,
    the timeout is `shortest`.
    """

    def __init__(self, from_node: str, expected: int, shortest: float, longest: float, now: float) -> None:
        self._suspected_by = {from_node}
        self._expected = expected
        self._shortest = shortest
        self._longest = longest
        self._started_at = now

    @property
    def deadline(self) -> float:
        return self._started_at + self._timeout()

    def postpone(self, seconds: float, now: float) -> None:
        """Exclude the last `seconds` from the time that the suspect has had."""
        self._started_at = min(self._started_at + seconds, now)

    def confirm(self, from_node: str) -> bool:
        """Count a confirmation. Return whether it is new and still reduces the timeout."""
        if len(self._suspected_by) > self._expected or from_node in self._suspected_by:
            return False
        self._suspected_by.add(from_node)
        return True

    def _timeout(self) -> float:
        if self._expected < 1:
            return self._shortest
        fraction = math.log(len(self._suspected_by)) / math.log(self._expected + 1)
        timeout = self._longest - fraction * (self._longest - self._shortest)
        return max(self._shortest, math.floor(timeout * 1000) / 1000)


def expected_confirmations(mult: int, nodes: int) -> int:
    """Return how many nodes must confirm a suspicion to reduce its timeout to the minimum.

    Return 0 if the cluster has too few nodes for that many confirmations.
    """
    expected = mult - 2
    return expected if nodes - 2 >= expected else 0
