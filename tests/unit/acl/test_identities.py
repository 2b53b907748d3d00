"""Permissions of built-in policies and of identities."""

from typing import Any

import pytest

from discovery.acl.authorizer import Authorizer
from discovery.acl.identities import (
    GLOBAL_MANAGEMENT,
    GLOBAL_READ_ONLY,
    TEMPLATES,
    agent_recovery_rules,
    check_identities,
    has_service_identity,
    identity_rules,
)
from discovery.acl.permissions import ACL, AGENT, INTENTION, KEY, NODE, OPERATOR, SERVICE, SESSION, Access
from discovery.acl.rules import parse
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.model.acl import AclRole, AclToken, NodeIdentity, ServiceIdentity, TemplatedPolicy, TemplateVariables


def authorizer(*texts: str) -> Authorizer:
    return Authorizer([rule for text in texts for rule in parse(text).rules], allow_by_default=False, key="")


def of_token(datacenter: str = "dc1", **fields) -> Authorizer:
    return authorizer(*(text for _, text in identity_rules(AclToken(**fields), datacenter)))


def test_builtin_policies_cover_every_resource() -> None:
    management, read_only = authorizer(GLOBAL_MANAGEMENT.rules), authorizer(GLOBAL_READ_ONLY.rules)
    for resource in (
        ACL,
        AGENT,
        INTENTION,
        KEY,
        NODE,
        OPERATOR,
        SERVICE,
        SESSION,
        "event",
        "query",
        "keyring",
        "mesh",
        "peering",
    ):
        assert management.allows(resource, Access.WRITE, "x")
        assert read_only.allows(resource, Access.READ, "x")
        assert not read_only.allows(resource, Access.WRITE, "x")
    assert management.allows(INTENTION, Access.WRITE, "*")


def test_service_identity_writes_only_service_and_its_proxy() -> None:
    web = of_token(service_identities=[ServiceIdentity(service_name="web")])
    assert web.allows(SERVICE, Access.WRITE, "web")
    assert web.allows(SERVICE, Access.WRITE, "web-sidecar-proxy")
    assert web.allows(SERVICE, Access.READ, "db")
    assert not web.allows(SERVICE, Access.WRITE, "db")
    assert web.allows(NODE, Access.READ, "n")
    assert not web.allows(NODE, Access.WRITE, "n")


def test_identities_apply_only_in_their_datacenters() -> None:
    service = ServiceIdentity(service_name="web", datacenters=["dc2"])
    node = NodeIdentity(node_name="n1", datacenter="dc1")
    in_dc1 = of_token(service_identities=[service], node_identities=[node])
    in_dc2 = of_token("dc2", service_identities=[service], node_identities=[node])
    assert in_dc1.allows(NODE, Access.WRITE, "n1")
    assert not in_dc1.allows(NODE, Access.READ, "n2")
    assert not in_dc1.allows(AGENT, Access.READ, "n1")
    assert not in_dc1.allows(SERVICE, Access.WRITE, "web")
    assert not in_dc2.allows(NODE, Access.WRITE, "n1")
    assert in_dc2.allows(SERVICE, Access.WRITE, "web")


@pytest.mark.parametrize("name", TEMPLATES)
def test_every_template_has_valid_rules(name: str) -> None:
    policy = TemplatedPolicy(template_name=name, template_variables=TemplateVariables(name='a"b'))
    ((source, text),) = identity_rules(AclToken(templated_policies=[policy]), "dc1")
    assert source == f'templated policy {name} "a\\"b"'
    parse(text)


def test_nomad_client_without_a_name_reads_all_agents() -> None:
    any_client, one_client = (authorizer(TEMPLATES["builtin/nomad-client"].write_rules(name)) for name in ("", "n1"))
    assert any_client.allows(AGENT, Access.READ, "n2")
    assert not any_client.allows(NODE, Access.WRITE, "n2")
    assert not one_client.allows(AGENT, Access.READ, "n2")


def test_recovery_token_is_limited_to_its_agent() -> None:
    recovery = authorizer(agent_recovery_rules("n1"))
    assert recovery.allows(AGENT, Access.WRITE, "n1")
    assert recovery.allows(NODE, Access.READ, "n2")
    assert not recovery.allows(AGENT, Access.READ, "n2")
    assert not recovery.allows(NODE, Access.WRITE, "n1")


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"service_identities": [ServiceIdentity(service_name="web-1_b")]}, ""),
        ({"service_identities": [ServiceIdentity(service_name="a" * 256)]}, ""),
        ({"service_identities": [ServiceIdentity(service_name="a" * 257)]}, "Service identity"),
        ({"service_identities": [ServiceIdentity(service_name="-a")]}, 'Service identity "-a" has an invalid name. Only'),
        ({"service_identities": [ServiceIdentity()]}, "Service identity is missing the service name field on this token"),
        (
            {"service_identities": [ServiceIdentity("a", ["dc1"])]},
            'Service identity "a" cannot specify a list of',
        ),
        (
            {"node_identities": [NodeIdentity("A", "dc1")]},
            "Node identity has an invalid name. Only lowercase alphanumeric characters,",
        ),
        ({"node_identities": [NodeIdentity("a")]}, "Node identity is missing the datacenter field on this token"),
        ({"node_identities": [NodeIdentity("", "dc1")]}, "Node identity is missing the node name field on this token"),
        ({"templated_policies": [TemplatedPolicy("builtin/x")]}, 'no such ACL templated policy with Name "builtin/x"'),
    ],
)
def test_invalid_identity_is_refused(fields: dict, message: str) -> None:
    token = AclToken(**fields)
    if not message:
        check_identities(token, "token", is_local=True)
        return
    with pytest.raises(RequestFailed) as error:
        check_identities(token, "token", is_local=True)
    assert error.value.text.startswith(message)


def with_template(template: str, name: str | None = "web", **fields: Any) -> AclRole:
    variables = None if name is None else TemplateVariables(name)
    return AclRole(templated_policies=[TemplatedPolicy(template, variables, **fields)])


@pytest.mark.parametrize(
    ("role", "applies", "is_web"),
    [
        (with_template("builtin/service"), True, True),
        (with_template("builtin/service", datacenters=["dc2"]), False, True),
        (with_template("builtin/service", "db", datacenters=["dc2", "dc1"]), True, False),
        (with_template("builtin/node"), True, False),
        (with_template("builtin/of-a-later-release"), False, False),
        (AclRole(service_identities=[ServiceIdentity("web")]), True, True),
        (AclRole(service_identities=[ServiceIdentity("db")]), True, False),
    ],
)
def test_identity_applies_only_to_its_datacenters_and_its_service(role: AclRole, applies: bool, is_web: bool) -> None:
    assert (bool(list(identity_rules(role, "dc1"))), has_service_identity(role, "web")) == (applies, is_web)


@pytest.mark.parametrize(
    ("role", "problem"),
    [
        (with_template("builtin/none"), "no such"),
        (with_template("builtin/service", None), "name is required"),
        (with_template("builtin/service", 'a" {'), "validation error"),
        (with_template("builtin/node", "A*"), "validation error"),
    ],
)
def test_template_needs_a_valid_name(role: AclRole, problem: str) -> None:
    with pytest.raises(InvalidRequest, match=problem):
        check_identities(role, "role")
    for valid in (with_template("builtin/service"), with_template("builtin/dns", None)):
        check_identities(valid, "role")
