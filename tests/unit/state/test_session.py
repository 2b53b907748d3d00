"""Sessions and locks (reference: HTTP API 2.4 and 4)."""

from typing import Any
from unittest.mock import Mock

import pytest

from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.state.containers.chunks import join_result

from .store_helpers import StoreHarness, check, node_op, registration, serf, service, session, uuid


@pytest.fixture
def harness() -> StoreHarness:
    created = StoreHarness()
    created.register("n1", service=service("web"), checks=[serf(), check("c"), check("s", service_id="web")])
    created.register("n2", address="10.0.0.2")
    return created


def test_lock_can_be_acquired_and_released(harness: StoreHarness) -> None:
    first, second = harness.create_session(1), harness.create_session(2)
    assert harness.lock("k", first, b"one") is True
    assert (harness.entry("k").lock_index, harness.entry("k").session) == (1, first)
    assert harness.lock("k", second, b"two") is False
    assert harness.unlock("k", second) is False
    assert harness.lock("k", first, b"again") is True
    assert (harness.entry("k").lock_index, harness.entry("k").value) == (1, b"again")
    assert harness.unlock("k", first, b"done") is True
    assert (harness.entry("k").lock_index, harness.entry("k").session, harness.entry("k").value) == (1, "", b"done")
    assert harness.lock("k", second) is True
    assert harness.entry("k").lock_index == 2
    assert harness.store.take_released_locks() == []


def test_relocking_with_identical_content_keeps_the_index(harness: StoreHarness) -> None:
    session_id = harness.create_session()
    harness.lock("k", session_id)
    before = harness.entry("k").modify_index
    assert harness.lock("k", session_id) is True
    assert harness.entry("k").modify_index == before


@pytest.mark.parametrize("operation", ["set", "cas"])
def test_plain_write_keeps_the_lock_and_resets_its_index(harness: StoreHarness, operation: str) -> None:
    session_id = harness.create_session()
    harness.lock("k", session_id)
    index = harness.entry("k").modify_index if operation == "cas" else 0
    assert harness.apply(c.KV(operation, "k", b"new", index=index)) is True
    assert (harness.entry("k").lock_index, harness.entry("k").session) == (0, session_id)


def test_locked_key_can_be_deleted(harness: StoreHarness) -> None:
    session_id = harness.create_session(lock_delay=10)
    harness.lock("k", session_id)
    harness.delete("k")
    harness.destroy_session(session_id)
    assert harness.store.take_released_locks() == []


@pytest.mark.parametrize(
    ("session_id", "text"),
    [
        ("", "missing session"),
        ("short", 'invalid session "short"'),
        (uuid(9), f'invalid session "{uuid(9)}"'),
    ],
)
def test_lock_with_an_invalid_session_is_refused(harness: StoreHarness, session_id: str, text: str) -> None:
    assert harness.expect_error(c.KV("lock", "k", session=session_id)) == f"raft apply failed: {text}"


def test_unlock_without_the_lock_fails(harness: StoreHarness) -> None:
    assert harness.expect_error(c.KV("unlock", "k")) == "missing session"
    assert harness.unlock("k", uuid(9)) is False


def test_destroying_a_session_releases_its_locks_with_lock_delay(harness: StoreHarness) -> None:
    session_id = harness.create_session(lock_delay=15)
    for key in ("b", "a"):
        harness.lock(key, session_id, b"kept")
    harness.destroy_session(session_id)
    entry = harness.entry("a")
    assert (entry.session, entry.value, entry.lock_index, entry.modify_index) == ("", b"kept", 1, harness.store.index)
    assert harness.store.take_released_locks() == [("a", 15), ("b", 15)]
    assert harness.store.take_released_locks() == []
    assert harness.store.kv.list_under("").index == harness.store.index


def test_destroying_a_session_with_delete_behavior_deletes_its_keys(harness: StoreHarness) -> None:
    session_id = harness.create_session(behavior="delete", lock_delay=1)
    harness.lock("a", session_id)
    harness.set("b")
    harness.destroy_session(session_id)
    assert harness.store.kv.keys("", "").value == ["b"]
    assert harness.store.kv.get("a").index == harness.store.index
    assert harness.store.take_released_locks() == [("a", 1)]


