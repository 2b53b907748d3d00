"""Times at which checks got their status: chosen by the leader, kept until the status changes, and part of snapshots."""

import msgspec
import pytest

from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.state.containers.chunks import join_result
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA, decode_block
from tests.unit.state.store_helpers import StoreHarness, check, check_op, deregistration, kv_op, registration, service

ONE, TWO, THREE = "2026-12-17T10:00:01Z", "2026-12-17T10:00:02Z", "2026-12-17T10:00:03Z"


@pytest.fixture
def harness() -> StoreHarness:
    return StoreHarness()


def put(store: StateStore, time: str, status: str, output: str = "") -> None:
    checks = [check("c", status, service_id="web", output=output)]
    assert store.apply([c.Register(registration(service=service(), checks=checks).request, time)]) == [None]


def times(store: StateStore) -> list[str]:
    dump = store.catalog_reads.service_dump(None, with_times=True).value
    return [each.status_changed_at for chunk in dump for row in chunk for each in row.checks]


def test_time_changes_only_with_the_status(harness: StoreHarness) -> None:
    put(harness.store, ONE, m.PASSING)
    put(harness.store, TWO, m.PASSING, output="other")
    assert times(harness.store) == [ONE]
    put(harness.store, THREE, m.CRITICAL)
    assert times(harness.store) == [THREE]


def test_time_is_in_snapshots_but_not_in_reads_of_consul(harness: StoreHarness) -> None:
    put(harness.store, ONE, m.PASSING)
    copy = StateStore(SCHEMA)
    copy.restore(harness.store.capture().chunks())
    assert times(copy) == [ONE]
    for store in (harness.store, copy):
        assert b"StatusChangedAt" not in msgspec.json.encode(
            [
                store.catalog_reads.check_service_nodes("web"),
                join_result(store.catalog_reads.service_dump()),
                join_result(store.catalog_reads.node_dump()),
                join_result(store.catalog_reads.checks_in_state("any")),
            ]
        )


def test_failed_transaction_restores_the_time(harness: StoreHarness) -> None:
    put(harness.store, ONE, m.PASSING)
    ops = [check_op("set", "n1", "c", m.CRITICAL, service_id="web"), kv_op("get", "missing")]
    (response,) = harness.store.apply([c.Txn(r.TxnRequest(ops=ops), TWO)])
    assert isinstance(response, r.TxnResponse)
    assert response.errors
    assert times(harness.store) == [ONE]
    harness.store.apply([c.Txn(r.TxnRequest(ops=ops[:1]), TWO)])
    assert times(harness.store) == [TWO]


def test_check_that_is_registered_again_has_a_new_time(harness: StoreHarness) -> None:
    put(harness.store, ONE, m.PASSING)
    harness.store.apply([deregistration("n1", check="c")])
    put(harness.store, TWO, m.PASSING)
    assert times(harness.store) == [TWO]


def test_commands_of_older_versions_have_no_time(harness: StoreHarness) -> None:
    put(harness.store, ONE, m.PASSING)
    command = registration(checks=[check("c", m.CRITICAL, service_id="web")])
    encoded = msgspec.msgpack.encode([[2, msgspec.to_builtins(command.request)]])
    assert harness.store.apply(decode_block(encoded)) == [None]
    assert times(harness.store) == [""]


def test_change_feed_contains_the_time(harness: StoreHarness) -> None:
    put(harness.store, ONE, m.PASSING)
    put(harness.store, TWO, m.WARNING)
    changes = harness.store.changes(r.ChangesRequest(kinds=["check"], min_query_index=1)).value.changes
    assert [change.check.status_changed_at for change in changes if change.check is not None] == [TWO]
