"""Errors for missing permissions."""

from typing import Any

import pytest

from discovery.acl.authorizer import Authorizer
from discovery.acl.identity import ANONYMOUS_ACCESSOR, Identity, PermissionDenied, TokenUnknown, is_refusal
from discovery.acl.permissions import (
    ACL,
    AGENT,
    INTENTION,
    KEY,
    KEYRING,
    MESH,
    NODE,
    OPERATOR,
    SERVICE,
    SESSION,
    Access,
    Permission,
)
from discovery.acl.rules import parse
from discovery.acl.sharing import is_decided_locally
from discovery.base.errors import DiscoveryError, InvalidRequest, RemoteError, RequestFailed
from discovery.model.rpc import methods
from discovery.model.rpc.requests import Request

WRITE = Access.WRITE


def identity(rules: str = "", accessor: str = "6f", description: str = "") -> Identity:
    return Identity(Authorizer(parse(rules).rules, allow_by_default=False, key=""), accessor, description)


def refusal(token: Identity, *permission) -> str:
    with pytest.raises(PermissionDenied) as error:
        token.require(*permission)
    assert error.value.status == 403
    return error.value.text


def test_refusal_names_permission_and_rule_that_grants_it() -> None:
    assert refusal(identity(description="ci"), SERVICE, WRITE, "web") == (
        "Permission denied: token with AccessorID '6f' lacks permission 'service:write' on \"web\""
        ' (token "ci"; grant it with: service "web" { policy = "write" })'
    )
    assert refusal(identity(), OPERATOR, WRITE) == (
        "Permission denied: token with AccessorID '6f' lacks permission 'operator:write' (grant it with: operator = \"write\")"
    )


def test_refusal_of_anonymous_request_explains_the_token() -> None:
    assert refusal(identity(accessor=ANONYMOUS_ACCESSOR, description="Anonymous Token"), KEY, Access.READ, "a") == (
        "Permission denied: anonymous token lacks permission 'key:read' on \"a\". The anonymous token is used implicitly when a"
        ' request does not specify a token. (grant it with: key "a" { policy = "read" })'
    )


@pytest.mark.parametrize("resource", [ACL, KEYRING])
@pytest.mark.parametrize("access", [Access.READ, WRITE])
def test_refusal_does_not_suggest_to_open_secrets_to_all_clients(resource: str, access: Access) -> None:
    assert "grant it" not in refusal(identity(accessor=ANONYMOUS_ACCESSOR), resource, access)


def test_refusal_by_a_denying_rule_suggests_no_other_rule() -> None:
    assert refusal(identity('key "a" { policy = "deny" }'), KEY, WRITE, "a").endswith('(a rule for key "a" denies it)')
    assert refusal(identity('operator = "deny"'), OPERATOR, WRITE).endswith("(a rule for operator denies it)")
    assert refusal(identity('operator = "deny"'), MESH, WRITE).endswith('(grant it with: mesh = "write")')


@pytest.mark.parametrize("resource", [ACL, AGENT, INTENTION, KEY, KEYRING, MESH, NODE, OPERATOR, SERVICE, SESSION])
@pytest.mark.parametrize("name", ["", "a", "*"])
@pytest.mark.parametrize("access", [Access.READ, WRITE])
def test_suggested_rule_grants_the_permission(resource: str, name: str, access: Access) -> None:
    text = refusal(identity('service "x" { policy = "deny" }'), resource, access, name)
    rule = text.partition("grant it with: ")[2].removesuffix(")").partition(", or ")[0]
    if (resource, access, name) == (INTENTION, WRITE, "*"):
        identity(rule).require(resource, access, name)
    else:
        identity(f'service "x" {{ policy = "deny" }} {rule}').require(resource, access, name)


@pytest.mark.parametrize(("resource", "access"), [(SESSION, WRITE), (SESSION, Access.READ), (AGENT, Access.READ)])
def test_refusal_for_a_machine_also_suggests_a_rule_for_the_next_one(resource: str, access: Access) -> None:
    rule = refusal(identity(), resource, access, "app1").partition("for all nodes with: ")[2].removesuffix(")")
    identity(rule).require(resource, access, "app2")


def test_suggested_rule_for_a_tree_is_a_prefix() -> None:
    error = identity().denial(Permission(KEY, WRITE, "t", is_prefix=True))
    assert error.text.endswith('lacks permission \'key:write\' on "t" (grant it with: key_prefix "t" { policy = "write" })')


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (TokenUnknown(), True),
        (RemoteError("rpc error: Permission denied"), True),
        (RequestFailed("Permission denied"), False),
        (RequestFailed("No cluster leader"), False),
        (InvalidRequest('unknown key "Permission denied"'), False),
    ],
)
def test_refusal_is_recognized_by_its_kind(error: DiscoveryError, expected: bool) -> None:
    assert is_refusal(error) is expected


@pytest.mark.parametrize("requested", ["", "other", "secret"])
def test_refusal_contains_a_stored_name_only_if_it_was_requested(requested: str) -> None:
    with pytest.raises(PermissionDenied) as raised:
        Identity(Authorizer([], allow_by_default=False, key=""), "a").require_stored(KEY, Access.READ, "secret", requested)
    assert ("secret" in raised.value.text) is (requested == "secret")


@pytest.mark.parametrize(
    ("method", "datacenter", "expected"),
    [
        (methods.KVS_GET, "", True),
        (methods.KVS_GET, "dc1", True),
        (methods.KVS_GET, "dc2", False),
        (methods.PREPARED_QUERY_EXECUTE, "dc1", False),
    ],
)
def test_identity_decides_alone_only_in_its_own_datacenter(method: Any, datacenter: str, expected: bool) -> None:
    assert is_decided_locally(method, Request(datacenter=datacenter), "dc1") is expected