def test_session_without_lock_delay_reports_no_released_locks(harness: StoreHarness) -> None:
    session_id = harness.create_session()
    harness.lock("a", session_id)
    harness.destroy_session(session_id)
    assert harness.store.take_released_locks() == []


def test_destroying_a_missing_session_does_not_change_indexes(harness: StoreHarness) -> None:
    before = join_result(harness.store.sessions.list_all()).index
    harness.destroy_session(uuid(9))
    assert join_result(harness.store.sessions.list_all()).index == before


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"node": "missing"}, "apply failed: Missing node registration"),
        ({"node_checks": ["nope"]}, "apply failed: Missing check 'nope' registration"),
        ({"node": "n2", "node_checks": ["serfHealth"]}, "apply failed: Missing check 'serfHealth' registration"),
        ({"service_checks": [m.ServiceCheckRef(id="nope")]}, "apply failed: Missing check 'nope' registration"),
        ({"checks": ["nope"]}, "apply failed: Missing check 'nope' registration"),
    ],
)
def test_session_with_missing_node_or_check_is_refused(harness: StoreHarness, fields: dict[str, Any], text: str) -> None:
    assert harness.expect_error(session(1, **fields)) == text
    assert harness.session_ids() == []


def test_session_with_a_critical_check_is_refused(harness: StoreHarness) -> None:
    harness.register("n1", skip_node_update=True, checks=[check("c", m.CRITICAL)])
    assert harness.expect_error(session(1, node_checks=["c"])) == "apply failed: Check 'c' is in critical state"


@pytest.mark.parametrize(
    "fields",
    [
        {"node_checks": ["c"]},
        {"service_checks": [m.ServiceCheckRef(id="c")]},
        {"node_checks": ["serfHealth"], "checks": ["C"]},
        {"node_checks": ["serfHealth", "serfHealth", "c"], "checks": ["C", "serfhealth"]},
    ],
)
def test_session_is_destroyed_when_its_check_becomes_critical(harness: StoreHarness, fields: dict[str, Any]) -> None:
    session_id = harness.create_session(**fields)
    harness.lock("k", session_id)
    harness.register("n1", skip_node_update=True, checks=[check("c", m.WARNING)])
    assert harness.session_ids() == [session_id]
    harness.register("n1", skip_node_update=True, checks=[check("c", m.CRITICAL)])
    assert harness.session_ids() == []
    assert harness.entry("k").session == ""


def test_session_without_checks_ignores_critical_checks(harness: StoreHarness) -> None:
    session_id = harness.create_session()
    harness.register("n1", skip_node_update=True, checks=[check("c", m.CRITICAL), serf(m.CRITICAL)])
    assert harness.session_ids() == [session_id]


def test_session_is_destroyed_with_its_check(harness: StoreHarness) -> None:
    harness.create_session(node_checks=["c"])
    harness.deregister("n1", check="c")
    assert harness.session_ids() == []


def test_session_is_destroyed_with_the_service_of_its_check(harness: StoreHarness) -> None:
    harness.create_session(service_checks=[m.ServiceCheckRef(id="s")])
    harness.deregister("n1", service="web")
    assert harness.session_ids() == []


def test_session_is_destroyed_with_its_node(harness: StoreHarness) -> None:
    harness.create_session()
    other = harness.create_session(2, "n2")
    harness.deregister("N1")
    assert harness.session_ids() == [other]


def test_session_is_destroyed_when_its_node_is_renamed(harness: StoreHarness) -> None:
    harness.register("old", id=uuid(77))
    harness.create_session(1, "old")
    harness.register("new", id=uuid(77))
    assert harness.session_ids() == []


def test_prepared_queries_are_deleted_with_their_session(harness: StoreHarness) -> None:
    session_id = harness.create_session()
    query = m.PreparedQuery(id=uuid(50), session=session_id, service=m.QueryService(service="web"))
    assert harness.apply(c.PreparedQueryChange(r.PreparedQueryRequest(op="create", query=query))) == uuid(50)
    harness.destroy_session(session_id)
    assert harness.store.queries.get(uuid(50)).value is None
    assert harness.store.queries.list_all().index == harness.store.index


