"""Suggested policies."""

from random import Random

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import ACL, INTENTION, KEY, MESH, NODE, OPERATOR, SERVICE, Access, Permission
from discovery.acl.rules import Rule, parse
from discovery.acl.suggest import suggest

from .reference_evaluator import RULE_SETS

READ, LIST, WRITE = Access.READ, Access.LIST, Access.WRITE


def refused(rules: list[Rule], permissions: list[Permission]) -> list[Permission]:
    authorizer = Authorizer(rules, allow_by_default=False, key="")
    return [
        needed
        for needed in permissions
        if not (
            authorizer.allows_tree(needed.access, needed.name)
            if needed.is_prefix
            else authorizer.allows(needed.resource, needed.access, needed.name)
        )
    ]


def random_permission(random: Random) -> Permission:
    resource = random.choice((ACL, INTENTION, KEY, KEY, KEY, MESH, NODE, OPERATOR, SERVICE, SERVICE))
    access = random.choice((READ, LIST, WRITE) if resource == KEY else (READ, WRITE))
    if resource in (ACL, MESH, OPERATOR):
        return Permission(resource, access)
    if resource == INTENTION and random.random() < 0.1:
        return Permission(resource, access, "*")
    name = "".join(random.choice(("a", "b", "a/", "b-", "c")) for _ in range(random.randrange(5)))
    return Permission(resource, access, name, is_prefix=resource == KEY and random.random() < 0.1)


def test_suggested_policy_is_sufficient_and_has_no_unnecessary_rule() -> None:
    random = Random(3)
    for _ in range(RULE_SETS // 3):
        needed = [random_permission(random) for _ in range(random.randrange(1, 25))]
        policy = parse(suggest(needed))
        rules = list(policy.rules)
        assert refused(rules, needed) == [], (policy, needed)
        for rule in rules:
            assert refused([other for other in rules if other is not rule], needed), (rule, policy, needed)


def test_names_with_common_prefix_are_combined() -> None:
    needed = [Permission(KEY, READ, f"app/{name}") for name in ("a", "b", "c/d")]
    needed += [Permission(KEY, WRITE, "app/lock"), Permission(KEY, READ, "other/a"), Permission(SERVICE, WRITE, "web")]
    needed += [Permission(SERVICE, READ, name) for name in ("web", "db", "cache", "queue")]
    assert suggest(needed).splitlines() == [
        'key "app/lock" { policy = "write" }',
        'key "other/a" { policy = "read" }',
        'key_prefix "app/" { policy = "read" }',
        'service "web" { policy = "write" }',
        'service_prefix "" { policy = "read" }',
    ]


def test_keys_are_never_combined_into_everything() -> None:
    assert "key_prefix" not in suggest(Permission(KEY, READ, name) for name in "abcdefgh")
