"""Permissions at the time when the log is applied."""

from contextlib import nullcontext
from itertools import combinations

import pytest

from discovery.features.etcd.state import errors, snapshot
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.authorization import KeyRanges
from discovery.features.etcd.state.store import EtcdStore

from .helpers import Store, etcd_of

ANN = o.Caller("ann", login_revision=7)


@pytest.fixture
def store() -> Store:
    created = Store()
    changes: list[o.AuthChange] = [
        *(o.UserAdd(name, b"hash") for name in ("root", "ann")),
        o.RoleAdd("app"),
        o.RoleGrantPermission("app", o.Permission(o.READ_WRITE, b"a", b"b")),
        o.UserGrantRole("root", "root"),
        o.UserGrantRole("ann", "app"),
        o.AuthEnable(b"key"),
    ]
    for change in changes:
        assert isinstance(created.write(change), o.Done)
    return created


def test_union_of_ranges_agrees_with_sets_of_keys() -> None:
    bounds = [b"a", b"a\0", b"b", b"c"]
    keys = [*bounds, b"a1", b"b1", b"c1"]
    selected = {(start, end): {key for key in keys if start <= key < end} for start, end in combinations(bounds, 2)}
    selected |= {(start, b""): {start} for start in bounds}
    selected |= {(start, o.NO_END): {key for key in keys if start <= key} for start in bounds}
    for granted in combinations(selected, 3):
        union = KeyRanges(o.Permission(o.READ, *each) for each in granted)
        allowed = {key for each in granted for key in selected[each]}
        for request, needed in selected.items():
            with nullcontext() if needed <= allowed else pytest.raises(errors.EtcdError):
                union.require(*request)


@pytest.mark.parametrize(
    ("changes", "failure"),
    [
        ([o.RoleRevokePermission("app", b"a", b"b")], errors.PERMISSION_DENIED),
        ([o.RoleDelete("app")], errors.PERMISSION_DENIED),
        ([o.UserChangePassword("ann", b"hash")], errors.INVALID_AUTH_TOKEN),
        ([o.UserDelete("ann"), o.UserAdd("ann", b"hash"), o.UserGrantRole("ann", "app")], errors.INVALID_AUTH_TOKEN),
        ([o.AuthDisable(), o.AuthEnable(b"new")], errors.INVALID_AUTH_TOKEN),
    ],
)
def test_write_fails_if_a_change_precedes_it_in_the_log(store: Store, changes: list[o.AuthChange], failure: o.Failure) -> None:
    assert isinstance(store.write(o.Put(b"a"), caller=ANN), o.PutResult)
    for change in changes:
        store.write(change, caller=o.SERVER)
    assert store.write(o.Put(b"a"), caller=ANN) == failure


def test_deleted_role_is_taken_from_all_its_users_and_their_other_roles_remain(store: Store) -> None:
    changes: list[o.AuthChange] = [
        o.UserAdd("bob", b"hash"),
        o.RoleAdd("other"),
        o.UserGrantRole("bob", "app"),
        o.UserGrantRole("bob", "other"),
        o.RoleDelete("app"),
    ]
    for change in changes:
        assert isinstance(store.write(change, caller=o.SERVER), o.Done)
    roles = {name: user.roles for name, user in etcd_of(store).auth.users.items()}
    assert roles == {"root": ("root",), "ann": (), "bob": ("other",)}


@pytest.mark.parametrize("operation", [o.Put(b"b"), o.Compact(1), o.UserGrantRole("ann", "root"), o.PublishMember(1, "a")])
def test_refused_write_raises_no_alarm(store: Store, operation: o.Operation) -> None:
    assert store.write(operation, quota_bytes=1) == errors.USER_EMPTY
    assert store.write(operation, quota_bytes=1, caller=ANN) == errors.PERMISSION_DENIED
    assert not etcd_of(store).alarms


def test_lease_is_protected_while_it_has_a_foreign_key(store: Store) -> None:
    store.write(o.LeaseGrant(1, 60), caller=ANN)
    assert isinstance(store.write(o.Put(b"a", lease=1), caller=ANN), o.PutResult)
    store.write(o.Txn(success=[o.Put(b"b", lease=1)]), caller=o.SERVER)
    for operation in (o.Put(b"a", lease=1), o.LeaseRevoke(1)):
        assert store.write(operation, caller=ANN) == errors.PERMISSION_DENIED
    store.write(o.DeleteRange(b"b"), caller=o.SERVER)
    assert isinstance(store.write(o.LeaseRevoke(1), caller=ANN), o.Done)


def test_snapshot_contains_the_whole_auth_state(store: Store) -> None:
    loaded = EtcdStore()
    snapshot.Loader(loaded).load_rows(list(snapshot.capture(etcd_of(store)).sections["etcd"]()))
    assert vars(loaded.auth) == vars(etcd_of(store).auth)
