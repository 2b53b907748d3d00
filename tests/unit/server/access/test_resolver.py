"""Tests of the resolver of servers: which secret has which permissions, and when a change takes effect."""

import asyncio
import sys

import pytest
from msgspec.structs import replace

from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import ANONYMOUS_ACCESSOR, EVERYONE, PermissionDenied, TokenUnknown
from discovery.acl.permissions import KEY, NODE, SERVICE, Access
from discovery.acl.rules import InvalidRules
from discovery.acl.settings import AccessOptions
from discovery.model import commands as c
from discovery.model.acl import NodeIdentity, ServiceIdentity, TokenRow
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.server.access.rig import POLICY, Rig, create_resolver
from tests.unit.server.readers import create_reader


def test_everyone_may_do_everything_while_disabled() -> None:
    resolver = create_resolver(create_reader(StateStore(SCHEMA)), AccessOptions(), datacenter="dc1", log=DecisionLog(lambda: 0))
    assert asyncio.run(resolver.resolve("anything")) is EVERYONE


def test_request_without_token_is_anonymous() -> None:
    rig = Rig()
    assert rig.find("").accessor_id == ANONYMOUS_ACCESSOR
    with pytest.raises(PermissionDenied, match="anonymous token lacks permission 'key:read' on \"a\""):
        rig.find("").require(KEY, Access.READ, "a")
    rig.store.apply([c.AclSet(tokens=[TokenRow(ANONYMOUS_ACCESSOR, "anonymous", policies=("p",))])])
    assert rig.find("").authorizer.allows(KEY, Access.WRITE, "a/b")
    assert rig.find("anonymous") is rig.find("")


def test_changes_take_effect_with_the_log_entry() -> None:
    rig = Rig()
    token = rig.add_token(roles=("r",))
    assert rig.writes(token)
    assert rig.writes(token, SERVICE, "db")
    rig.store.apply([c.AclSet(policies=[replace(POLICY, rules="")])])
    assert not rig.writes(token)
    rig.store.apply([c.AclSet(tokens=[replace(token, roles=())])])
    assert not rig.writes(token, SERVICE, "db")
    rig.store.apply([c.AclDelete(tokens=[token.accessor])])
    with pytest.raises(TokenUnknown, match="ACL not found"):
        rig.find(token.secret)


def test_token_is_unknown_from_the_second_of_its_expiry() -> None:
    rig = Rig()
    token = rig.add_token(policies=("p",), expires=1060 * 10**9)
    assert rig.writes(token)
    rig.now = 1059.9
    assert rig.writes(token)
    rig.now = 1060.0
    with pytest.raises(TokenUnknown):
        rig.find(token.secret)


def test_identities_and_policies_of_other_datacenters_have_no_effect() -> None:
    rig = Rig()
    rig.store.apply([c.AclSet(policies=[replace(POLICY, datacenters=["dc2"])])])
    token = rig.add_token(
        policies=("p",),
        node_identities=(NodeIdentity("n1", "dc1"), NodeIdentity("n2", "dc2")),
        service_identities=(ServiceIdentity("web", ["dc2"]),),
    )
    assert not rig.writes(token)
    assert rig.writes(token, NODE, "n1")
    assert not rig.writes(token, NODE, "n2")
    assert not rig.writes(token, SERVICE, "web")


def test_tokens_with_the_same_policies_share_their_authorizer() -> None:
    rig = Rig()
    first, second = rig.add_token(policies=("p",)), rig.add_token(policies=("p",))
    assert rig.find(first.secret) is rig.find(first.secret)
    assert rig.find(first.secret).authorizer is rig.find(second.secret).authorizer


def test_unreadable_policy_closes_the_token() -> None:
    rig = Rig()
    rig.store.apply([c.AclSet(policies=[replace(POLICY, rules="key {")])])
    with pytest.raises(InvalidRules):
        rig.find(rig.add_token(policies=("p",)).secret)


def test_report_mode_allows_and_records() -> None:
    rig = Rig(report_only=True)
    token = rig.add_token()
    assert rig.writes(token)
    assert [refusal.accessor_id for refusal in rig.resolver.log.refusals()] == [token.accessor]


def test_report_mode_allows_and_records_unknown_tokens() -> None:
    rig = Rig(report_only=True)
    assert rig.find("never created").authorizer.allows(KEY, Access.WRITE, "a")
    assert [refusal.accessor_id for refusal in rig.resolver.log.refusals()] == ["unknown"]


def test_permissions_of_deleted_tokens_do_not_accumulate() -> None:
    rig = Rig()
    identities = []
    for _ in range(1000):
        token = rig.add_token(policies=("p",))
        identities.append(rig.resolver.find(token.secret))
        rig.store.apply([c.AclDelete(tokens=[token.accessor])])
    references = [sys.getrefcount(identity) for identity in identities]
    assert sum(count > min(references) for count in references) in range(1, 100)


def test_half_applied_entry_leaves_known_tokens_usable() -> None:
    rig = Rig()
    known = rig.add_token(policies=("p",))
    unused = rig.add_token()
    identity = rig.resolver.find(known.secret)
    rig.progress.applied.clear()
    assert rig.resolver.find(known.secret) is identity
    with pytest.raises(TokenUnknown):
        rig.resolver.find(unused.secret)


@pytest.mark.parametrize("change", ["token", "policy", "role", "restore", "expiry"])
def test_find_never_returns_outdated_permissions(change: str) -> None:
    rig = Rig()
    snapshot = list(rig.store.capture().chunks())
    token = rig.add_token(roles=("r",), expires=1060 * 10**9)
    rig.resolver.find(token.secret)
    rig.progress.applied.clear()
    deletions = {
        "token": c.AclDelete(tokens=[token.accessor]),
        "policy": c.AclDelete(policies=["p"]),
        "role": c.AclDelete(roles=["r"]),
    }
    if change == "restore":
        rig.store.restore(snapshot)
    elif change == "expiry":
        rig.now = 1060.0
    else:
        rig.store.apply([deletions[change]])
    with pytest.raises(TokenUnknown):
        rig.resolver.find(token.secret)


@pytest.mark.parametrize("is_changed_by_entry", [False, True])
def test_watch_created_during_an_entry_misses_no_change(is_changed_by_entry: bool) -> None:
    rig = Rig()
    token = rig.add_token(policies=("p",))
    rig.find(token.secret)
    calls = []
    rig.progress.applied.clear()
    rig.store.apply([c.AclDelete(policies=["p"] if is_changed_by_entry else [])])
    rig.resolver.on_change(token.secret, lambda: calls.append("cancelled"))()
    rig.resolver.on_change(token.secret, lambda: calls.append("changed"))
    rig.progress.applied.set()
    for notify in rig.reader.on_applied:
        notify(rig.store)
    assert calls == ["changed"] * is_changed_by_entry
    rig.store.apply([c.AclDelete(tokens=[token.accessor])])
    assert calls == ["changed"]
