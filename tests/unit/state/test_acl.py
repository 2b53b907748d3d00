"""Tests of ACLs in the state: links, secrets, bootstrap, snapshots, memory."""

import sys
import uuid
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model.acl import AclLink, AclPolicy, AclRole, AuthMethod, BindingRule, ServiceIdentity, TokenRow
from discovery.state.containers.chunks import join_chunks
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA

from .commands import acl_commands
from .store_helpers import apply

POLICY = AclPolicy(id=str(uuid.UUID(int=11)), name="readers", rules='key_prefix "" { policy = "read" }')
ROLE = AclRole(id=str(uuid.UUID(int=12)), name="team", policies=[AclLink(POLICY.id)])
METHOD = AuthMethod(name="Minikube", type="kubernetes")


def make_token(number: int = 1, **fields: Any) -> TokenRow:
    return TokenRow(str(uuid.UUID(int=number)), str(uuid.UUID(int=number + 10**6)), **fields)


@pytest.fixture
def store() -> StateStore:
    store = StateStore(SCHEMA)
    apply(store, c.AclSet(policies=[POLICY], roles=[ROLE], auth_methods=[METHOD]))
    return store


def test_token_is_found_by_secret_and_shows_present_names(store: StateStore) -> None:
    token = make_token(policies=(POLICY.id,), roles=(ROLE.id,))
    apply(store, c.AclSet(tokens=[token]), c.AclSet(policies=[replace(POLICY, name="renamed")]))
    found = store.acl.find_token(token.secret)
    assert found is not None
    shown = store.acl.show_token(found)
    assert (shown.policies, shown.roles) == ([AclLink(POLICY.id, "renamed")], [AclLink(ROLE.id, ROLE.name)])
    assert store.acl.find_policy("RENAMED") is not None
    assert store.acl.find_policy(POLICY.name) is None


def test_links_to_deleted_policies_and_roles_disappear(store: StateStore) -> None:
    token = make_token(policies=(POLICY.id,), roles=(ROLE.id,))
    apply(store, c.AclSet(tokens=[token]), c.AclDelete(policies=[POLICY.id]))
    row = store.acl.tokens.rows[token.accessor]
    assert store.acl.linked(row.policies, store.acl.policies) == []
    assert store.acl.show_token(row).policies is None
    assert store.acl.show_role(store.acl.roles.rows[ROLE.id]).policies is None


def test_changed_secret_replaces_the_old_one(store: StateStore) -> None:
    token = make_token()
    apply(store, c.AclSet(tokens=[token]), c.AclSet(tokens=[replace(token, secret="new")]))
    assert store.acl.find_token(token.secret) is None
    assert store.acl.find_token("new") is not None


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (c.AclSet(policies=[replace(POLICY, id="other", name="READERS")]), 'A Policy with Name "READERS" already exists'),
        (c.AclSet(roles=[replace(ROLE, id="other")]), 'A Role with Name "team" already exists'),
        (c.AclSet(tokens=[make_token(5), replace(make_token(6), secret=make_token(5).secret)]), "SecretID is already in use"),
        (c.AclSet(tokens=[make_token(5, auth_method="gone", local=True)]), "No such ACL auth method"),
        (c.AclSet(binding_rules=[BindingRule(id="1", auth_method="gone")]), "does not exist"),
    ],
)
def test_refused_change_leaves_nothing(store: StateStore, command: c.Command, error: str) -> None:
    before = b"".join(store.capture().chunks())
    with pytest.raises(RequestFailed, match=error):
        apply(store, command)
    assert store.acl.find_token(make_token(5).secret) is None
    store.index -= 1
    assert b"".join(store.capture().chunks()) == before


def test_deleted_auth_method_takes_its_rules_and_tokens_along(store: StateStore) -> None:
    tokens = [make_token(number, auth_method="minikube" if number % 2 else "") for number in range(1, 1001)]
    apply(store, c.AclSet(tokens=tokens, binding_rules=[BindingRule(id="1", auth_method="minikube")]))
    apply(store, c.AclDelete(auth_methods=["MINIKUBE"]))
    assert not store.acl.binding_rules.rows
    assert len(store.acl.tokens.rows) == 500


def test_bootstrap_succeeds_once_and_after_each_reset(store: StateStore) -> None:
    assert apply(store, c.AclBootstrap(make_token(1)))
    index = store.index
    with pytest.raises(RequestFailed, match=rf"ACL bootstrap no longer allowed \(reset index: {index}\)") as error:
        apply(store, c.AclBootstrap(make_token(2)))
    assert error.value.status == 403
    with pytest.raises(RequestFailed, match=rf"Invalid bootstrap reset index \(specified 999, reset index: {index}\)"):
        apply(store, c.AclBootstrap(make_token(2), 999))
    apply(store, c.AclBootstrap(make_token(2), index))
    with pytest.raises(RequestFailed, match="Invalid bootstrap reset index"):
        apply(store, c.AclBootstrap(make_token(3), index))


