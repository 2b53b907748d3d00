"""The rule that selects which instances of a service a lookup returns. Every interface calls `select_instances`.

1. Unhealthy instances are omitted. If the name is exclusive, only its holder remains, without steps 2 and 3 (`exclusive.py`).
2. *Panic:* if the healthy fraction of the whole service is below its `panic_threshold`, they are returned after all. Tags and
   filters do not change that decision, or a lookup of a dead release would look healthy (`narrowing.py`).
3. Otherwise, a service with `prefer_zone` gets only the instances in the caller's zone, if that zone has enough capacity.

These settings are part of the metadata of the instances, which servers of every release and of Consul store unchanged. The Python
client has its own copy of steps 1 and 2, and `tests/agents/catalog/test_selection.py` compares all interfaces.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from enum import Enum, auto
from typing import Final, NamedTuple

from discovery.base.identifiers import fold
from discovery.model.records import FAILING, PASSING, WARNING, CheckServiceNode, Locality, shows_maintenance
from discovery.model.rpc.requests import Panic
from discovery.model.selection.exclusive import EXCLUSIVE_KEY, HOLDER, TRUE_TEXTS, find_holder, is_exclusive
from discovery.syntax.go_text import go_quote

PANIC_KEY: Final = "panic_threshold"
ZONE_KEY: Final = "prefer_zone"
_FALSE: Final = frozenset({"0", "f", "F", "false", "False", "FALSE"})


class Policy(NamedTuple):
    """What a caller accepts. `ignored_checks` has lowercase IDs."""

    only_passing: bool = False
    ignored_checks: frozenset[str] = frozenset()
    locality: Locality | None = None
    """Place of the caller. Without a zone, none is preferred."""
    find_usable: Callable[[list[CheckServiceNode]], Iterable[CheckServiceNode]] = iter
    """Returns the healthy instances that the caller can use, such as for their address. Only those make a zone large enough."""


class Omission(Enum):
    UNHEALTHY = auto()
    OTHER_ZONE = auto()
    STANDBY = auto()


class ZoneDecision(Enum):
    """Result of the zone preference. The values complete the sentence "DNS returns ..."."""

    PREFERRED = "only the instances in this agent's zone"
    EXCLUSIVE = "only the holder of the exclusive name, in any zone"
    NO_CALLER_ZONE = "all zones, because only a client agent with a zone prefers one, and only in its own datacenter"
    NOT_UNANIMOUS = f"all zones, because some healthy instances do not set {ZONE_KEY}"
    PANIC = f"all zones, because the service is below its {PANIC_KEY}"
    UNKNOWN_ZONE = "all zones, because a healthy instance has no zone"
    TOO_SMALL = "all zones, because this agent's zone has less than half the average weight of healthy instances per zone"


class Selection(NamedTuple):
    """Instances that a lookup returns, in their original order, and the others by reason. `is_panic`: some are unhealthy."""

    instances: list[CheckServiceNode]
    is_panic: bool = False
    omitted: Mapping[Omission, list[CheckServiceNode]] = {}
    zone: ZoneDecision = ZoneDecision.NO_CALLER_ZONE


def select_instances(matching: Sequence[CheckServiceNode], policy: Policy, panic: Panic | None = None) -> Selection:
    """Select from the instances that match a lookup. Unless they are the whole service, pass the service's `panic`."""
    healthy, unhealthy = split_by_health(matching, policy)
    if is_exclusive(matching):
        # A terminating gateway has no mark. It leads to a holder outside the mesh.
        mark = HOLDER if find_holder(matching) else ""
        chosen = [each for each in healthy if each.exclusive == mark][:1]
        others = [each for each in healthy if not chosen or each is not chosen[0]]
        return Selection(chosen, False, {Omission.UNHEALTHY: unhealthy, Omission.STANDBY: others}, ZoneDecision.EXCLUSIVE)
    if unhealthy and panic is None:
        panic = decide_panic(matching, policy.ignored_checks)
    if panic is not None and (panic.only_passing if policy.only_passing else panic.with_warnings):
        drained = _list_drained(unhealthy)
        excluded = set(map(id, drained))
        eligible = [each for each in matching if id(each) not in excluded]
        return Selection(eligible, len(drained) < len(unhealthy), {Omission.UNHEALTHY: drained}, ZoneDecision.PANIC)
    decision = _decide_zone(healthy, policy)
    if decision is not ZoneDecision.PREFERRED or policy.locality is None:
        return Selection(healthy, False, {Omission.UNHEALTHY: unhealthy}, decision)
    near: list[CheckServiceNode] = []
    far: list[CheckServiceNode] = []
    for each in healthy:
        (near if _is_same_zone(find_locality(each), policy.locality) else far).append(each)
    return Selection(near, False, {Omission.UNHEALTHY: unhealthy, Omission.OTHER_ZONE: far}, decision)


def decide_panic(service: Sequence[CheckServiceNode], ignored_checks: frozenset[str] = frozenset()) -> Panic | None:
    """Decide on panic from all instances of a service. Return None if it has no threshold."""
    threshold = find_threshold(service)
    if not threshold:
        return None

    def is_below(*, only_passing: bool) -> bool:
        healthy, unhealthy = split_by_health(service, Policy(only_passing, ignored_checks))
        failing = len(unhealthy) - len(_list_drained(unhealthy))
        return failing > 0 and len(healthy) / (len(healthy) + failing) < threshold

    return Panic(is_below(only_passing=False), is_below(only_passing=True))


