"""Transactions: results and errors of every verb, and undo of failed transactions (reference: HTTP API 3)."""

from typing import Any

import pytest

from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.model.rpc.requests import TxnOp
from discovery.server.leader.admission import judge_operation
from discovery.state.containers.chunks import join_result

from .store_helpers import (
    StoreHarness,
    check,
    check_op,
    encode_snapshot,
    errors_by_position,
    kv_op,
    node_op,
    serf,
    service,
    service_op,
    uuid,
)

S1, S2 = uuid(1), uuid(2)


@pytest.fixture
def harness() -> StoreHarness:
    created = StoreHarness()
    created.register("n1", id=uuid(71), service=service("web", tags=["a"]), checks=[check("c", service_id="web"), serf()])
    created.create_session(1)
    created.create_session(2)
    created.set("k", b"1")
    created.set("d/a", b"1")
    created.set("d/b", b"2")
    created.lock("locked", S1)
    return created


def entries(response: r.TxnResponse) -> list[tuple[str, bytes | None]]:
    assert response.errors is None
    return [(row.kv.key, row.kv.value) for row in response.results or () if row.kv is not None]


# --- Keys -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("op", "results"),
    [
        (kv_op("set", "new", b"v", flags=3), [("new", None)]),
        (kv_op("cas", "new", b"v"), [("new", None)]),
        (kv_op("cas", "k", b"v", index=4), [("k", None)]),
        (kv_op("lock", "new", b"v", session=S1), [("new", None)]),
        (kv_op("lock", "locked", b"v", session=S1), [("locked", None)]),
        (kv_op("unlock", "locked", b"v", session=S1), [("locked", None)]),
        (kv_op("get", "k"), [("k", b"1")]),
        (kv_op("get-or-empty", "k"), [("k", b"1")]),
        (kv_op("get-or-empty", "new"), [("new", None)]),
        (kv_op("get-tree", "d/"), [("d/a", b"1"), ("d/b", b"2")]),
        (kv_op("get-tree", "none"), []),
        (kv_op("check-index", "k", index=4), [("k", None)]),
        (kv_op("check-session", "locked", session=S1), [("locked", None)]),
        (kv_op("check-session", "k"), [("k", None)]),
        (kv_op("check-not-exists", "new"), []),
        (kv_op("delete", "k"), []),
        (kv_op("delete", "none"), []),
        (kv_op("delete-tree", "d/"), []),
        (kv_op("delete-tree", ""), []),
        (kv_op("delete-cas", "k", index=4), []),
        (kv_op("delete-cas", "none", index=4), []),
    ],
)
def test_kv_verbs_return_their_results(harness: StoreHarness, op: TxnOp, results: list[tuple[str, bytes | None]]) -> None:
    assert entries(harness.txn(op)) == results


@pytest.mark.parametrize(
    ("op", "text"),
    [
        (kv_op("cas", "k", b"v"), 'failed to set key "k", index is stale'),
        (kv_op("cas", "none", b"v", index=4), 'failed to set key "none", index is stale'),
        (kv_op("lock", "locked", session=S2), 'failed to lock key "locked", lock is already held'),
        (kv_op("lock", "k"), "missing session"),
        (kv_op("lock", "k", session="x"), 'invalid session "x"'),
        (kv_op("lock", "k", session=uuid(9)), f'invalid session "{uuid(9)}"'),
        (kv_op("unlock", "k", session=S1), 'failed to unlock key "k", lock isn\'t held, or is held by another session'),
        (kv_op("unlock", "locked", session=S2), 'failed to unlock key "locked", lock isn\'t held, or is held by another session'),
        (kv_op("unlock", "k"), "missing session"),
        (kv_op("get", "none"), 'key "none" doesn\'t exist'),
        (kv_op("check-index", "none", index=1), 'failed to check index, key "none" doesn\'t exist'),
        (kv_op("check-index", "k", index=1), 'failed index check for key "k", current modify index 4 != 1'),
        (kv_op("check-session", "none", session=S1), 'failed to check session, key "none" doesn\'t exist'),
        (kv_op("check-session", "k", session="x"), 'failed session check for key "k", current session "" != "x"'),
        (kv_op("check-not-exists", "k"), 'key "k" exists'),
        (kv_op("delete-cas", "k"), 'failed to delete key "k", index is stale'),
        (kv_op("zap", "k"), 'unknown KV verb "zap"'),
        (kv_op("set", ""), "Must provide key"),
    ],
)
def test_failed_kv_verbs_return_errors(harness: StoreHarness, op: TxnOp, text: str) -> None:
    assert errors_by_position(harness.txn(kv_op("get", "k"), op)) == {1: text}