def test_watch_on_a_token_fires_only_for_its_permissions(store: StateStore) -> None:
    token, other = make_token(1, policies=(POLICY.id,)), make_token(2)
    apply(store, c.AclSet(tokens=[token, other]))

    def fires(command: c.Command) -> bool:
        row = store.acl.tokens.rows.get(token.accessor)
        watch, index = store.watches.watch(store.acl.permissions_topics(row)), store.acl.permissions_index(row)
        apply(store, command)
        fired = watch.fired
        assert fired == (store.acl.permissions_index(store.acl.tokens.rows.get(token.accessor)) > index)
        return fired

    assert not fires(c.AclSet(tokens=[other]))
    assert not fires(c.AclDelete(tokens=[other.accessor]))
    assert fires(c.AclSet(tokens=[token]))
    assert fires(c.AclSet(policies=[POLICY]))
    assert fires(c.AclDelete(roles=[ROLE.id]))
    assert fires(c.AclDelete(tokens=[token.accessor]))


def test_snapshot_contains_everything(store: StateStore) -> None:
    token = make_token(policies=(POLICY.id,), expires=7, service_identities=(ServiceIdentity("web"),))
    apply(store, c.AclSet(tokens=[token], binding_rules=[BindingRule(id="1", auth_method="minikube")]))
    apply(store, c.AclBootstrap(make_token(2)))
    restored = StateStore(SCHEMA)
    restored.restore(store.capture().chunks())
    assert b"".join(restored.capture().chunks()) == b"".join(store.capture().chunks())
    assert restored.acl.find_token(token.secret) == store.acl.find_token(token.secret)
    assert restored.acl.expiring == {token.accessor: 7}
    assert restored.acl.bootstrap_index == store.acl.bootstrap_index
    assert restored.acl.find_policy(POLICY.name) == store.acl.find_policy(POLICY.name)


def test_snapshot_without_these_lists_has_no_new_sections() -> None:
    """Servers of older versions can then read it."""
    store = StateStore(SCHEMA)
    apply(store, c.KV("set", "a", b"1"))
    data, sections = b"".join(store.capture().chunks()), set()
    while data:
        sections.add(data[4])
        data = data[5 + int.from_bytes(data[:4], "big") :]
    assert sections <= {0, *range(1, 16), 255}


def test_list_has_no_secrets_and_is_read_in_chunks(store: StateStore) -> None:
    apply(store, c.AclSet(tokens=[make_token(number, local=number % 2 == 0) for number in range(1, 2001)]))
    chunks = store.acl.list_tokens(lambda row: row.local).value
    apply(store, c.AclDelete(tokens=[make_token(2).accessor]))
    found = join_chunks(chunks)
    assert [token.accessor_id for token in found] == [make_token(number).accessor for number in range(2, 2001, 2)]


def test_token_needs_at_most_one_kilobyte(store: StateStore) -> None:
    """Count all objects of a row and its entries in the indexes. Dicts need at most 104 bytes for each entry."""
    token = make_token(policies=(POLICY.id,), description="a token for one of many services", expires=10**18, created=10**18)
    apply(store, c.AclSet(tokens=[token]))
    row = store.acl.find_token(token.secret)
    assert row is not None
    own = (row.accessor, row.secret, row.description, row.policies, row.expires, row.created, row.create_index)
    assert sys.getsizeof(row) + sum(map(sys.getsizeof, own)) + 3 * 104 < 1024
    assert row.policies[0] is store.acl.policies.rows[POLICY.id].id


def test_only_tokens_for_more_than_30_days_without_a_login_are_long_lived() -> None:
    store, day = StateStore(SCHEMA), 86400 * 10**9
    rows = [
        TokenRow("forever", "a", created=day),
        TokenRow("short", "b", created=day, expires=31 * day),
        TokenRow("login", "c", created=day, expires=90 * day, auth_method="jwt"),
        TokenRow("long", "d", created=day, expires=90 * day),
    ]
    store.apply([c.AclSet(tokens=rows)])
    assert (len(store.acl.expiring), store.acl.long_lived) == (3, {"long": 90 * day})
    store.apply([c.AclDelete(tokens=["long"])])
    assert store.acl.long_lived == {}


@given(st.lists(acl_commands, max_size=12))
def test_indexes_match_the_rows_after_any_commands(history: list[c.Command]) -> None:
    """Failed commands are undone, also in the indexes by secret and by name."""
    store = StateStore(SCHEMA)
    store.apply(history)
    acl = store.acl
    assert {row.secret: row.accessor for row in acl.tokens.rows.values()} == acl._accessors
    assert {row.accessor: row.expires for row in acl.tokens.rows.values() if row.expires} == acl.expiring
    assert {row.name.lower(): row.id for row in acl.policies.rows.values()} == acl._policy_ids
    assert {row.name.lower(): row.id for row in acl.roles.rows.values()} == acl._role_ids
