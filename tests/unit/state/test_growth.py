"""Memory marks of commands, estimates of the consumers of memory, and the memory that verifying a snapshot needs."""

import tracemalloc
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.acl import REVOCATION_PREFIX, AclPolicy, AclRole, TokenRow
from discovery.model.deregister_everywhere import build_marker
from discovery.model.retired_nodes import name_retirement_policy
from discovery.model.rpc import requests as r
from discovery.model.semaphores import SEMAPHORE_FLAGS
from discovery.state.growth import Watermark, estimate_undo_bytes, find_watermark, shorten_outputs
from discovery.state.store import StateStore, verify_snapshot
from discovery.validation.sizes import measure_bytes

from .commands import commands
from .store_helpers import (
    StoreHarness,
    check,
    check_op,
    config_entry,
    deregistration,
    encode_snapshot,
    intention,
    kv_op,
    node_op,
    query,
    registration,
    service,
    service_op,
    session,
    uuid,
)

LONG = "x" * 2000


def txn(*ops: r.TxnOp) -> c.Txn:
    return c.Txn(r.TxnRequest(ops=list(ops)))


def token(number: int, description: str = "") -> c.AclSet:
    return c.AclSet(tokens=[TokenRow(accessor=uuid(number), secret=uuid(number + 10**6), description=description)])


def create_harness() -> StoreHarness:
    harness = StoreHarness()
    harness.register(service=service(tags=["a"]), checks=[check(service_id="web"), check("disk")])
    harness.set("key", b"12")
    harness.apply(token(1))
    return harness


WATERMARKS: dict[Watermark, dict[str, c.Command]] = {
    Watermark.DATA: {
        "new key": c.KV("set", "new"),
        "larger value": c.KV("cas", "key", b"123"),
        "new node": registration("n2"),
        "larger node": registration(node_meta={"a": "b"}),
        "new instance": registration(service=service("db")),
        "larger instance": registration(service=service(tags=["a", "b"])),
        "new check": registration(checks=[check("new")]),
        "larger check": registration(checks=[check("disk", notes="x")]),
        "new key in a transaction": txn(kv_op("delete", "key"), kv_op("set", "new")),
        "new node in a transaction": txn(node_op("set", "n2")),
        "new instance in a transaction": txn(service_op("set", "n1", "db")),
        "new check in a transaction": txn(check_op("set", "n1", "new")),
        "new network segment": c.CoordinateBatch([("n1", "new", m.Coordinate())]),
        "prepared query": query(1, "q"),
        "config entry": config_entry("service-defaults", "web"),
    },
    Watermark.LAST: {
        "value of the same size": c.KV("set", "key", b"34"),
        "lock": c.KV("lock", "new", b"holder"),
        "semaphore": c.KV("cas", "new/.lock", b"{}", SEMAPHORE_FLAGS),
        "release with a larger value": c.KV("unlock", "key", b"123"),
        "session": session(),
        "token": token(2),
        "policy": c.AclSet(policies=[AclPolicy(id=uuid(3), name="p")]),
        "moved node": registration(address="10.0.0.2"),
        "maintenance": registration(checks=[check(m.NODE_MAINTENANCE, m.CRITICAL)]),
        "intention": intention(1, "a", "b"),
        "intentions as an entry": config_entry("service-intentions", "web", Sources=[{"Name": "a", "Action": "allow"}]),
        "large denial": intention(1, "a", "b", action="deny", meta=dict.fromkeys("abc", LONG)),
        "marker of a missing instance": c.KV("set", (gone := build_marker("n1", "gone", 0)).key, gone.value),
        "marker with another value": c.KV("set", (marker := build_marker("n1", "web", 0)).key, LONG.encode()),
    },
    Watermark.RESERVE: {
        "new denial": intention(1, "a", "b", action="deny"),
        "new denial in an entry": config_entry("service-intentions", "web", Sources=[{"Name": "a", "Action": "deny"}]),
    },
    Watermark.NEVER: {
        "marker": c.KV("set", marker.key, marker.value),
        "deletion": c.KV("delete-tree", ""),
        "release": c.KV("unlock", "key", b"12"),
        "deregistration": deregistration("n1"),
        "health": registration(checks=[check("c", m.CRITICAL, service_id="WEB", output=LONG)]),
        "health with the instance": registration(service=service(tags=["a"]), checks=[check("disk", m.WARNING)]),
        "health in a transaction": txn(check_op("cas", "n1", "disk", m.CRITICAL, output=LONG), kv_op("get", "new")),
        "changed token": token(1, "fewer permissions"),
        "deleted token": c.AclDelete(tokens=[uuid(1)]),
        "revoked secret": c.AclSet(roles=[AclRole(id=uuid(3), name=f"{REVOCATION_PREFIX}a")]),
        "retired node": c.AclSet(policies=[AclPolicy(id=uuid(3), name=name_retirement_policy(uuid(4)))]),
        "coordinate": c.CoordinateBatch([("n1", "", m.Coordinate())]),
        "restore": c.RestoreChunk("id", b"data"),
    },
}


@pytest.mark.parametrize(("watermark", "name"), [(watermark, name) for watermark, cases in WATERMARKS.items() for name in cases])
def test_command_stops_at_its_watermark(watermark: Watermark, name: str) -> None:
    assert find_watermark(create_harness().store, WATERMARKS[watermark][name]) is watermark


