"""Explanations of decisions: the rule that decided, its origin, and the rules that it overrides.

`Authorizer` is fast and does not store where its rules come from. This module evaluates the same rules again with their origin.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from discovery.model.acl_explanation import Explanation, RuleOrigin

from .authorizer import (
    ALL_SERVICES,
    CASE_INSENSITIVE,
    FALLBACKS,
    Authorizer,
    fold_letters,
    stronger,
)
from .authorizer_cache import parse_stored
from .permissions import ACL, INTENTION, SERVICE, Access, Permission
from .rules import Match, Rule, count_fixed_characters, granting_rule, matches_pattern, quote

_EXACT: Final = float("inf")
_PATTERN: Final = 1e9
"""Amount that is subtracted from the precedence of a pattern, so that every prefix rule ranks above every pattern."""
_EVERY_SERVICE: Final = Rule(SERVICE, "", Access.READ, Match.PREFIX).header


class Source(msgspec.Struct, frozen=True):
    """Text of a policy or identity that applies to a token, and the role through which the token has it, if any."""

    policy: str
    rules: str
    role: str = ""


class _Sourced(NamedTuple):
    """Rule with its origin, and the access that it grants to the requested resource."""

    rule: Rule
    source: Source
    access: Access

    @property
    def nearness(self) -> float:
        """Precedence of the rule: exact rules rank highest, then longer prefixes, then patterns. The highest value decides."""
        if self.rule.match is Match.PATTERN:
            return count_fixed_characters(self.rule.name) - _PATTERN
        return len(self.rule.name) if self.rule.match is Match.PREFIX else _EXACT

    def matches(self, name: str) -> bool:
        if self.rule.match is Match.PATTERN:
            return matches_pattern(name, self.rule.name)
        return name.startswith(self.rule.name) if self.rule.match is Match.PREFIX else name == self.rule.name


def explain(sources: Iterable[Source], permission: Permission, *, allow_by_default: bool) -> Explanation:
    """Return the decision about a permission, with its cause. Raises `InvalidRules` if a policy cannot be read."""
    rules = [(rule, source) for source in sources for rule in parse_stored(source.rules)]
    candidates = _select(rules, permission.resource)
    if permission.resource == INTENTION and permission.name == ALL_SERVICES:
        decisive = _decide_for_all_services(candidates, permission.access)
    else:
        candidates = [candidate for candidate in candidates if candidate.matches(permission.name)]
        nearest = max((candidate.nearness for candidate in candidates), default=_EXACT)
        decisive = _find_strongest([candidate for candidate in candidates if candidate.nearness == nearest])
    if permission.resource in CASE_INSENSITIVE and (decisive.access >= permission.access if decisive else allow_by_default):
        folded = _find_decisive_without_case(_select(rules, permission.resource), permission.name)
        if folded is not None and folded.access < permission.access and permission.name != ALL_SERVICES:
            decisive = folded
    if decisive is None:
        allowed = allow_by_default and permission.resource != ACL
        cause = f"no rule matches, and the default is {'allow' if allowed else 'deny'}"
        overridden = []
    else:
        allowed = decisive.access >= permission.access
        cause = f"{decisive.rule.header} grants {_level(decisive.access)}"
        overridden = [_describe(other, _reason(other, decisive)) for other in candidates if other is not decisive]
    grant = granting_rule(permission)
    with_grant = Authorizer([*(rule for rule, _ in rules), grant], allow_by_default=allow_by_default, key="")
    is_useful = not allowed and with_grant.allows(permission.resource, permission.access, permission.name)
    return Explanation(
        allow=allowed,
        summary=f"{permission}{f' on {quote(permission.name)}' if permission.name else ''}: {cause}",
        decided_by=None if decisive is None else _describe(decisive),
        overridden=overridden,
        grant=str(grant) if is_useful else "",
    )


def _select(rules: Sequence[tuple[Rule, Source]], resource: str) -> list[_Sourced]:
    """Return the rules for a resource. Rules for services also apply to their intentions."""
    if resource != INTENTION:
        found = [_Sourced(rule, source, rule.access) for rule, source in rules if rule.resource == resource]
        return found or (_select(rules, FALLBACKS[resource]) if resource in FALLBACKS else [])
    services = [(rule, source) for rule, source in rules if rule.resource == SERVICE]
    stated = {rule.header for rule, _ in services if rule.intentions is not None}
    return [
        _Sourced(rule, source, rule.intention_access)
        for rule, source in services
        if rule.intentions is not None or rule.header not in stated
    ]


def _find_decisive_without_case(candidates: Iterable[_Sourced], name: str) -> _Sourced | None:
    """Return the rule that decides about `name` if the letter case is ignored."""
    matching = [
        each
        for each in candidates
        if each._replace(rule=msgspec.structs.replace(each.rule, name=fold_letters(each.rule.name))).matches(fold_letters(name))
    ]
    nearest = max((candidate.nearness for candidate in matching), default=_EXACT)
    return _find_strongest(candidate for candidate in matching if candidate.nearness == nearest)


def _find_strongest(candidates: Iterable[_Sourced]) -> _Sourced | None:
    """Return the rule that wins among rules for the same name, or None if `candidates` is empty."""
    result = None
    for candidate in candidates:
        if result is None or stronger(result.access, candidate.access) is not result.access:
            result = candidate
    return result


def _decide_for_all_services(candidates: Iterable[_Sourced], access: Access) -> _Sourced | None:
    """Return the rule that decides about access to an intention for all services (`*`).

    Reading is allowed if the token may read the intentions of any service. Writing needs that access for every service.
    """
    names: dict[str, list[_Sourced]] = {}
    for candidate in candidates:
        names.setdefault(candidate.rule.header, []).append(candidate)
    whole = _find_strongest(names.get(_EVERY_SERVICE, ()))
    for same in names.values():
        rule = _find_strongest(same)
        is_effective = rule is not None and (whole is None or rule.rule.match is not Match.PATTERN)
        if rule is not None and is_effective and (rule.access >= access) is (access is Access.READ):
            return rule
    return whole


def _reason(candidate: _Sourced, decisive: _Sourced) -> str:
    """Return a text that explains why the rule `decisive` overrides the rule `candidate`."""
    if candidate.nearness == decisive.nearness:
        if candidate.access is decisive.access:
            return "another rule for the same name grants the same"
        return f"for the same name, {_level(decisive.access)} overrides {_level(candidate.access)}"
    if decisive.rule.match is Match.EXACT:
        return "a rule for exactly this name overrides all others"
    if candidate.rule.match is Match.PATTERN:
        return "a prefix or a more specific pattern overrides this pattern"
    return "a longer prefix overrides a shorter one"


def _describe(item: _Sourced, reason: str = "") -> RuleOrigin:
    return RuleOrigin(str(item.rule), item.source.policy, item.source.role, item.rule.line, reason)


def _level(access: Access) -> str:
    return access.name.lower()
