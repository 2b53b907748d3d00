"""Decisions: precedence of rules, compared with a naive evaluation of random rules.

Set ACL_RULE_SETS=100000 for a longer run.
"""

from itertools import permutations, product
from random import Random

import pytest

from discovery.acl.authorizer import RESOURCES, Authorizer
from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.decision_log import DecisionLog, ReportingAuthorizer
from discovery.acl.permissions import ACL, INTENTION, KEY, KEYRING, MESH, NODE, OPERATOR, SERVICE, Access
from discovery.acl.rules import InvalidRules, matches_pattern, parse

from . import reference_evaluator as reference
from .reference_evaluator import RULE_SETS

READ, LIST, WRITE = Access.READ, Access.LIST, Access.WRITE


def authorizer(text: str, *, allow_by_default: bool = False) -> Authorizer:
    return Authorizer(parse(text, strict=False).rules, allow_by_default=allow_by_default, key="")


def test_decisions_equal_those_of_a_naive_evaluation() -> None:
    random = Random(1)
    for _ in range(RULE_SETS):
        rules = reference.random_rules(random)
        default = random.random() < 0.3
        compiled = Authorizer(rules, allow_by_default=default, key="")
        for _ in range(8):
            resource = random.choice((*reference.RESOURCES, INTENTION))
            access = random.choice((READ, LIST, WRITE) if resource == KEY else (READ, WRITE))
            name = "" if resource in (ACL, MESH, OPERATOR) else random.choice((*reference.NAMES, "a/b/x", "z"))
            expected = reference.is_allowed(rules, resource, access, name, allow_by_default=default)
            assert compiled.allows(resource, access, name) is expected, (rules, resource, access, name, default)
            tree = reference.is_tree_allowed(rules, access, name, allow_by_default=default)
            assert compiled.allows_tree(access, name) is tree, (rules, access, name, default)


@pytest.mark.parametrize(
    ("rules", "key", "expected"),
    [
        ('key_prefix "a/" { policy = "deny" } key_prefix "a/b/" { policy = "write" }', "a/b/x", True),
        ('key_prefix "a/" { policy = "deny" } key_prefix "a/b/" { policy = "write" }', "a/b", False),
        ('key_prefix "" { policy = "write" } key "db" { policy = "read" }', "db", False),
        ('key_prefix "ab" { policy = "write" }', "abc", True),
        ('key "a" { policy = "deny" } key "a" { policy = "write" }', "a", False),
        ('key "a" { policy = "DENY" } key "a" { policy = "write" }', "a", False),
    ],
)
def test_nearest_rule_decides(rules: str, key: str, *, expected: bool) -> None:
    assert authorizer(rules).allows(KEY, WRITE, key) is expected


def test_tree_needs_prefix_rule_without_weaker_rules_below() -> None:
    assert authorizer('key_prefix "t/" { policy = "write" }').allows_tree(WRITE, "t/")
    assert not authorizer('key_prefix "t/" { policy = "write" } key "t/never" { policy = "read" }').allows_tree(WRITE, "t/")
    assert not authorizer('key "t/" { policy = "write" } key "t/a" { policy = "write" }').allows_tree(WRITE, "t/")


def test_default_policy_allow_excludes_acl() -> None:
    open_by_default = authorizer("", allow_by_default=True)
    assert [name for name in RESOURCES if not open_by_default.allows(name, WRITE, "x")] == [ACL]
    assert not open_by_default.allows(ACL, READ)


def test_mesh_falls_back_to_operator() -> None:
    assert authorizer('operator = "write"').allows(MESH, WRITE)
    assert not authorizer('operator = "write" mesh = "read"').allows(MESH, WRITE)
    assert not authorizer('operator = "write"').allows(KEYRING, READ)


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ('service_prefix "" { policy = "read" intentions = "write" }', True),
        ('service_prefix "" { policy = "read" intentions = "write" } service "a" { policy = "write" }', False),
        ('service "*" { policy = "read" intentions = "write" }', False),
        ("", False),
    ],
)
def test_intentions_of_all_services_need_every_service(rules: str, *, expected: bool) -> None:
    assert authorizer(rules).allows(INTENTION, WRITE, "*") is expected


