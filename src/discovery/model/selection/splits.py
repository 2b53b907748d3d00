"""Splits of a prepared query: each *part* of the service, chosen by tags, gets a share of the lookups.

Resolvers reorder addresses, so the order of an answer cannot carry a share. Each answer therefore has the instances of one part,
which is drawn at random. A caller that balances by weight, as with SRV records, gets all parts with scaled weights instead.

1. The server selects the instances as for any query, and keeps those in a part with a weight above 0 (`apply_splits`).
2. If the request has `all_splits`, the reply has them all. An agent caches this reply, or it would repeat one draw in an outage.
3. That agent, or else the server, calls `draw_part` or `weigh_parts` for each answer.
"""

from bisect import bisect
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from discovery.base.structs import replace
from discovery.model.records import WARNING, CheckServiceNode, QueryService, QuerySplit, Weights
from discovery.model.rpc.requests import PreparedQueryExecuteResponse

from .instances import split_by_health
from .prepared_queries import build_policy, filter_matching

MAX_SPLITS: Final = 16
MAX_SPLIT_TAGS: Final = 16
MAX_SPLIT_WEIGHT: Final = 65535
_TOP_WEIGHT: Final = 255 * 256
"""Weight of the heaviest instance. HAProxy divides SRV weights by 256 and rounds them up, which would distort smaller ones."""


class Part(NamedTuple):
    split: QuerySplit
    instances: list[CheckServiceNode]


def find_split_problem(splits: Sequence[QuerySplit]) -> str:
    """Return why a query must not have these splits, or an empty text."""
    if len(splits) > MAX_SPLITS or any(len(each.tags or ()) > MAX_SPLIT_TAGS for each in splits):
        return f"Splits may have at most {MAX_SPLITS} parts with {MAX_SPLIT_TAGS} tags each"
    if not all(each.tags and all(tag.lstrip("!") for tag in each.tags) for each in splits):
        return 'Each part of Splits needs Tags that are not empty. "!canary" selects the instances without that tag'
    if len({frozenset(map(str.lower, each.tags or ())) for each in splits}) < len(splits):
        return "Two parts of Splits have the same Tags"
    if not all(0 <= each.weight <= MAX_SPLIT_WEIGHT for each in splits):
        return f"Each Weight in Splits must be from 0 to {MAX_SPLIT_WEIGHT}"
    return "" if any(each.weight for each in splits) else "At least one Weight in Splits must be above 0"


def format_splits(splits: Sequence[QuerySplit]) -> str:
    return " ".join(map(format_split, splits))


def format_split(split: QuerySplit) -> str:
    """Return a split as the argument of `query split`."""
    return f"{','.join(split.tags or ())}={split.weight}"


def is_in_splits(instance: CheckServiceNode, splits: Sequence[QuerySplit]) -> bool:
    return any(each.weight and _filter_part([instance], each) for each in splits)


def is_in_unused_split(instance: CheckServiceNode, splits: Sequence[QuerySplit]) -> bool:
    return any(not each.weight and _filter_part([instance], each) for each in splits)


def assign_parts(
    instances: Sequence[CheckServiceNode], splits: Sequence[QuerySplit], registered: Sequence[CheckServiceNode] = ()
) -> list[Part]:
    """Return the part of each split. An instance that matches several counts only for the one with the fewest instances.

    A canary often keeps the tag of the other instances, and must not get a piece of their share too. Of equally large parts,
    the lightest wins, but weight 0 comes last, because it could leave the query without instances. If the caller knows the
    `registered` instances, they give the sizes, so that failures cannot move an instance out of a part with weight 0.
    """

    def rank(part: Part) -> tuple[int, bool, int]:
        return len(_filter_part(registered, part.split) or part.instances), not part.split.weight, part.split.weight

    parts = [Part(each, _filter_part(instances, each)) for each in splits]
    taken: set[int] = set()
    for _, found in sorted(parts, key=rank):
        found[:] = [each for each in found if id(each) not in taken]
        taken.update(map(id, found))
    return parts


