"""Snapshots and restores: round trips, concurrent writes, corrupt data, and restores through the log."""

import struct
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from itertools import chain, repeat
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.features.etcd.schema import Etcd
from discovery.features.etcd.state import State as EtcdState
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError
from discovery.model import commands as c
from discovery.model import records as m
from discovery.state.snapshot import FORMAT, InvalidSnapshot, limit_frames, read_rows, split_snapshots
from discovery.state.store import StateStore, verify_backup, verify_snapshot
from discovery.syntax.duration import Duration
from tests.framework.plugins.tiers import split_cases
from tests.framework.samples.snapshots import HEADER, NO_ROWS, ONE_ROW, SERVICE, frame, restore_commands, restore_store
from tests.framework.schema import SCHEMA

from .reads import READS
from .store_helpers import (
    StoreHarness,
    check,
    config_entry,
    coordinates,
    encode_snapshot,
    intention,
    kv_op,
    query,
    registration,
    serf,
    service,
    service_op,
    session,
    uuid,
)


def create_full_store() -> StoreHarness:
    """Return a store that has existing and deleted rows of every kind."""
    harness = StoreHarness()
    proxy = m.Proxy(
        destination_service_name="web",
        config={"a": [1, {"b": None}]},
        upstreams=[m.Upstream(destination_name="db", local_bind_port=1)],
        mesh_gateway=m.MeshGateway(mode="local"),
    )
    harness.register(
        "N1",
        id=uuid(71),
        node_meta={"b": "2", "a": "1"},
        tagged_addresses={"wan": "1.1.1.1", "lan": "2.2.2.2"},
        service=service("web", tags=["b", "a"], meta={"k": "v"}, weights=m.Weights(3, 0), enable_tag_override=True),
        checks=[
            serf(),
            check("c", m.WARNING, service_id="web", output="said\nthis", notes="n"),
            check("d", definition=m.CheckDefinition(http="http://x", interval=Duration(5), header={"h": ["1", "2"]})),
        ],
    )
    harness.register("N1", skip_node_update=True, service=service("web-proxy", kind="connect-proxy", proxy=proxy))
    addresses = {"lan": m.ServiceAddress("3.3.3.3", 9)}
    harness.register("n2", "10.0.0.2", service=service("db", tagged_addresses=addresses, connect=m.Connect(native=True)))
    harness.apply(config_entry("proxy-defaults", "global", Config={"protocol": "http", "n": 1.5, "deep": {"x": [True, None]}}))
    harness.apply(config_entry("service-router", "web", Routes=[]))
    harness.apply(config_entry("mesh", "mesh"))
    harness.apply(config_entry("mesh", "mesh", op="delete"))
    harness.create_session(1, "n1", ttl="10s", lock_delay=15_000_000_000, node_checks=["serfHealth"], name="locker")
    harness.create_session(2, "n2", behavior="delete", service_checks=[])
    harness.create_session(3, "n2")
    harness.destroy_session(uuid(3))
    for key in ("a", "d/x", "d/y", "é", "\U0001f600", "e/1", "e/2", "f/1"):
        harness.set(key, key.encode(), flags=2**64 - 1)
    harness.set("empty", b"")
    harness.apply(c.KV("set", "none", None))
    harness.lock("locked", uuid(1))
    harness.delete("d/x")
    harness.delete_tree("e/")
    harness.apply(query(51, "q"))
    harness.apply(query(52, "deleted"))
    harness.apply(query(52, "deleted", op="delete"))
    harness.apply(intention(61, "a", "*", meta={"m": "1"}, hash=b""))
    harness.apply(coordinates(n1=1.5, n2=2.5))
    harness.apply(c.AutopilotChange(m.AutopilotConfig(last_contact_threshold=Duration(200_000_000), min_quorum=2)))
    harness.register("deleted", "10.0.0.9", id=uuid(79), service=service("deleted"))
    harness.deregister("deleted")
    harness.txn(kv_op("set", "txn", b"1"), service_op("set", "n2", "txn", address="4.4.4.4"))
    return harness


def read_all(store: StateStore) -> dict[str, object]:
    return {name: read(store) for name, read in READS.items()}