def test_lists_need_no_filter_if_every_name_is_readable() -> None:
    text = 'service_prefix "" { policy = "read" } service "a" { policy = "write" }'
    assert authorizer(text).allows_all(SERVICE, READ)
    assert not authorizer(text).allows_all(NODE, READ)
    assert not authorizer(text + ' service "b" { policy = "deny" }').allows_all(SERVICE, READ)


def test_tokens_with_same_policies_share_an_authorizer() -> None:
    cache = AuthorizerCache(allow_by_default=False)
    first, second = 'operator = "read"', 'keyring = "read"'
    shared = cache.get([first, second])
    assert cache.get((second, first, second)) is shared
    assert cache.get([first]).key != shared.key
    assert AuthorizerCache(allow_by_default=True).get([first, second]).key != shared.key


def test_stored_policy_with_unknown_resource_keeps_its_other_rules() -> None:
    cache = AuthorizerCache(allow_by_default=True)
    stored = cache.get(['colour = "red" key "a" { policy = "deny" shade = "dark" }'])
    assert not stored.allows(KEY, READ, "a")


def test_unreadable_policy_raises() -> None:
    with pytest.raises(InvalidRules):
        AuthorizerCache(allow_by_default=True).get(["key {"])


def test_patterns_match_like_regular_expressions() -> None:
    patterns = ("*", "a*", "*a", "a*a", "ab*ba", "*a*", "a*a*a", "*a*b*", "*ab*ba*", "*a*a*a*")
    names = ["".join(letters) for length in range(6) for letters in product("ab", repeat=length)]
    for pattern, name in product(patterns, names):
        assert matches_pattern(name, pattern) is bool(reference.to_regex(pattern).fullmatch(name)), (pattern, name)


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ([('key_match "a*"', "deny"), ('key_match "ab*"', "write")], WRITE),
        ([('key_match "*b***"', "write"), ('key_match "a*c"', "read")], READ),
        ([('key_match "a*"', "deny"), ('key_match "*c"', "write")], Access.DENY),
        ([('key_match "a*"', "read"), ('key_match "*c"', "write")], WRITE),
        ([('key_match "abc*"', "write"), ('key_prefix ""', "read")], READ),
    ],
)
def test_most_specific_pattern_decides_unless_a_prefix_matches(rules: list[tuple[str, str]], expected: Access) -> None:
    for order in permutations(rules):
        compiled = authorizer("\n".join(f'{header} {{ policy = "{access}" }}' for header, access in order))
        assert [compiled.allows(KEY, access, "abc") for access in (READ, WRITE)] == [expected >= READ, expected >= WRITE]


def test_other_spelling_does_not_avoid_a_rule_for_intentions() -> None:
    compiled = authorizer('service_prefix "" { policy = "read" } service "web" { policy = "read" intentions = "deny" }')
    assert [compiled.allows(INTENTION, READ, name) for name in ("web", "WEB", "db")] == [False, False, True]


@pytest.mark.parametrize(
    ("header", "is_allowed"),
    [
        *((header, True) for header in ('key_prefix "a"', 'key_prefix "a/b"', 'key "a/b"', 'key_match "*z"')),
        *((header, False) for header in ('key_prefix "b"', 'key "a"')),
    ],
)
def test_part_of_a_tree_needs_a_rule_that_can_match_below_it(header: str, is_allowed: bool) -> None:
    compiled = authorizer(f'{header} {{ policy = "read" }}')
    assert (compiled.allows_part_of_tree(READ, "a/"), compiled.allows_part_of_tree(WRITE, "a/")) == (is_allowed, False)
    assert (compiled.allows_any(READ), compiled.allows_any(WRITE), compiled.allows_any(READ, [NODE])) == (True, False, False)


@pytest.mark.parametrize("default", [False, True])
def test_default_policy_decides_about_connections(default: bool) -> None:
    assert authorizer("", allow_by_default=default).connects_by_default is default


def test_authorizers_that_can_decide_differently_have_different_keys() -> None:
    """Caches share results by this key. The last two sets of policies differ only in where a comment ends."""
    a, b = (f'key "{name}" {{ policy = "read" }}' for name in "ab")
    policies = [[], [a], [b], [a, b], ["#", a], [f"#{a}"]]
    compiled = [AuthorizerCache(allow_by_default=default).get(texts) for default in (False, True) for texts in policies]
    compiled += [ReportingAuthorizer(compiled[0], accessor, DecisionLog(lambda: 0)) for accessor in ("first", "second")]
    assert len({each.key for each in compiled}) == len(compiled)