def test_set_in_a_transaction_keeps_the_lock(harness: StoreHarness) -> None:
    harness.txn(kv_op("set", "locked", b"x"))
    assert harness.entry("locked").session == S1


# --- Nodes, services and checks ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("op", "address"),
    [
        (node_op("set", "n1", "new", id=uuid(71)), "new"),
        (node_op("set", "n2", "new"), "new"),
        (node_op("cas", "n2", "new"), "new"),
        (node_op("cas", "n1", "new", id=uuid(71), modify_index=1), "new"),
        (node_op("get", "N1"), "10.0.0.1"),
        (node_op("get", "", id=uuid(71)), "10.0.0.1"),
    ],
)
def test_node_verbs_return_the_node(harness: StoreHarness, op: TxnOp, address: str) -> None:
    response = harness.txn(op)
    assert [row.node.address for row in response.results or () if row.node is not None] == [address]


def test_node_gets_the_datacenter_of_the_transaction(harness: StoreHarness) -> None:
    harness.txn(node_op("set", "n2"))
    assert [node.datacenter for node in join_result(harness.store.catalog_reads.nodes()).value] == ["dc1", "dc1"]


@pytest.mark.parametrize(
    ("op", "text"),
    [
        (node_op("cas", "n1", "new"), 'failed to set node "n1", index is stale'),
        (node_op("cas", "n2", modify_index=5), 'failed to set node "n2", index is stale'),
        (node_op("get", "n2"), 'node "n2" doesn\'t exist'),
        (node_op("get", "", id=uuid(79)), 'node "" doesn\'t exist'),
        (node_op("delete-cas", "n1", modify_index=9), 'failed to delete node "n1", index is stale'),
        (node_op("delete-cas", "n2"), 'failed to delete node "n2", index is stale'),
        (node_op("zap", "n1"), 'unknown Node verb "zap"'),
        (node_op("set", ""), "Must provide node"),
        (node_op("set", "n1", id="short"), "Bad node ID: uuid string is wrong length"),
        (node_op("set", "n1", id="x" * 36), "Bad node ID: uuid is improperly formatted"),
    ],
)
def test_failed_node_verbs_return_errors(harness: StoreHarness, op: TxnOp, text: str) -> None:
    assert errors_by_position(harness.txn(op)) == {0: text}


@pytest.mark.parametrize(
    ("op", "port"),
    [
        (service_op("set", "n1", "web", port=81), 81),
        (service_op("set", "n1", "new", id=""), 80),
        (service_op("cas", "n1", "new"), 80),
        (service_op("cas", "n1", "web", port=81, modify_index=1), 81),
        (service_op("get", "N1", "", id="WEB"), 80),
    ],
)
def test_service_verbs_return_the_service(harness: StoreHarness, op: TxnOp, port: int) -> None:
    response = harness.txn(op)
    assert [row.service.port for row in response.results or () if row.service is not None] == [port]


@pytest.mark.parametrize(
    ("op", "text"),
    [
        (service_op("cas", "n1"), 'failed to set service "web" on node "n1", index is stale'),
        (service_op("get", "n1", "web", id=""), 'service "" on node "n1" doesn\'t exist'),
        (service_op("get", "n9"), 'service "web" on node "n9" doesn\'t exist'),
        (service_op("delete-cas", "n1"), 'failed to delete service "web" on node "n1", index is stale'),
        (service_op("delete-cas", "n1", "none"), 'failed to delete service "none" on node "n1", index is stale'),
        (service_op("zap", "n1"), 'unknown Service verb "zap"'),
        (service_op("set", "n9"), "Missing node registration"),
    ],
)
def test_failed_service_verbs_return_errors(harness: StoreHarness, op: TxnOp, text: str) -> None:
    assert errors_by_position(harness.txn(op)) == {0: text}


@pytest.mark.parametrize(
    ("op", "text"),
    [
        (service_op("set", "n1", "", id="x"), "Must provide service name (Service.Service) when service ID is provided"),
        (service_op("delete", "n1", "", id="x"), "Must provide service name (Service.Service) when service ID is provided"),
        (service_op("set", "n1", address="0.0.0.0"), "Invalid service address"),
        (service_op("delete", "n1", address="::"), "Invalid service address"),
        (
            service_op("set", "n1", meta={"a b": "c"}),
            "Invalid Service Meta for node n1 and serviceID web: "
            "Couldn't load metadata pair ('a b', 'c'): Key contains invalid characters",
        ),
    ],
)
def test_leader_rejects_invalid_service_operations(harness: StoreHarness, op: TxnOp, text: str) -> None:
    assert judge_operation(harness.store, op.service) == text