def test_restored_store_equals_the_original() -> None:
    store = create_full_store().store
    copy = restore_store(store.capture().chunks())
    assert copy.index == store.index
    assert read_all(copy) == read_all(store)
    assert encode_snapshot(copy) == encode_snapshot(store)
    assert copy.sessions.list_with_ttl() == store.sessions.list_with_ttl()


def test_restored_store_executes_commands_like_the_original() -> None:
    """Check that locks, indexes, tombstones and deleted topics are restored too."""
    harness = create_full_store()
    copy = StoreHarness(restore_store(harness.store.capture().chunks()))
    commands: list[c.Command] = [
        registration("n1", "10.0.0.1", skip_node_update=True, checks=[serf(m.CRITICAL)]),
        c.KV("delete", "a"),
        registration("n2", "10.0.0.2", id=uuid(71)),
        session(9, "n2"),
        c.KV("lock", "locked", b"x", session=uuid(9)),
        c.ReapTombstones(harness.store.index - 3),
        query(51, "other", op="update"),
        config_entry("proxy-defaults", "global", op="delete"),
    ]
    for command in commands:
        assert repr(harness.apply(command)) == repr(copy.apply(command))
        assert encode_snapshot(copy.store) == encode_snapshot(harness.store), command


def test_empty_store_can_be_restored() -> None:
    assert encode_snapshot(restore_store(StateStore(SCHEMA).capture().chunks())) == encode_snapshot(StateStore(SCHEMA))


@given(st.integers(1, 5000), st.integers(0, 2**32))
def test_restore_accepts_chunks_of_any_size(size: int, seed: int) -> None:
    data = encode_snapshot(create_full_store().store)
    sizes = [1 + (seed >> shift) % size for shift in range(0, 32, 4)]
    assert encode_snapshot(restore_store(split_data(data, sizes))) == data


def split_data(data: bytes, sizes: list[int]) -> Iterator[bytes]:
    position = step = 0
    while position < len(data):
        size = sizes[step % len(sizes)]
        yield data[position : position + size]
        position, step = position + size, step + 1


def test_restore_accepts_single_bytes() -> None:
    data = encode_snapshot(create_full_store().store)
    assert encode_snapshot(restore_store(split_data(data, [1]))) == data


def test_frames_have_a_limited_size() -> None:
    harness = StoreHarness()
    for number in range(20):
        harness.set(f"big/{number}", bytes([number]) * 500_000)
    harness.store.apply([c.KV("set", f"small/{number:05}", b"v") for number in range(5000)])
    chunks = list(harness.store.capture().chunks())
    assert max(map(len, chunks)) < 1_100_000
    assert encode_snapshot(restore_store(chunks)) == b"".join(chunks)


# --- Captured snapshots -----------------------------------------------------------------------------------------------


def change_everything(harness: StoreHarness) -> None:
    harness.set("a", b"new")
    harness.set("zz")
    harness.delete("d/y")
    harness.delete_tree("")
    harness.register("n1", "99.9.9.9", service=service("web", port=1), checks=[serf(m.CRITICAL)])
    harness.deregister("n2")
    harness.apply(query(51, "", op="delete"))
    harness.apply(intention(61, "x", "y", op="update"))
    harness.apply(coordinates(n1=9.0))
    harness.apply(config_entry("service-router", "web", op="delete"))
    harness.apply(c.AutopilotChange(m.AutopilotConfig()))
    harness.apply(c.ReapTombstones(harness.store.index))


def test_snapshot_does_not_change_after_later_writes() -> None:
    harness = create_full_store()
    expected = encode_snapshot(harness.store)
    first, second = harness.store.capture(), harness.store.capture()
    change_everything(harness)
    third = harness.store.capture()
    later = encode_snapshot(harness.store)
    harness.set("even later")
    assert b"".join(first.chunks()) == b"".join(first.chunks()) == expected
    assert b"".join(second.chunks()) == expected
    assert b"".join(third.chunks()) == later != expected


