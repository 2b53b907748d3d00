"""Naive evaluation of rules, written from the documentation, and random rules to compare it with."""

import os
import re
from random import Random

from discovery.acl.permissions import ACL, INTENTION, KEY, MESH, NODE, OPERATOR, SERVICE, UNNAMED, Access
from discovery.acl.rules import Match, Rule

NAMES = ("", "a", "ab", "abc", "b", "a/", "a/b", "a/b/c", "*")
PATTERNS = ("*", "a*", "*b", "*/*", "a*b*c", "*a*a*")
RESOURCES = (ACL, KEY, MESH, NODE, OPERATOR, SERVICE)
LEVELS = (Access.DENY, Access.READ, Access.WRITE)
STRENGTH = (Access.DENY, Access.WRITE, Access.LIST, Access.READ)
RULE_SETS = int(os.environ.get("ACL_RULE_SETS", "3000"))


def random_rule(random: Random) -> Rule:
    resource = random.choice(RESOURCES)
    access = random.choice((*LEVELS, Access.LIST) if resource == KEY else LEVELS)
    if resource in UNNAMED:
        return Rule(resource, "", access, Match.PREFIX)
    intentions = random.choice((None, *LEVELS)) if resource == SERVICE else None
    match = random.choice((Match.EXACT, Match.EXACT, Match.PREFIX, Match.PREFIX, Match.PREFIX, Match.PATTERN))
    return Rule(resource, random.choice(PATTERNS if match is Match.PATTERN else NAMES), access, match, intentions)


def random_rules(random: Random) -> list[Rule]:
    return [random_rule(random) for _ in range(random.randrange(7))]


def merge(levels: list[Access]) -> Access:
    return min(levels, key=STRENGTH.index)


def decide(rules: list[Rule], resource: str, name: str) -> Access | None:
    """Return the access of the nearest rule."""
    if resource == INTENTION:
        rules = intention_rules(rules)
    same = [rule for rule in rules if rule.resource == resource]
    exact = [rule.access for rule in same if rule.match is Match.EXACT and rule.name == name]
    if exact:
        return merge(exact)
    prefixes = [rule for rule in same if rule.match is Match.PREFIX and name.startswith(rule.name)]
    if prefixes:
        longest = max(len(rule.name) for rule in prefixes)
        return merge([rule.access for rule in prefixes if len(rule.name) == longest])
    patterns = [rule for rule in same if rule.match is Match.PATTERN and to_regex(rule.name).fullmatch(name)]
    if patterns:
        longest = max(len(rule.name.replace("*", "")) for rule in patterns)
        return merge([rule.access for rule in patterns if len(rule.name.replace("*", "")) == longest])
    return decide(rules, OPERATOR, "") if resource == MESH and not same else None


def to_regex(pattern: str) -> re.Pattern[str]:
    return re.compile(".*".join(map(re.escape, pattern.split("*"))), re.DOTALL)


def intention_rules(rules: list[Rule]) -> list[Rule]:
    """Return rules for intentions that say what the rules for services mean."""
    result = []
    for name, match in {(rule.name, rule.match) for rule in rules if rule.resource == SERVICE}:
        same = [rule for rule in rules if (rule.resource, rule.name, rule.match) == (SERVICE, name, match)]
        stated = [rule.intentions for rule in same if rule.intentions is not None]
        implied = min(merge([rule.access for rule in same]), Access.READ)
        result.append(Rule(INTENTION, name, merge(stated) if stated else implied, match))
    return result


def is_allowed(rules: list[Rule], resource: str, access: Access, name: str, *, allow_by_default: bool) -> bool:
    default = allow_by_default and resource != ACL
    if resource == INTENTION and name == "*":
        return _allows_all_services(intention_rules(rules), access, default=default)
    granted = decide(rules, resource, name)
    return default if granted is None else granted >= access


def _allows_all_services(rules: list[Rule], access: Access, *, default: bool) -> bool:
    whole = [rule.access for rule in rules if rule.match is Match.PREFIX and not rule.name]
    base = whole[0] >= access if whole else default
    each = [rule.access >= access for rule in rules if not whole or rule.match is not Match.PATTERN]
    return base or any(each) if access is Access.READ else base and all(each)


def is_tree_allowed(rules: list[Rule], access: Access, prefix: str, *, allow_by_default: bool) -> bool:
    """Return whether every key that can exist below `prefix` is covered by a prefix rule and no rule rejects one."""
    keys = [rule for rule in rules if rule.resource == KEY]
    prefixes = [rule for rule in keys if rule.match is Match.PREFIX]
    above = decide(prefixes, KEY, prefix)
    covered = allow_by_default if above is None else above >= access
    names = {
        (rule.name, rule.match)
        for rule in keys
        if (above is None if rule.match is Match.PATTERN else rule.name.startswith(prefix))
    }
    below = [merge([rule.access for rule in keys if (rule.name, rule.match) == name]) for name in names]
    return covered and all(level >= access for level in below)