@pytest.mark.parametrize(
    ("op", "status"),
    [
        (check_op("set", "n1", "c", m.WARNING, service_id="web"), m.WARNING),
        (check_op("set", "n1", "new", ""), m.CRITICAL),
        (check_op("cas", "n1", "new"), m.PASSING),
        (check_op("cas", "n1", "c", m.WARNING, service_id="web", modify_index=1), m.WARNING),
        (check_op("get", "N1", "C"), m.PASSING),
    ],
)
def test_check_verbs_return_the_check(harness: StoreHarness, op: TxnOp, status: str) -> None:
    response = harness.txn(op)
    assert [row.check.status for row in response.results or () if row.check is not None] == [status]


def test_check_without_an_id_uses_its_name(harness: StoreHarness) -> None:
    harness.txn(TxnOp(check=r.TxnCheckOp(verb="set", check=m.HealthCheck(node="n1", name="called"))))
    assert "called" in harness.statuses("n1")


@pytest.mark.parametrize(
    ("op", "text"),
    [
        (check_op("cas", "n1"), 'failed to set check "c" on node "n1", index is stale'),
        (check_op("get", "n1", "none"), 'check "none" on node "n1" doesn\'t exist'),
        (check_op("delete-cas", "n1"), 'failed to delete check "c" on node "n1", index is stale'),
        (check_op("zap", "n1"), 'unknown Check verb "zap"'),
        (check_op("set", "n9"), "Missing node registration"),
        (check_op("set", "n1", service_id="none"), "Missing service registration"),
        (check_op("set", "n1", ""), "failed inserting check: object missing primary index"),
    ],
)
def test_failed_check_verbs_return_errors(harness: StoreHarness, op: TxnOp, text: str) -> None:
    assert errors_by_position(harness.txn(op)) == {0: text}


@pytest.mark.parametrize(
    ("ops", "left"),
    [
        ([check_op("delete", "n1")], (["n1"], ["web"], ["serfHealth"])),
        ([check_op("delete-cas", "n1", modify_index=1)], (["n1"], ["web"], ["serfHealth"])),
        ([check_op("delete", "n1", "none")], (["n1"], ["web"], ["c", "serfHealth"])),
        ([service_op("delete", "n1")], (["n1"], [], ["serfHealth"])),
        ([service_op("delete-cas", "n1", modify_index=1)], (["n1"], [], ["serfHealth"])),
        ([node_op("delete", "N1")], ([], [], [])),
        ([node_op("delete-cas", "n1", modify_index=1)], ([], [], [])),
        ([node_op("delete", "n9")], (["n1"], ["web"], ["c", "serfHealth"])),
    ],
)
def test_delete_verbs_remove_only_their_target(harness: StoreHarness, ops: list[TxnOp], left: tuple[list[str], ...]) -> None:
    assert harness.txn(*ops) == r.TxnResponse(results=[])
    nodes = [node.node for node in join_result(harness.store.catalog_reads.nodes()).value]
    assert (nodes, [service for _, service in harness.instances("web")], list(harness.statuses("n1"))) == left


# --- Atomicity --------------------------------------------------------------------------------------------------------


def test_operations_share_an_index_and_see_earlier_changes(harness: StoreHarness) -> None:
    response = harness.txn(
        node_op("set", "n2"),
        service_op("set", "n2", "api"),
        check_op("set", "n2", "c", service_id="api"),
        kv_op("set", "x", b"1"),
        kv_op("get", "x"),
        kv_op("delete", "x"),
        kv_op("check-not-exists", "x"),
    )
    assert response.results is not None
    rows = [
        row for result in response.results for row in (result.kv, result.node, result.service, result.check) if row is not None
    ]
    assert [type(row) for row in rows] == [m.Node, m.NodeService, m.HealthCheck, m.DirEntry, m.DirEntry]
    assert {row.modify_index for row in rows} == {harness.store.index}


def test_response_has_the_errors_of_all_failed_operations(harness: StoreHarness) -> None:
    response = harness.txn(kv_op("get", "none"), kv_op("set", "x", b"1"), node_op("get", "n9"), check_op("get", "n1", "none"))
    assert list(errors_by_position(response)) == [0, 2, 3]


def test_malformed_operations_are_refused_before_execution(harness: StoreHarness) -> None:
    response = harness.txn(kv_op("get", "none"), kv_op("set", ""), node_op("set", ""))
    assert errors_by_position(response) == {1: "Must provide key", 2: "Must provide node"}