def test_snapshot_does_not_change_while_it_is_encoded() -> None:
    harness = create_full_store()
    harness.store.apply([c.KV("set", f"k/{number:05}", b"old") for number in range(3000)])
    expected = encode_snapshot(harness.store)
    chunks: list[bytes] = []
    for step, chunk in enumerate(harness.store.capture().chunks()):
        chunks.append(chunk)
        harness.set(f"k/{step * 97 % 3000:05}", b"new")
        harness.delete(f"k/{step * 89 % 3000:05}")
        harness.set(f"k/{step:05}x", b"between")
        if step == 4:
            change_everything(harness)
    assert b"".join(chunks) == expected


def test_snapshot_can_be_encoded_in_another_thread() -> None:
    harness = StoreHarness()
    harness.store.apply([c.KV("set", f"k/{number:06}", b"old") for number in range(20_000)])
    expected = encode_snapshot(harness.store)
    chunks: list[bytes] = []
    snapshot = harness.store.capture()
    writer = threading.Thread(target=lambda: chunks.extend(snapshot.chunks()))
    writer.start()
    offset = 0
    while writer.is_alive():
        harness.store.apply([c.KV("set", f"k/{(offset + step) * 7919 % 20_000:06}", b"new") for step in range(100)])
        harness.store.apply([c.KV("delete", f"k/{offset * 31 % 20_000:06}"), c.KV("set", f"n/{offset}", b"1")])
        offset += 100
    writer.join()
    assert b"".join(chunks) == expected


# --- Invalid snapshots ------------------------------------------------------------------------------------------------


KEY = {"Key": "k", "Value": None, "Flags": 0, "LockIndex": 0, "CreateIndex": 1, "ModifyIndex": 1}
NODE = {"Node": "n", "Address": "", "ID": "", "Datacenter": "", "CreateIndex": 1, "ModifyIndex": 1}
TOMBSTONE = {"name": "k", "index": 1}


