"""What ends with a node, service, check, session or other owner: all its dependants, and nothing else.

Each owner has two dependants of each kind. An object is named by the path of its owners, such as `n1/web/web-1/s1/lock-1`.
"""

from collections.abc import Iterator
from itertools import count, product
from typing import Final

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.acl import AuthMethod, BindingRule, TokenRow
from discovery.model.rpc import requests as r
from discovery.state.store import StateStore

from .store_helpers import (
    StoreHarness,
    check,
    check_op,
    config_entry,
    deregistration,
    intention,
    node_op,
    query,
    registration,
    service,
    service_op,
    uuid,
)

NODE_IDS: Final = {"n1": uuid(9001), "n2": uuid(9002)}
CHECKS: Final = {"own-1": "", "own-2": "", "web-1": "web", "web-2": "web", "db-1": "db", "db-2": "db"}
"""Service of each check. Both nodes use the same IDs."""


def _check_path(node: str, service_id: str, check_id: str) -> str:
    return "/".join(filter(None, (node, service_id, check_id)))


@pytest.fixture
def harness() -> StoreHarness:
    harness, numbers = StoreHarness(), count(1)
    for node, node_id in NODE_IDS.items():
        for name in ("web", "db"):
            harness.register(node, id=node_id, service=service(name))
        harness.register(node, id=node_id, checks=[check(name, service_id=owner) for name, owner in CHECKS.items()])
        harness.apply(c.CoordinateBatch([(node, segment, m.Coordinate(vec=[0.0] * 8)) for segment in ("", "second")]))
        owners = {node: [], **{_check_path(node, owner, name): [name] for name, owner in CHECKS.items()}}
        for (owner, checks), (name, behavior) in product(owners.items(), (("s1", "release"), ("s2", "delete"))):
            path = f"{owner}/{name}"
            session_id = harness.create_session(next(numbers), node, name=path, node_checks=checks, behavior=behavior)
            for number in (1, 2):
                assert harness.lock(f"{path}/lock-{number}", session_id) is True
                harness.apply(query(next(numbers), f"{path}/query-{number}", session=session_id))
    return harness


def _list_objects(store: StateStore) -> Iterator[str]:
    yield from store.catalog.nodes.rows
    yield from (f"{node}/{service_id}" for node, service_id in store.catalog.services.rows)
    yield from (_check_path(row.node, row.service_id, row.check_id) for row in store.catalog.checks.rows.values())
    yield from (f"{node}/coordinate-{segment}" for node, segment in store.coordinates.table.rows)
    yield from (row.name for row in store.sessions.table.rows.values())
    yield from (row.name for row in store.queries.table.rows.values())
    # The keys of `s1` remain without their locks, and those of `s2` are deleted.
    yield from (key for key, entry in store.kv.rows.items() if entry.session or "/s2/" in key)


def _txn(op: r.TxnOp) -> c.Txn:
    return c.Txn(r.TxnRequest(ops=[op]))


def _destroy(number: int) -> c.SessionChange:
    return c.SessionChange(r.SessionRequest(op="destroy", session=m.Session(id=uuid(number))))


ENDINGS: Final[dict[str, tuple[c.Command, str]]] = {
    "node": (deregistration("N1"), "n1"),
    "node in a transaction": (_txn(node_op("delete", "n1")), "n1"),
    "renamed node": (registration("renamed", id=NODE_IDS["n1"]), "n1"),
    "service": (deregistration("n1", service="web"), "n1/web"),
    "service in a transaction": (_txn(service_op("delete", "n1", "web")), "n1/web"),
    "check of a node": (deregistration("n1", check="own-1"), "n1/own-1"),
    "check of a service": (deregistration("n1", check="web-1"), "n1/web/web-1"),
    "check in a transaction": (_txn(check_op("delete", "n1", "own-1")), "n1/own-1"),
    "critical check": (registration("n1", skip_node_update=True, checks=[check("own-1", m.CRITICAL)]), "n1/own-1/"),
    "critical check in a transaction": (_txn(check_op("set", "n1", "own-1", m.CRITICAL)), "n1/own-1/"),
    "session that releases": (_destroy(1), "n1/s1"),
    "session that deletes": (_destroy(4), "n1/s2"),
}
"""Commands, each with the beginning of the paths of the objects that it ends."""


@pytest.mark.parametrize("is_restored", [False, True], ids=["applied", "restored"])
@pytest.mark.parametrize(("command", "prefix"), ENDINGS.values(), ids=ENDINGS)
def test_dependants_end_with_their_owner_and_others_remain(
    harness: StoreHarness, command: c.Command, prefix: str, is_restored: bool
) -> None:
    if is_restored:
        chunks, harness = list(harness.store.capture().chunks()), StoreHarness()
        harness.store.restore(chunks)
    before, keys = set(_list_objects(harness.store)), set(harness.store.kv.rows)
    ended = {path for path in before if path.startswith(prefix)}
    assert len(ended) >= 5
    assert not isinstance(harness.apply(command), RequestFailed)
    assert before - set(_list_objects(harness.store)) == ended
    assert keys - set(harness.store.kv.rows) == {key for key in keys & ended if "/s2/" in key}


def test_checks_that_name_a_session_follow_it_and_end_their_own_sessions() -> None:
    harness = StoreHarness()
    named = {"first": "leader", "second": "leader", "other": "other"}
    for node in NODE_IDS:
        checks = [
            check(check_id, m.WARNING, type="session", definition=m.CheckDefinition(session_name=name))
            for check_id, name in named.items()
        ]
        harness.register(node, checks=checks)
    leader = harness.create_session(1, name="leader")
    assert harness.statuses("n1") == {"first": m.PASSING, "second": m.PASSING, "other": m.WARNING}
    followers = {name: harness.create_session(number, node_checks=[name]) for number, name in enumerate(named, 2)}
    harness.destroy_session(leader)
    assert harness.statuses("n1") == {"first": m.CRITICAL, "second": m.CRITICAL, "other": m.WARNING}
    assert harness.statuses("n2") == dict.fromkeys(named, m.WARNING)
    assert harness.session_ids() == [followers["other"]]


def test_rules_and_tokens_end_with_their_auth_method() -> None:
    harness = StoreHarness()
    owners = {f"{method}-{number}": method for method in ("first", "kept", "last") for number in (1, 2)}
    harness.apply(
        c.AclSet(
            auth_methods=[AuthMethod(name=name, type="jwt") for name in ("first", "kept", "last")],
            binding_rules=[BindingRule(id=name, auth_method=method) for name, method in owners.items()],
            tokens=[TokenRow(name, f"secret of {name}", auth_method=method) for name, method in owners.items()],
        )
    )
    assert harness.apply(c.AclDelete(auth_methods=["first", "last"])) is True
    acl = harness.store.acl
    assert set(acl.binding_rules.rows) == set(acl.tokens.rows) == {"kept-1", "kept-2"}


def test_intentions_end_with_the_entry_of_their_destination() -> None:
    harness = StoreHarness()
    for number, (source, destination) in enumerate((("a", "db"), ("b", "db"), ("db", "other")), 1):
        assert not isinstance(harness.apply(intention(number, source, destination)), RequestFailed)
    harness.apply(config_entry("service-intentions", "db", op="delete"))
    assert list(harness.store.feature(MeshState).intentions.table.rows) == [uuid(3)]