def _list_drained(unhealthy: list[CheckServiceNode]) -> list[CheckServiceNode]:
    """Return the instances in maintenance. An operator has removed them on purpose, so panic neither counts nor returns them."""
    return [each for each in unhealthy if any(map(shows_maintenance, each.checks))]


def split_by_health(
    instances: Sequence[CheckServiceNode], policy: Policy
) -> tuple[list[CheckServiceNode], list[CheckServiceNode]]:
    """Return the instances whose checks `policy` accepts or ignores, and the others. Node checks count too."""
    only_passing = policy.only_passing
    healthy = []
    unhealthy = []
    # `all` with a generator takes four times as long.
    for instance in instances:
        for check in instance.checks:
            is_rejected = check.status != PASSING and (only_passing or check.status in FAILING)
            if is_rejected and not (policy.ignored_checks and fold(check.check_id) in policy.ignored_checks):
                unhealthy.append(instance)
                break
        else:
            healthy.append(instance)
    return healthy, unhealthy


def is_valid_threshold(threshold: float) -> bool:
    return 0 <= threshold <= 1


def find_threshold(instances: Sequence[CheckServiceNode]) -> float:
    """Return the highest panic threshold of the instances. A value that is not a number from 0 to 1 counts as 0."""
    texts = {meta[PANIC_KEY] for each in instances if (meta := each.service.meta) and PANIC_KEY in meta}
    return max([_parse_threshold(text) or 0.0 for text in texts], default=0.0)


def _parse_threshold(text: str) -> float | None:
    with suppress(ValueError):
        if is_valid_threshold(threshold := float(text)):
            return threshold
    return None


def find_meta_warnings(meta: Mapping[str, str] | None) -> Iterator[str]:
    """Yield a warning for each key that selects instances, but has the wrong case or value. Like Consul, we accept it."""
    meta = meta or {}
    for key in meta:
        if key != key.lower() and key.lower() in (EXCLUSIVE_KEY, ZONE_KEY, PANIC_KEY):
            yield f'Meta.{key} has no effect: keys are case-sensitive, expected "{key.lower()}"'
    for key in (EXCLUSIVE_KEY, ZONE_KEY):
        if (text := meta.get(key)) and text not in TRUE_TEXTS | _FALSE:
            yield f'Meta.{key} has no effect: it is {go_quote(text[:40])}, expected "true" or "false"'
    if (text := meta.get(PANIC_KEY)) and _parse_threshold(text) is None:
        yield f"Meta.{PANIC_KEY} has no effect: it is {go_quote(text[:40])}, expected a number from 0 to 1"


def prefers_zone(instance: CheckServiceNode) -> bool:
    return (instance.service.meta or {}).get(ZONE_KEY) in TRUE_TEXTS


def find_locality(instance: CheckServiceNode) -> Locality:
    """Return the place of an instance. Each field is its service's, or else its node's."""
    own = instance.service.locality or Locality()
    node = instance.node.locality or Locality()
    return Locality(own.region or node.region, own.zone or node.zone or (instance.node.meta or {}).get("zone", ""))


def _is_same_zone(first: Locality, second: Locality) -> bool:
    return first.zone == second.zone and (first.region == second.region or not (first.region and second.region))


def _decide_zone(healthy: list[CheckServiceNode], policy: Policy) -> ZoneDecision:
    if policy.locality is None or not policy.locality.zone:
        return ZoneDecision.NO_CALLER_ZONE
    # This stops at the first instance of a service that has not opted in.
    if not all(map(prefers_zone, healthy)):
        return ZoneDecision.NOT_UNANIMOUS
    if not all(find_locality(each).zone for each in healthy):
        return ZoneDecision.UNKNOWN_ZONE
    weights: Counter[Locality] = Counter()
    for each in policy.find_usable(healthy):
        if (weight := _find_weight(each)) > 0:
            weights[find_locality(each)] += weight
    near = sum(weight for place, weight in weights.items() if _is_same_zone(place, policy.locality))
    # A zone without a region is the same as one of that name with a region.
    qualified = {each.zone for each in weights if each.region}
    zone_count = sum(bool(each.region) or each.zone not in qualified for each in weights)
    return ZoneDecision.PREFERRED if near and 2 * near * zone_count >= weights.total() else ZoneDecision.TOO_SMALL


def _find_weight(instance: CheckServiceNode) -> int:
    """Return the current weight of a healthy instance."""
    if (weights := instance.service.weights) is None:
        return 1
    return weights.warning if any(each.status == WARNING for each in instance.checks) else weights.passing


def has_tags(tags: Sequence[str], wanted: Set[str]) -> bool:
    """Return whether `tags` contains every tag of `wanted`, ignoring case. `wanted` must be in lower case."""
    return not wanted or wanted <= {fold(tag) for tag in tags}


def has_meta(meta: Mapping[str, str] | None, wanted: Mapping[str, str] | None) -> bool:
    """Return whether `meta` contains every pair of `wanted`."""
    if not wanted:
        return True
    return meta is not None and all(meta.get(key) == value for key, value in wanted.items())