def count_rows(store: StateStore) -> dict[str, int]:
    tables = {name: section.table for name, section in store._database.sections().items()}
    tables |= {"services": store.catalog.services, "checks": store.catalog.checks}
    # Each of these tables has at most one row, or one for each node.
    bounded = ("autopilot", "origin", "coordinates", "acl_bootstrap")
    return {"keys": len(store.kv.rows)} | {name: len(table.rows) for name, table in tables.items() if name not in bounded}


@given(st.lists(commands, max_size=40))
def test_commands_without_a_watermark_add_no_rows(log: list[c.Command]) -> None:
    harness = StoreHarness()
    for command in log:
        before = count_rows(harness.store)
        watermark = find_watermark(harness.store, command)
        harness.apply(command)
        if watermark is Watermark.NEVER and not isinstance(command, c.AclBootstrap):
            assert all(count <= before[name] for name, count in count_rows(harness.store).items()), command


TEXT_FIELDS = [name for name in m.HealthCheck.__struct_fields__ if isinstance(getattr(m.HealthCheck(), name), str)]


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("stored", [check("disk"), check(service_id="web")])
@pytest.mark.parametrize("field", [*TEXT_FIELDS, "service_tags"])
def test_health_update_above_the_last_watermark_adds_no_data(field: str, stored: m.HealthCheck, in_transaction: bool) -> None:
    harness = create_harness()
    before = measure_bytes(list(harness.store.catalog.checks.rows.values()))
    update = replace(replace(stored, node="n1", status=m.CRITICAL), **{field: [LONG] if field == "service_tags" else LONG})
    command = txn(r.TxnOp(check=r.TxnCheckOp("set", update))) if in_transaction else registration(checks=[update])
    is_accepted = find_watermark(harness.store, command) is Watermark.NEVER
    if is_accepted:
        harness.apply(shorten_outputs(harness.store, command))
    assert measure_bytes(list(harness.store.catalog.checks.rows.values())) < before + 100
    if field == "output":
        assert harness.statuses("n1")[stored.check_id] == m.CRITICAL


@pytest.mark.parametrize(
    ("create", "deletion"),
    [(lambda number: c.KV("set", f"a/{number}"), kv_op("delete-tree", "a/")), (session, node_op("delete", "n1"))],
    ids=["tree", "node"],
)
def test_estimate_covers_the_memory_for_undoing_a_deletion(create: Callable[[int], c.Command], deletion: r.TxnOp) -> None:
    store = create_harness().store
    assert estimate_undo_bytes(store, [deletion]) == 0
    store.apply([create(number) for number in range(10_000)])
    estimate = estimate_undo_bytes(store, [deletion])
    tracemalloc.start()
    try:
        store.apply([txn(deletion)])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert estimate / 3 < peak_bytes < estimate


LARGE_ROWS: dict[str, Callable[[int], c.Command]] = {
    "keys": lambda number: c.KV("set", str(number), LONG.encode()),
    "nodes": lambda number: registration(str(number), node_meta={"a": f"{number}{LONG}"}),
    "services": lambda number: registration(service=service(str(number), tags=[f"{number}{LONG}"])),
    "checks": lambda number: registration(checks=[check(str(number), output=f"{number}{LONG}")]),
    "sessions": lambda number: session(number, name=f"{number}{LONG}"),
    "acl_tokens": lambda number: token(number, f"{number}{LONG}"),
    "queries": lambda number: query(number, f"q{number}", service=f"{number}{LONG}"),
    "config_entries": lambda number: config_entry("service-defaults", f"s{number}", Meta={"a": f"{number}{LONG}"}),
}
ROWS = 6000


@pytest.fixture(scope="module", params=LARGE_ROWS)
def filled(request: pytest.FixtureRequest) -> tuple[str, StateStore]:
    harness = create_harness()
    harness.store.apply([LARGE_ROWS[request.param](number) for number in range(2, ROWS)])
    return request.param, harness.store


def test_estimate_names_the_largest_table(filled: tuple[str, StateStore]) -> None:
    name, store = filled
    sizes = store.estimate_memory()
    assert max(sizes, key=sizes.__getitem__) == name
    assert ROWS * len(LONG) < sizes[name] < 1.5 * ROWS * len(LONG)


def test_verifying_a_snapshot_keeps_no_copy_of_a_table(filled: tuple[str, StateStore]) -> None:
    _, store = filled
    snapshot = encode_snapshot(store)
    tracemalloc.start()
    try:
        verify_snapshot(store.schema, (snapshot[start : start + 65536] for start in range(0, len(snapshot), 65536)))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < ROWS * len(LONG) / 2


def test_feed_releases_deleted_rows_and_reports_the_gap() -> None:
    harness = create_harness()
    feed = harness.store.feed
    for number in range(100):
        harness.register(service=service(str(number), tags=[LONG]))
        harness.deregister("n1", service=str(number))
    feed.limit_memory(1 << 20)
    assert feed.has_transitions_after(0)
    feed.limit_memory(100_000)
    assert 0 < len(feed.list_transitions_after(0)) < 50
    assert not feed.has_transitions_after(0)
    assert feed.has_transitions_after(harness.store.index)
    assert feed.is_complete_after(0)
    feed.limit_memory(0)
    assert not feed.is_complete_after(harness.store.index - 1)