def test_empty_operation_has_no_result(harness: StoreHarness) -> None:
    assert harness.txn(TxnOp()) == harness.txn() == r.TxnResponse(results=[])


def test_failed_transaction_is_undone_completely(harness: StoreHarness) -> None:
    before = encode_snapshot(harness.store)
    index = harness.store.index
    topics: list[Any] = [
        ("nodes",),
        ("services",),
        ("checks",),
        ("sessions",),
        ("kv-prefix", ""),
        ("kv", "k"),
        ("service", "web"),
    ]
    watches = [harness.watch(topic) for topic in topics]
    response = harness.txn(
        kv_op("set", "k", b"2"),
        kv_op("set", "new", b"2"),
        kv_op("delete", "d/a"),
        kv_op("delete-tree", ""),
        kv_op("set", "k", b"3"),
        node_op("set", "n1", "moved", id=uuid(71)),
        service_op("set", "n1", "web", tags=["z"]),
        service_op("set", "n1", "more"),
        check_op("set", "n1", "c", m.CRITICAL, service_id="web"),
        check_op("delete", "n1", "serfHealth"),
        node_op("set", "renamed", id=uuid(71)),
        node_op("delete", "renamed"),
        kv_op("get", "none"),
    )
    assert errors_by_position(response) == {12: 'key "none" doesn\'t exist'}
    assert not any(watch.fired for watch in watches)
    assert harness.store.take_released_locks() == []
    assert harness.store.index == index + 1
    harness.store.index = index
    assert encode_snapshot(harness.store) == before
    harness.store.index = index + 1
    assert harness.instances("web") == [("n1", "web")]
    assert harness.store.kv.list_under("d/").index == 6
    harness.destroy_session(S1)
    assert harness.entry("locked").session == ""


def test_failed_deletion_of_an_empty_node_is_undone(harness: StoreHarness) -> None:
    harness.register("bare", "10.0.0.7", checks=[check("c")])
    harness.create_session(3, "bare")
    harness.deregister("bare", check="c")
    harness.destroy_session(uuid(3))
    before, index = encode_snapshot(harness.store), harness.store.index
    assert errors_by_position(harness.txn(node_op("delete", "bare"), kv_op("get", "none"))) == {1: 'key "none" doesn\'t exist'}
    harness.store.index = index
    assert encode_snapshot(harness.store) == before


# --- Read-only transactions -------------------------------------------------------------------------------------------


def test_read_only_transaction_returns_results_or_errors(harness: StoreHarness) -> None:
    read = harness.store.txn_read_in_chunks([kv_op("get", "k"), node_op("get", "n1"), kv_op("get-tree", "d/")]).to_response()
    assert read.errors is None
    assert len(read.results or ()) == 4
    errors = harness.store.txn_read_in_chunks([kv_op("get", "none"), node_op("get", "n9")]).to_response().errors
    assert [(error.op_index, error.what) for error in errors or ()] == [
        (0, 'key "none" doesn\'t exist'),
        (1, 'node "n9" doesn\'t exist'),
    ]


@pytest.mark.parametrize(
    ("op", "text"),
    [
        (kv_op("set", "k", b"9"), 'unknown KV verb "set"'),
        (kv_op("delete-tree", ""), 'unknown KV verb "delete-tree"'),
        (node_op("delete", "n1"), 'unknown Node verb "delete"'),
        (service_op("set", "n1"), 'unknown Service verb "set"'),
        (check_op("cas", "n1"), 'unknown Check verb "cas"'),
    ],
)
def test_read_only_transaction_refuses_writes(harness: StoreHarness, op: TxnOp, text: str) -> None:
    before = encode_snapshot(harness.store)
    errors = harness.store.txn_read_in_chunks([op]).to_response().errors
    assert [error.what for error in errors or ()] == [text]
    assert encode_snapshot(harness.store) == before


def test_each_operation_on_a_key_has_its_result(harness: StoreHarness) -> None:
    assert entries(harness.txn(kv_op("get", "d/b"), kv_op("set", "new"), kv_op("get", "k"))) == [
        ("d/b", b"2"),
        ("new", None),
        ("k", b"1"),
    ]


def test_given_ids_and_datacenter_take_precedence_over_defaults(harness: StoreHarness) -> None:
    named = r.TxnOp(check=r.TxnCheckOp("set", m.HealthCheck(node="n2", check_id="id", name="name", status=m.PASSING)))
    results: Any = harness.txn(node_op("set", "n2", datacenter="dc2"), service_op("set", "n2", id="id"), named).results
    assert (results[0].node.datacenter, results[1].service.id, results[2].check.check_id) == ("dc2", "id", "id")