def apply_splits(
    reply: PreparedQueryExecuteResponse, splits: Sequence[QuerySplit], registered: Sequence[CheckServiceNode] = ()
) -> PreparedQueryExecuteResponse:
    """Return the reply with only the splits whose weight is above 0, and only their instances."""
    used = [each for each in splits if each.weight]
    parts = assign_parts(reply.nodes or (), splits, registered)
    kept = {id(instance) for part in parts if part.split.weight for instance in part.instances}
    return replace(_with_instances(reply, [each for each in reply.nodes or () if id(each) in kept]), splits=used)


def list_parts(reply: PreparedQueryExecuteResponse) -> list[Part]:
    """Return the parts that get traffic: those with a healthy instance. If there are none, panic uses all that have instances."""
    parts = [each for each in assign_parts(reply.nodes or (), reply.splits or ()) if each.instances]
    if not reply.is_panic:
        return parts
    return [each for each in parts if _split_by_health(reply, each.instances)[0]] or parts


def draw_part(
    reply: PreparedQueryExecuteResponse,
    point: float,
    *,
    limit: int = 0,
    is_usable: Callable[[CheckServiceNode], bool] = lambda _instance: True,
) -> PreparedQueryExecuteResponse:
    """Return the reply with the instances of one part. `point` is a random number from 0 to below 1.

    A part in which no instance `is_usable` for the caller gives its share to the others.
    """
    parts = [each for each in list_parts(reply) if any(map(is_usable, each.instances))]
    ends = list(accumulate(each.split.weight for each in parts))
    instances = parts[bisect(ends, int(point * ends[-1]))].instances if parts else []
    return replace(_with_instances(reply, instances[: limit or None]), splits=None)


def weigh_parts(reply: PreparedQueryExecuteResponse) -> PreparedQueryExecuteResponse:
    """Return the reply with weights that give each part its share. The instances of a part divide it by their own weights."""
    parts = list_parts(reply)
    shares: dict[int, int] = {}
    # If all instances have the weight 0, clients use them equally.
    is_drained = not any(_get_weight(instance) for part in parts for instance in part.instances)
    for split, instances in parts:
        weights = [_get_weight(each) or is_drained for each in instances]
        total = sum(weights) or 1
        for instance, weight in zip(instances, weights, strict=True):
            shares[id(instance)] = (split.weight * weight << 32) // total
    top = max(shares.values(), default=0)

    def scale(instance: CheckServiceNode) -> CheckServiceNode:
        # Rounding up keeps a small share above 0.
        weight = -(-shares[id(instance)] * _TOP_WEIGHT // top)
        return replace(instance, service=replace(instance.service, weights=Weights(weight, weight)))

    return _with_instances(reply, [scale(each) for each in reply.nodes or () if id(each) in shares])


def _filter_part(instances: Sequence[CheckServiceNode], split: QuerySplit) -> list[CheckServiceNode]:
    return filter_matching(instances, QueryService(tags=split.tags))


def _get_weight(instance: CheckServiceNode) -> int:
    weights = instance.service.weights or Weights(1, 1)
    return max(0, weights.warning if any(each.status == WARNING for each in instance.checks) else weights.passing)


def _split_by_health(
    reply: PreparedQueryExecuteResponse, instances: list[CheckServiceNode]
) -> tuple[list[CheckServiceNode], list[CheckServiceNode]]:
    wanted = QueryService(only_passing=reply.only_passing, ignore_check_ids=reply.ignore_check_ids)
    return split_by_health(instances, build_policy(wanted))


def _with_instances(reply: PreparedQueryExecuteResponse, instances: list[CheckServiceNode]) -> PreparedQueryExecuteResponse:
    return replace(reply, nodes=instances, is_panic=reply.is_panic and bool(_split_by_health(reply, instances)[1]))
