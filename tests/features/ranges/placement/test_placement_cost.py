"""The main leader runs the placement on its event loop every two seconds, so its work must not grow faster than the table."""

import cProfile

from discovery.features.ranges.logic.placement import choose_action, choose_new_leader
from discovery.features.ranges.logic.survey import ServerView, Survey
from discovery.features.ranges.schema import Range, RangedPrefix, RangeReplica, RangeTable
from discovery.features.ranges.schema.control import MemberReport, ReplicaReport
from discovery.features.ranges.schema.spans import Span

SERVERS = 5


def build_survey(count: int) -> Survey:
    """Return healthy ranges that are spread evenly."""
    rows: list[Range] = []
    reports: dict[int, ReplicaReport] = {}
    for number in range(count):
        first = 4 * number + 1
        replicas = tuple(
            RangeReplica(id=first + offset, server=f"s{(number + offset) % SERVERS}", process=0, started=True)
            for offset in range(3)
        )
        span = Span(f"t/{number:04}/", f"t/{number + 1:04}/")
        rows.append(Range(id=first + 3, prefix="t/", replicas=replicas, founder=first, span=span))
        members = tuple(MemberReport(id=each.id, voter=True, healthy=True) for each in replicas)
        reports |= {each.id: ReplicaReport(id=each.id, is_leader=each.id == first, members=members, size=1) for each in replicas}
    prefix = RangedPrefix(prefix="t/", depth=1, replicas=3, split_size=4)
    table = RangeTable(prefixes=(prefix,), ranges=tuple(rows), next_id=4 * count + 1)
    servers = {f"s{number}": ServerView(f"s{number}", f"s{number}", processes=8, is_up=True) for number in range(SERVERS)}
    return Survey(table, servers, reports)


def count_calls(survey: Survey) -> int:
    with cProfile.Profile() as profile:
        choose_action(survey)
        choose_new_leader(survey)
    return sum(entry.callcount for entry in profile.getstats())


def test_placement_work_grows_linearly_with_the_ranges() -> None:
    assert count_calls(build_survey(100)) < 5 * count_calls(build_survey(25))