def test_sessions_can_be_read_by_id_node_and_ttl(harness: StoreHarness) -> None:
    first, second = harness.create_session(2, ttl="10s"), harness.create_session(1, "n2")
    assert harness.session_ids() == [second, first]
    assert [found.id for found in harness.store.sessions.list_for_node("N1").value] == [first]
    assert harness.store.sessions.list_for_node("missing").value == []
    assert [found.id for found in harness.store.sessions.list_with_ttl()] == [first]
    found = harness.store.sessions.get(first)
    assert found.value is not None
    assert (found.value.ttl, found.value.create_index, found.index) == ("10s", 3, 3)
    assert harness.store.sessions.get(uuid(9)).value is None
    assert harness.store.sessions.get("short").value is None


def test_failed_registration_does_not_destroy_sessions(harness: StoreHarness) -> None:
    """Register a critical check, which destroys the session, and then an invalid one, so that the command is undone."""
    session_id = harness.create_session(node_checks=["c"], lock_delay=5)
    harness.lock("k", session_id)
    watch = harness.watch(("sessions",), ("kv", "k"), ("kv-prefix", ""), ("node-checks", "n1"), ("service", "web"))
    checks = [check("c", m.CRITICAL), check("x", service_id="nope")]
    assert "Missing service registration" in harness.expect_error(registration("n1", skip_node_update=True, checks=checks))
    assert harness.session_ids() == [session_id]
    assert harness.entry("k").session == session_id
    assert harness.store.take_released_locks() == []
    assert harness.statuses("n1")["c"] == m.PASSING
    assert not watch.fired


def test_failed_transaction_does_not_destroy_sessions(harness: StoreHarness) -> None:
    session_id = harness.create_session(1, "n2", lock_delay=5)
    harness.lock("k", session_id)
    response = harness.txn(node_op("delete", "n2"), node_op("get", "missing"))
    assert response.errors
    assert harness.session_ids() == [session_id]
    harness.destroy_session(session_id)
    assert harness.store.take_released_locks() == [("k", 5)]


@pytest.mark.parametrize(
    ("kind", "bound_to", "name", "is_created"),
    [("session", "a", "a", True), ("session", "a", "b", False), ("session", "", "", False), ("ttl", "a", "a", False)],
)
def test_critical_check_admits_only_the_session_that_makes_it_pass(
    harness: StoreHarness, kind: str, bound_to: str, name: str, is_created: bool
) -> None:
    harness.register("n1", check=check("own", m.CRITICAL, type=kind, definition=m.CheckDefinition(session_name=bound_to)))
    harness.apply(session(1, name=name, node_checks=["own"]))
    assert harness.session_ids() == [uuid(1)] * is_created


def test_sessions_are_found_by_their_ids_in_any_spelling(harness: StoreHarness) -> None:
    ids = [f"{letter}{uuid(1)[1:]}" for letter in "abc"]
    for session_id in ids:
        harness.apply(session(id=session_id, node_checks=None))
    found = harness.store.sessions.find_many([ids[2].upper(), uuid(9), ids[0]])
    assert [(each.id, each.modify_index) for each in found.value] == [(ids[0], found.index - 2), (ids[2], found.index)]


def test_same_value_resets_the_lock_index(harness: StoreHarness) -> None:
    harness.lock("k", harness.create_session(), b"v")
    harness.set("k", b"v")
    assert (harness.entry("k").lock_index, harness.entry("k").modify_index) == (0, harness.store.index)


def test_restored_lock_ends_with_its_session(harness: StoreHarness) -> None:
    harness.lock("k", harness.create_session())
    restored = StoreHarness()
    restored.store.restore(harness.store.capture().chunks())
    assert list(restored.store.kv.iterate_locks()) == [("k", uuid(1))]
    restored.destroy_session(uuid(1))
    assert restored.entry("k").session == ""


def test_deferred_lock_does_not_keep_the_other_locks(harness: StoreHarness) -> None:
    session_id = harness.create_session()
    for key in "abc":
        harness.lock(key, session_id)
    harness.store.kv.owner = Mock(defers_release=lambda key, _session: key == "b")
    harness.destroy_session(session_id)
    assert [harness.entry(key).session for key in "abc"] == ["", session_id, ""]
