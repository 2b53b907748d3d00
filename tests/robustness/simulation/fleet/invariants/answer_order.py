"""Between restores and changes of cluster, no answer from a client's records is older than an earlier one.

It holds across DNS and `?cached`, so the two agree. Unlike the other rules for answers, it holds during every fault. It judges a
service whose new instance always has a higher port than all earlier ones.
"""

import math
from collections import defaultdict

from tests.robustness.simulation.fleet.fleet import ANSWER_SECONDS


class AnswerOrder:
    def __init__(self):
        self._answers = defaultdict(dict)
        """For each agent and kind of read, the time at which each port was first returned."""
        self._reset_at = defaultdict(lambda: -math.inf)

    def reset(self, machines, now):
        """Forget the answers of agents after a change of their cluster, or after a restart, which can lose the last ones."""
        for machine in machines:
            self._answers.pop(machine, None)
            self._reset_at[machine] = max(self._reset_at[machine], now)

    def judge(self, machine, kind, ports, asked_at, now):
        """Record an answer, and return what is wrong with it, or an empty text."""
        if asked_at <= self._reset_at[machine]:
            return ""
        newest, answers = max(ports, default=0), self._answers[machine]
        answers.setdefault((kind, newest), now)
        for (other_kind, port), returned_at in answers.items():
            # The two kinds use different tokens, and so different subscriptions.
            if port > newest and asked_at > returned_at + (other_kind != kind) * ANSWER_SECONDS:
                return f"it has the instances {ports}, but {other_kind} returned {port} at {returned_at:.3f}"
        return ""