@pytest.mark.parametrize("chunk_size", [1, 4, 7, 1000])
def test_snapshots_of_backup_are_split_after_each_footer(chunk_size: int) -> None:
    snapshots = [HEADER + frame(2, [KEY]) + ONE_ROW, HEADER + NO_ROWS, HEADER + frame(2, [KEY | {"Key": "a"}]) + ONE_ROW]
    data = b"".join(snapshots)
    chunks = [data[start : start + chunk_size] for start in range(0, len(data), chunk_size)]
    assert [b"".join(each) for each in split_snapshots(chunks)] == snapshots
    assert len(list(split_snapshots(chunks))) == len(snapshots)
    assert [row.key for _, rows in read_rows(SCHEMA, chunks) for row in rows] == ["k", "a"]
    with pytest.raises(InvalidSnapshot, match="the footer is missing"):
        list(read_rows(SCHEMA, [*chunks, HEADER]))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "the header is missing"),
        (b"\x00", "the data ends within a frame"),
        (b"not a snapshot at all", "the header is missing"),
        (NO_ROWS, "the header is missing"),
        (HEADER, "the footer is missing"),
        (HEADER + HEADER + NO_ROWS, "there is a second header"),
        (HEADER + NO_ROWS[:-1], "the data ends within a frame"),
        (HEADER + NO_ROWS + NO_ROWS, "there is data after the footer"),
        (HEADER + NO_ROWS + b"\x00", "the data ends within a frame"),
        (HEADER + ONE_ROW, "it has 0 rows, expected 1"),
        (HEADER + frame(2, [KEY]) + NO_ROWS, "it has 1 rows, expected 0"),
        (HEADER + frame(99, []) + NO_ROWS, "section 99 is unknown"),
        (HEADER + struct.pack(">IB", 2**31, 2), "the data ends within a frame"),
        (HEADER + struct.pack(">IB", 2**31, 2) + b"\x00", "a frame of section 2 is not a list of rows"),
        (HEADER + struct.pack(">IB", 2**31, 2) + b"\x91\xc1", "a frame of section 2 is not a list of rows"),
        (HEADER + struct.pack(">IB", 2**31, 2) + b"\x91" * 5000, "a frame of section 2 is not a list of rows"),
        (HEADER + struct.pack(">IB", 2**31, 2) + b"\x90", "a frame of section 2 does not end with its last row"),
        (frame(0, {"format": 99, "index": 1}) + NO_ROWS, f"format 99 is not supported, expected {FORMAT}"),
        (frame(0, {"format": FORMAT}) + NO_ROWS, "Object missing required field `index`"),
        (HEADER + frame(2, [{"Key": 5}]) + ONE_ROW, "Expected `str`, got `int`"),
        (HEADER + frame(2, {"Key": "k"}) + ONE_ROW, "Expected `array`, got `object`"),
        (HEADER + struct.pack(">IB", 1, 2) + b"\xc1" + NO_ROWS, "MessagePack data is malformed"),
        (HEADER + frame(2, [KEY, KEY]) + frame(255, {"rows": 2}), "kv: keys are not in ascending order: 'k' follows 'k'"),
        (HEADER + frame(2, [KEY]) * 2 + frame(255, {"rows": 2}), "kv: keys are not in ascending order"),
        (HEADER + frame(3, [TOMBSTONE]) * 2 + frame(255, {"rows": 2}), "key_tombstones: keys are not in ascending order"),
        (HEADER + frame(4, [TOMBSTONE]) * 2 + frame(255, {"rows": 2}), "tree_tombstones: keys are not in ascending order"),
        (HEADER + frame(14, [{"restore_id": "r", "data": NO_ROWS}]) + ONE_ROW, "the header is missing"),
        (HEADER + frame(26, [msgspec.msgpack.encode([b"k", 2, 2, 1, b"v"])]) + ONE_ROW, "found revision 2, expected 1 to 1"),
        (HEADER + frame(6, [SERVICE]) + ONE_ROW, 'services: node "n" is missing'),
        (HEADER + frame(7, [{"Node": "n", "CheckID": "c"}]) + ONE_ROW, 'checks: node "n" is missing'),
        (HEADER + frame(11, [{"Kind": "mesh"}]) + ONE_ROW, "config_entries: an entry has Name None, expected str"),
        (HEADER + frame(11, [{"Kind": "mesh", "Name": 5}]) + ONE_ROW, "config_entries: an entry has Name 5, expected str"),
    ],
)
def test_invalid_snapshot_is_refused_without_changes(data: bytes, reason: str) -> None:
    store = create_full_store().store
    before = encode_snapshot(store)
    watch = store.watches.watch([("nodes",)])
    with pytest.raises(InvalidSnapshot) as error:
        store.restore([data])
    assert error.value.text.startswith("failed to restore snapshot: ")
    assert reason in error.value.text
    with pytest.raises(InvalidSnapshot) as verification:
        verify_snapshot(SCHEMA, [data])
    assert verification.value.text == error.value.text
    assert encode_snapshot(store) == before
    assert not watch.fired


def test_minimal_valid_snapshot_is_accepted() -> None:
    rows = frame(2, [KEY]) + frame(5, [NODE]) + frame(6, [SERVICE])
    assert restore_store([HEADER + rows + frame(255, {"rows": 3})]).index == 5


@given(st.data())
def test_corrupt_snapshot_never_crashes_the_store(data: st.DataObject) -> None:
    whole = bytearray(encode_snapshot(create_full_store().store))
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, len(whole) - 1))
        whole[at] = data.draw(st.integers(0, 255))
    store = StateStore(SCHEMA)
    try:
        store.restore([bytes(whole[: data.draw(st.integers(0, len(whole)))])])
    except InvalidSnapshot:
        assert encode_snapshot(store) == encode_snapshot(StateStore(SCHEMA))


@given(st.data())
def test_verified_snapshot_can_be_loaded(data: st.DataObject) -> None:
    """A server drops its state between the two. Frames are repeated, left out and moved, and single bytes are changed."""
    header, *frames, _ = create_full_store().store.capture().chunks()
    frames = data.draw(st.lists(st.sampled_from(frames), max_size=30) | st.just(frames))
    count = sum(len(msgspec.msgpack.decode(each[5:])) for each in frames)
    whole = bytearray(header + b"".join(frames) + frame(255, {"rows": count}))
    for _ in range(data.draw(st.integers(0, 2))):
        whole[data.draw(st.integers(0, len(whole) - 1))] = data.draw(st.integers(0, 127))
    try:
        verify_snapshot(SCHEMA, [bytes(whole)])
    except InvalidSnapshot:
        with pytest.raises(InvalidSnapshot):
            restore_store([bytes(whole)])
    else:
        restore_store([bytes(whole)])


