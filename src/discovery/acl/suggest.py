"""Suggestion of a small policy that grants the permissions that recorded requests have needed."""

import heapq
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from .authorizer import ALL_SERVICES, FALLBACKS
from .permissions import INTENTION, NODE, SERVICE, UNNAMED, Access, Permission
from .rules import Match, Rule

_MIN_COMBINED: Final = 3
"""Minimum number of names with a common prefix for which one prefix rule replaces the single rules."""
_PARENT: Final = re.compile(r".*[/._:-](?=.)", re.DOTALL)
"""Pattern that matches a name up to and including its last separator, such as `app/db/` in `app/db/host`."""
_READ_AS_A_WHOLE: Final = frozenset({NODE, SERVICE})
"""Resources for which a rule may let a token read everything, because services need to find each other."""

_Name = tuple[str, bool]
"""Name of an object, and whether it stands for all names that begin with it."""
_EVERYTHING: Final[_Name] = ("", True)


def suggest(permissions: Iterable[Permission]) -> str:
    """Return the text of a policy that grants these permissions, without redundant rules.

    Three or more names with a common prefix get one prefix rule, so the policy may grant more than was needed.
    """
    needs: defaultdict[str, dict[_Name, Access]] = defaultdict(dict)
    for permission in permissions:
        name = "" if permission.resource in UNNAMED else permission.name
        _need(needs[permission.resource], (name, permission.is_prefix or not name), permission.access)
    intentions = needs.pop(INTENTION, {})
    for resource, fallback in FALLBACKS.items():
        if resource in needs and needs[fallback].get(_EVERYTHING, Access.DENY) >= needs[resource][_EVERYTHING]:
            del needs[resource]
    services = needs.pop(SERVICE, {})
    rules = [rule for resource, names in needs.items() for rule in _cover(resource, names)]
    rules += _cover_services(services, {name: access for (name, _), access in intentions.items()})
    return "\n".join(sorted(map(str, rules)))


def _match(is_prefix: bool) -> Match:
    return Match.PREFIX if is_prefix else Match.EXACT


def _need(names: dict[_Name, Access], name: _Name, access: Access) -> None:
    names[name] = max(access, names.get(name, Access.DENY))


def _cover_services(services: dict[_Name, Access], intentions: dict[str, Access]) -> Iterator[Rule]:
    """Yield the rules for services and their intentions. Permission to read a service includes reading its intentions."""
    writes_all = Access.WRITE in (intentions.get(ALL_SERVICES), intentions.get(""))
    writable = {name for name, access in intentions.items() if access is Access.WRITE and not writes_all}
    if writes_all:
        _need(services, _EVERYTHING, Access.READ)
    for name in intentions.keys() - {ALL_SERVICES}:
        _need(services, (name, not name), Access.READ)
    if ALL_SERVICES in intentions and not services:
        _need(services, _EVERYTHING, Access.READ)
    for name in writable:
        yield Rule(SERVICE, name, services.pop((name, not name)), _match(not name), Access.WRITE)
    for rule in _cover(SERVICE, services):
        yield Rule(SERVICE, rule.name, rule.access, rule.match, Access.WRITE if writes_all else None)


def _cover(resource: str, names: dict[_Name, Access]) -> Iterator[Rule]:
    """Yield rules that grant at least the needed access to each name of a resource.

    A name gets no rule if a prefix with higher access already covers it, because the more specific rule would reduce that access.
    """
    covered: set[str] = set()
    for access in (Access.WRITE, Access.LIST, Access.READ):
        needed = {name for name, level in names.items() if level is access}
        may_be_empty = access is Access.READ and resource in _READ_AS_A_WHOLE
        combined = _combine(_remove_covered(needed, covered), may_be_empty=may_be_empty)
        yield from (Rule(resource, name, access, _match(is_prefix)) for name, is_prefix in combined)
        covered |= {name for name, is_prefix in combined if is_prefix}


def _remove_covered(names: set[_Name], prefixes: set[str]) -> set[_Name]:
    lengths = {len(prefix) for prefix in prefixes}
    return {item for item in names if not any(item[0][:length] in prefixes for length in lengths)}


def _combine(names: set[_Name], *, may_be_empty: bool) -> set[_Name]:
    """Replace each group of `_MIN_COMBINED` or more names with a common prefix by that prefix, longest prefixes first.

    Names that a prefix in the result already covers are dropped. With `may_be_empty`, names may also be combined into the empty
    prefix, which matches everything.
    """
    groups: defaultdict[str, set[_Name]] = defaultdict(set)
    queue: list[tuple[int, str]] = []

    def add(prefix: str, members: set[_Name]) -> None:
        if prefix not in groups:
            heapq.heappush(queue, (-len(prefix), prefix))
        groups[prefix] |= members

    for name, is_prefix in names:
        add(_parent(name), {(name, is_prefix)})
    members: set[_Name] = set()
    while queue:
        prefix = heapq.heappop(queue)[1]
        members = groups.pop(prefix)
        if len(members) >= _MIN_COMBINED and (prefix or may_be_empty):
            members = {(prefix, True)}
        if prefix:
            add(_parent(prefix), members)
    return _remove_nested(members)


def _remove_nested(names: set[_Name]) -> set[_Name]:
    """Return `names` without the names that another prefix in the set already covers."""
    prefixes = {name for name, is_prefix in names if is_prefix}
    lengths = {len(prefix) for prefix in prefixes}
    return {
        (name, is_prefix)
        for name, is_prefix in names
        if not any(name[:length] in prefixes for length in lengths if not is_prefix or length < len(name))
    }


def _parent(name: str) -> str:
    match = _PARENT.match(name)
    return match[0] if match else ""
