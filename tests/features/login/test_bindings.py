"""Permissions that binding rules give to a login."""

from typing import Any

import pytest

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import RequestFailed
from discovery.features.login.methods.attributes import ServiceAccount, from_claims, from_service_account
from discovery.features.login.methods.bindings import bind, check_rule
from discovery.model.acl import (
    AclLink,
    AuthMethod,
    BindingRule,
    NodeIdentity,
    ServiceIdentity,
    TemplatedPolicy,
    TemplateVariables,
)  # fmt: skip
from discovery.tasks.filtering import load_parser

LOGIN = from_claims({"team": "Shop", "user": "ann"}, {"groups": ["dev", "ops"]})


def create_rule(bind_type: str, name: str, selector: str = "", **fields: Any) -> BindingRule:
    return BindingRule(id="r1", bind_type=bind_type, bind_name=name, selector=selector, **fields)


async def test_matching_rules_add_their_permissions() -> None:
    await load_parser()
    rules = [
        create_rule("service", "${value.team}-${ value.user }", 'value.team == "Shop" and "ops" in list.groups'),
        create_rule("node", "${value.user}"),
        create_rule("role", "${value.team}-readers", "value.user matches `^a`"),
        create_rule("policy", "common", "list.groups is not empty"),
        create_rule("templated-policy", "builtin/service", bind_vars=TemplateVariables("${value.user}")),
        create_rule("role", "admins", '"admin" in list.groups'),
        create_rule("role", "unknown", 'value.unknown == "x"'),
    ]
    bindings = bind(rules, LOGIN, "dc1")
    assert bindings.service_identities == [ServiceIdentity("shop-ann")]
    assert bindings.node_identities == [NodeIdentity("ann", "dc1")]
    assert bindings.roles == [AclLink(name="shop-readers")]
    assert bindings.policies == [AclLink(name="common")]
    assert bindings.templated_policies == [TemplatedPolicy("builtin/service", TemplateVariables("ann"))]
    assert bind(rules[-2:], LOGIN, "dc1").is_empty


async def test_service_account_can_be_selected() -> None:
    await load_parser()
    attributes = from_service_account(ServiceAccount("shop", "web", "u1"))
    rule = create_rule("service", "${serviceaccount.name}", "serviceaccount.namespace == shop")
    assert bind([rule], attributes, "dc1").service_identities == [ServiceIdentity("web")]


@pytest.mark.parametrize("name", ["${value.unknown}", "a b", "${value.empty}"])
def test_rule_that_gives_no_valid_name_refuses_login(name: str) -> None:
    attributes = from_claims({"empty": ""}, {})
    with pytest.raises(PermissionDenied, match="Permission denied: binding rule r1: "):
        bind([create_rule("role", "readers"), create_rule("service", name)], attributes, "dc1")


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        (create_rule("service", "${value.team}", "value.team =="), "invalid Binding Rule: Selector is invalid: 1:"),
        (
            create_rule("service", "${value.team}", "foo == 1"),
            'Selector is invalid: Selector "foo" is not valid',
        ),
        (create_rule("service", "${value.user}"), r"unknown variable accessed: value.user \(known: value.team\)"),
        (create_rule("service", "a b"), "invalid name"),
        (create_rule("role", "A B"), "invalid Name"),
        (create_rule("role", "${value.team"), "invalid Name"),
        (create_rule("policy", "${value.team}.x"), "invalid Name"),
        (create_rule("service", ""), "no BindName is set"),
        (create_rule("zap", "a"), 'Invalid Binding Rule: unknown BindType "zap"'),
    ],
)
async def test_rule_that_cannot_work_is_refused(rule: BindingRule, reason: str) -> None:
    method = AuthMethod(name="ci", type="jwt", config={"ClaimMappings": {"team": "team"}, "JWKSURL": "https://x"})
    with pytest.raises(RequestFailed, match=reason):
        await check_rule(rule, method)
    await check_rule(create_rule("service", "${value.team}", 'value.team == "x"'), method)
    await check_rule(create_rule("policy", "builtin/global-read-only"), method)