@given(st.lists(st.integers(0, 300), max_size=40), st.lists(st.integers(1, 700), min_size=1, max_size=4))
def test_long_frame_is_divided_wherever_its_chunks_end(value_sizes: list[int], chunk_sizes: list[int]) -> None:
    rows = [KEY | {"Key": f"{number:02}", "Value": bytes(size)} for number, size in enumerate(value_sizes)]
    data = HEADER + frame(2, rows) + frame(255, {"rows": len(rows)})
    with mock.patch.multiple("discovery.state.snapshot", _LONG_FRAME_BYTES=200, _FRAME_BYTES=200):
        batches = [msgspec.msgpack.decode(each[5:]) for each in list(limit_frames(split_data(data, chunk_sizes)))[1:-1]]
    assert [row for batch in batches for row in batch] == rows
    assert all(len(batch) == 1 or len(msgspec.msgpack.encode(batch)) <= 201 for batch in batches)


def measure_peak(work: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_frame_above_the_limit_of_release_0_4_0_is_read_with_little_memory() -> None:
    row = msgspec.msgpack.encode({"Node": "n", "CheckID": "c", "Notes": "x" * 140_000})
    start = HEADER + frame(5, [NODE]) + struct.pack(">IBBH", 3 + 500 * len(row), 7, 0xDC, 500)
    chunks = chain([start], repeat(row, 500), [frame(255, {"rows": 501})])
    assert measure_peak(lambda: verify_backup(SCHEMA, chunks, 0)) < 8 << 20


def test_row_that_is_far_larger_than_its_archive_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.state.store._MAX_COMPRESSED_ROW_BYTES", 1 << 20)
    endless = chain([HEADER + struct.pack(">IBBBI", 2**32 - 1, 25, 0x91, 0xC6, 2**32 - 7)], repeat(bytes(1 << 18)))
    with pytest.raises(InvalidSnapshot, match="a row has more than 1048576 bytes"):
        verify_backup(SCHEMA, endless, 1000)
    large = HEADER + frame(2, [KEY | {"Value": bytes(2 << 20)}]) + ONE_ROW
    assert verify_backup(SCHEMA, [large], len(large)) == [set()]


def test_unknown_fields_in_rows_are_ignored() -> None:
    rows = frame(2, [{**KEY, "NewField": {"a": 1}}])
    assert restore_store([HEADER + rows + ONE_ROW]).kv.get("k").value is not None


# --- Restores through the log -----------------------------------------------------------------------------------------


def test_last_restore_command_replaces_the_state() -> None:
    source, harness = create_full_store(), StoreHarness()
    harness.set("old")
    watch = harness.watch(("kv", "old"))
    for command in restore_commands(encode_snapshot(source.store), 700):
        assert harness.store.kv.get("old").value is not None
        assert not watch.fired
        assert harness.apply(command) is None
    assert watch.fired
    assert read_all(harness.store) == read_all(source.store)


def test_restore_never_lowers_the_state_index() -> None:
    small = encode_snapshot(StoreHarness().store)
    harness = StoreHarness()
    for number in range(5):
        harness.set(f"k{number}")
    harness.store.apply(restore_commands(small, len(small)))
    assert harness.store.index == 6
    large = encode_snapshot(create_full_store().store)
    harness.store.apply(restore_commands(large, len(large)))
    assert harness.store.index == create_full_store().store.index
    harness.set("next")
    assert harness.entry("next").modify_index == create_full_store().store.index + 1


def test_restore_discards_writes_between_its_chunks() -> None:
    data = encode_snapshot(create_full_store().store)
    first, *rest = restore_commands(data, len(data) // 2 + 1)
    harness = StoreHarness()
    harness.store.apply([first, c.KV("set", "between", b"1"), *rest, c.KV("set", "after", b"1")])
    assert harness.store.kv.get("between").value is None
    assert harness.store.kv.get("after").value is not None


def test_new_restore_discards_an_unfinished_one() -> None:
    data = encode_snapshot(create_full_store().store)
    harness = StoreHarness()
    harness.apply(restore_commands(data, 1000)[0])
    for command in restore_commands(data, 1000, "r2"):
        assert harness.apply(command) is None
    assert encode_snapshot(harness.store) == data


def test_invalid_restore_is_refused_without_changes() -> None:
    data = encode_snapshot(create_full_store().store)
    harness = StoreHarness()
    harness.set("old")
    first, second, *_ = restore_commands(data, 1000)
    assert harness.apply(first) is None
    assert "failed to restore snapshot" in harness.expect_error(c.RestoreChunk("r1", b"\xff" * 100_000))
    assert "the header is missing" in harness.expect_error(second)
    assert "the data ends within a frame" in harness.expect_error(c.RestoreChunk("r3", data[:1000], last=True))
    assert harness.store.kv.keys("", "").value == ["old"]
    for command in restore_commands(data, 1000, "r4"):
        assert harness.apply(command) is None


def test_restore_continues_from_an_old_snapshot_with_its_chunks() -> None:
    source = encode_snapshot(create_full_store().store)
    first, *rest = restore_commands(source, len(source) // 3)
    rows = frame(14, [{"restore_id": first.restore_id, "data": first.data}])
    harness = StoreHarness(restore_store([HEADER + rows + ONE_ROW]))
    for command in rest:
        assert harness.store.is_restoring
        assert harness.apply(command) is None
    assert not harness.store.is_restoring
    assert read_all(harness.store) == read_all(create_full_store().store)


def fill_large_tables(store: StateStore, kind: str) -> None:
    for number in range(5000):
        if kind == "instances":
            instance = service(f"web-{number}")
            checks = [check(f"check-{number}", service_id=instance.id)]
            store.apply([registration(f"node-{number % 100}", service=instance, checks=checks)])
        elif kind == "etcd":
            store.apply([Etcd(o.encode(o.Request(o.Put(b"key/%d" % number, bytes(2000)))))])
        else:
            store.apply([c.KV("set", f"key/{number}", bytes(2000 if kind == "large keys" else 2))])


@pytest.mark.parametrize("kind", split_cases(short=["large keys"], long=["small keys", "instances", "etcd"]))
@pytest.mark.parametrize("through_log", [False, True], ids=["snapshot", "restore"])
@pytest.mark.parametrize("is_written", [False, True], ids=["loaded", "written"])
def test_replacement_never_holds_two_states(kind: str, through_log: bool, is_written: bool) -> None:
    source = StateStore(SCHEMA)
    fill_large_tables(source, kind)
    data = encode_snapshot(source)
    commands = restore_commands(data, 20_000)
    chunks = [command.data for command in commands]
    tracemalloc.start()
    try:
        store = StateStore(SCHEMA) if is_written else restore_store(chunks)
        if is_written:
            # The change feed refers to the rows too.
            fill_large_tables(store, kind)
        size, _ = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        if through_log:
            assert set(store.apply(commands)) == {None}
        else:
            verify_snapshot(SCHEMA, chunks)
            list(store.install_snapshot(chunks))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1.5 * size


def test_access_rules_and_etcd_users_remain_during_replacement() -> None:
    """Requests are decided between the steps too. Without the users, etcd's API would be open."""
    store = create_full_store().store
    fill_large_tables(store, "etcd")
    acl, etcd, chunks = store.acl, store.feature(EtcdState).store, list(store.capture().chunks())
    assert etcd is not None
    refused = 0
    for _ in store.install_snapshot(chunks):
        if store.feature(EtcdState).store is etcd:
            assert store.acl is acl
            try:
                assert etcd.read_key(o.Range(b"key/999")).count == 1
            except EtcdError:
                refused += 1
        else:
            assert list(store.capture().chunks()) == chunks
            break
    assert refused
