"""Building blocks for the controller's actions: choosing servers, and editing the range table."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.features.ranges.schema import Range, RangedPrefix, RangeReplica, RangeTable

from .survey import ServerView, Survey

MAX_REPLICAS_PER_PROCESS: Final = 64


class Action(NamedTuple):
    """Updated range table, with the message and fields to log for the change."""

    table: RangeTable
    event: str
    details: dict[str, object]


# --- Choosing servers ---


def list_candidates(survey: Survey, replicas: Iterable[RangeReplica]) -> list[ServerView]:
    """Return the servers that can take another replica of a range that has `replicas`."""
    taken = {each.server for each in replicas}
    return [
        server
        for server in survey.servers.values()
        if server.is_up and server.id not in taken and not survey.is_vacated(server.id) and count_free_replicas(survey, server)
    ]


def count_free_replicas(survey: Survey, server: ServerView) -> int:
    """Return how many more replicas a server can take until it reaches its limit."""
    return max(0, server.processes * MAX_REPLICAS_PER_PROCESS - survey.replica_counts[server.id])


def choose_server(survey: Survey, replicas: Sequence[RangeReplica], kept: Sequence[RangeReplica]) -> ServerView | None:
    """Return the best server for a new replica, or None if no server can take one.

    Prefer the zone with the fewest `kept` replicas, and then the least loaded server. Avoided servers (`deadlines.py`) come last,
    ordered by when their avoidance ends, so that they are tried in turn.
    """
    zones = count_zones(survey, kept)
    load = survey.replica_counts

    def rank(server: ServerView) -> tuple[float, int, int, str]:
        return survey.avoided_until.get(server.id, -math.inf), zones[server.failure_domain], load[server.id], server.name

    return min(list_candidates(survey, replicas), key=rank, default=None)


def count_zones(survey: Survey, replicas: Iterable[RangeReplica]) -> Counter[tuple[str, str]]:
    return Counter(survey.get_server(each.server).failure_domain for each in replicas)


def count_leaders(survey: Survey) -> Counter[str]:
    """Return how many ranges each server leads. A leaderless range is counted for the server of its founder replica."""
    leaders = {view.leader.id if view.leader else view.row.founder for view in survey.list_ranges()}
    return Counter(each.server for row in survey.table.ranges for each in row.replicas if each.id in leaders)


def create_replica(table: RangeTable, replica_id: int, server: ServerView) -> RangeReplica:
    """Return a new replica, placed in the server's least loaded range process."""
    load = Counter(each.process for row in table.ranges for each in row.replicas if each.server == server.id)
    process = min(range(server.processes), key=load.__getitem__)
    return RangeReplica(id=replica_id, server=server.id, process=process, server_name=server.name)


def add_range(survey: Survey, prefix: RangedPrefix) -> RangeTable | None:
    """Return the table with a new range appended, which has all its replicas but no span.

    Return None if there are too few servers.
    """
    table = survey.table
    replicas: list[RangeReplica] = []
    for replica_id in range(table.next_id + 1, table.next_id + 1 + prefix.replicas):
        server = choose_server(survey, replicas, replicas)
        if server is None:
            return None
        replicas.append(create_replica(table, replica_id, server))
    leaders = count_leaders(survey)
    founder = min(replicas, key=lambda each: leaders[each.server])
    row = Range(id=table.next_id, prefix=prefix.prefix, replicas=tuple(replicas), founder=founder.id)
    return replace(table, next_id=replicas[-1].id + 1, ranges=(*table.ranges, row))


# --- Table updates ---


def put_range(table: RangeTable, row: Range) -> RangeTable:
    return replace(table, ranges=tuple(row if each.id == row.id else each for each in table.ranges))


def put_prefix(table: RangeTable, prefix: RangedPrefix) -> RangeTable:
    return replace(table, prefixes=tuple(prefix if each.prefix == prefix.prefix else each for each in table.prefixes))


def remove_range(table: RangeTable, range_id: int) -> RangeTable:
    """Return the table without a range and its move."""
    moves = tuple(move for move in table.moves if range_id not in (move.source, move.target))
    return replace(table, ranges=tuple(each for each in table.ranges if each.id != range_id), moves=moves)
