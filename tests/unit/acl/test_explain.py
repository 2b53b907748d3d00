"""Explanations of decisions."""

from random import Random

import pytest

from discovery.acl.authorizer import Authorizer
from discovery.acl.explain import Source, explain
from discovery.acl.permissions import ACL, INTENTION, KEY, MESH, OPERATOR, SERVICE, Access, Permission
from discovery.acl.rules import parse
from discovery.model.acl_explanation import Explanation, RuleOrigin

from . import reference_evaluator as reference
from .reference_evaluator import RULE_SETS

WRITE = Access.WRITE


def test_explanation_equals_decision() -> None:
    random = Random(2)
    for _ in range(RULE_SETS // 3):
        rules = reference.random_rules(random)
        middle = random.randrange(len(rules) + 1)
        sources = [Source(name, "\n".join(map(str, part))) for name, part in (("a", rules[:middle]), ("b", rules[middle:]))]
        default = random.random() < 0.3
        stored = [rule for source in sources for rule in parse(source.rules, strict=False).rules]
        authorizer = Authorizer(stored, allow_by_default=default, key="")
        for _ in range(4):
            resource = random.choice((*reference.RESOURCES, INTENTION))
            name = "" if resource in (ACL, MESH, OPERATOR) else random.choice((*reference.NAMES, "a/b/x", "z"))
            permission = Permission(resource, random.choice((Access.READ, WRITE)), name)
            explanation = explain(sources, permission, allow_by_default=default)
            assert explanation.allow is authorizer.allows(resource, permission.access, name), (rules, permission)
            if explanation.grant:
                granted = Authorizer([*stored, *parse(explanation.grant).rules], allow_by_default=default, key="")
                assert granted.allows(resource, permission.access, name)


@pytest.mark.parametrize(
    ("rules", "resource", "name", "allowed"),
    [
        ('service_prefix "" { policy = "write" } service "vault" { policy = "deny" }', SERVICE, "VAULT", False),
        ('service_prefix "" { policy = "write" } service "Vault" { policy = "read" }', SERVICE, "vault", False),
        ('service_prefix "" { policy = "write" } service "vault" { policy = "deny" }', SERVICE, "WEB", True),
        ('node_prefix "" { policy = "write" } node_prefix "ü-" { policy = "deny" }', "node", "Ü-1", False),
        ('session_prefix "a" { policy = "write" } session "ab" { policy = "deny" }', "session", "aB", False),
        ('service "web" { policy = "write" }', SERVICE, "WEB", False),
        ('service "Web" { policy = "write" } service "db" { policy = "read" }', SERVICE, "Web", True),
        ('key_prefix "" { policy = "write" } key "a" { policy = "deny" }', KEY, "A", True),
    ],
)
def test_other_spelling_neither_avoids_a_rule_nor_gains_from_one(rules: str, resource: str, name: str, allowed: bool) -> None:
    assert Authorizer(parse(rules).rules, allow_by_default=False, key="").allows(resource, WRITE, name) is allowed
    assert explain([Source("p", rules)], Permission(resource, WRITE, name), allow_by_default=False).allow is allowed


def test_explanation_names_policy_role_and_overridden_rules() -> None:
    sources = [
        Source("team", '# all\nservice_prefix "" { policy = "write" }'),
        Source("readers", 'service "db" { policy = "read" }', role="ops"),
    ]
    explanation = explain(sources, Permission(SERVICE, WRITE, "db"), allow_by_default=False)
    assert explanation == Explanation(
        allow=False,
        summary='service:write on "db": service "db" grants read',
        decided_by=RuleOrigin('service "db" { policy = "read" }', "readers", "ops", 1),
        overridden=[
            RuleOrigin(
                'service_prefix "" { policy = "write" }',
                "team",
                line=2,
                reason="a rule for exactly this name overrides all others",
            )
        ],
        grant='service "db" { policy = "write" }',
    )


def test_explanation_without_rule_names_default_and_grant() -> None:
    explanation = explain([], Permission(KEY, WRITE, "a"), allow_by_default=False)
    assert explanation.summary == 'key:write on "a": no rule matches, and the default is deny'
    assert explanation.decided_by is None
    assert explanation.grant == 'key "a" { policy = "write" }'


def test_explanation_suggests_no_rule_against_denial_of_same_name() -> None:
    sources = [Source("p", 'key "a" { policy = "deny" }'), Source("q", 'key "a" { policy = "write" }')]
    explanation = explain(sources, Permission(KEY, WRITE, "a"), allow_by_default=True)
    assert not explanation.allow
    assert explanation.grant == ""
    assert explanation.overridden is not None
    assert explanation.overridden[0].reason == "for the same name, deny overrides write"
