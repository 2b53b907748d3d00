"""Each table, filled with the largest rows, survives a backup, a restore, a restart and the transfer to a new follower.

The rows are generated. The fixed logs have a row of each section (`test_fixed_log.py` enforces that). Each text, list and map of
that row is enlarged to the limit of `validation/sizes.py`, unless the store then rejects the row. Copies of it fill the table.
"""

import gc
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, get_type_hints

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base.errors import TooLarge
from discovery.features.etcd.state import operations as o
from discovery.model.commands import UseExclusiveNames
from discovery.replication.snapshots import SnapshotPolicy
from discovery.state.snapshot import InvalidSnapshot, Snapshot, read_rows
from discovery.state.store import StateStore, pass_verified, verify_backup, verify_snapshot
from discovery.transport.raft.frames import MAX_FRAME_BYTES
from discovery.validation.sizes import MAX_JOINED_TEXT, MAX_TEXT, describe_excess
from tests.features.etcd.state.helpers import command
from tests.framework.plugins.tiers import split_cases
from tests.framework.samples.archives import META, MemorySink, iterate, pack
from tests.framework.samples.snapshots import restore_commands, restore_store
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.state.fixed_log import FEATURE_LOGS, take_last_snapshot, take_snapshots
from tests.unit.state.store_helpers import check, deregistration, encode_snapshot, registration, service

FRAME_BYTES: Final = 256 * 1024
REQUEST_BYTES: Final = 512 * 1024
NOT_WRITTEN: Final = {"lock_delays", "restore", "scope"}
SMALL: Final = {"autopilot", "acl_bootstrap", "virtual_ip_cursor"}
"""Tables with a single row that has nothing to enlarge."""
SECTIONS: Final = [name for name, _ in SCHEMA.sections.values() if name not in NOT_WRITTEN | SMALL]
NO_TRAILING: Final = SnapshotPolicy(threshold=1 << 40, interval=3600, trailing=0)

Tables = dict[str, list[Any]]
FieldPath = tuple[Any, ...]


def read_tables(chunks: list[bytes]) -> Tables:
    tables: Tables = {}
    for name, rows in read_rows(SCHEMA, chunks):
        tables.setdefault(name, []).extend(rows)
    return tables


@cache
def list_samples() -> list[Tables]:
    """Return the states of the fixed logs, without most of their tombstones."""
    snapshots = [take_last_snapshot()[1], *([each] for log in FEATURE_LOGS for each in take_snapshots(log))]
    samples = [{name: rows[:3] for name, rows in read_tables(each).items()} for each in snapshots]
    # The fixed logs have only numbers in this section.
    return [{"etcd": list_rows(create_role(1, size=1), "etcd")}, *samples]


def load(tables: Tables) -> StateStore:
    store = StateStore(SCHEMA)
    store.restore(Snapshot(SCHEMA, 20_000, {name: rows.copy for name, rows in tables.items()}).chunks())
    return store


def list_rows(store: StateStore, section: str) -> list[Any]:
    return list(store.capture().rows(section))


def measure(value: object) -> int:
    return len(msgspec.msgpack.encode(value, enc_hook=int))


def find_fields(value: Any, hint: object = None) -> Iterator[tuple[FieldPath, list[Any]]]:
    """Yield the path of each field that can grow, with its large values, the largest first."""
    texts = [f"{number:02}".ljust(MAX_TEXT // 2, "x") for number in range(2 * MAX_JOINED_TEXT // MAX_TEXT)]
    if isinstance(value, msgspec.Struct):
        hints = get_type_hints(type(value))
        for name in value.__struct_fields__:
            for path, values in find_fields(getattr(value, name), hints[name]):
                yield (name, *path), [each for each in values if path or not describe_excess(replace(value, **{name: each}))]
    elif isinstance(value, str):
        yield (), [value.ljust(size, "x") for size in (REQUEST_BYTES, 65_536, MAX_TEXT)]
    elif isinstance(value, bytes):
        yield (), [value.ljust(REQUEST_BYTES, b"x")]
    elif hint in (list[str], list[str] | None):
        yield (), [texts]
    elif hint in (dict[str, str], dict[str, str] | None, dict[str, Any], dict[str, Any] | None):
        yield (), [dict.fromkeys(texts, "")]
    elif isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from (((key, *path), values) for path, values in find_fields(item))


def put(value: Any, path: FieldPath, new: Any) -> Any:
    """Return a copy of `value` that has `new` at `path`."""
    if not path:
        return new
    key, rest = path[0], path[1:]
    if isinstance(value, msgspec.Struct):
        return replace(value, **{key: put(getattr(value, key), rest, new)})
    item = put(value[key], rest, new)
    return value | {key: item} if isinstance(value, dict) else type(value)([*value[:key], item, *value[key + 1 :]])


def fill_table(section: str) -> StateStore:
    """Return a store whose table `section` is larger than a frame. A table for a single row gets the largest one."""
    tables = next(each for each in list_samples() if section in each)
    *others, row = tables[section]
    # Some features encode their rows themselves.
    is_encoded = isinstance(row, bytes)
    row = msgspec.msgpack.decode(row) if is_encoded else row

    def load_rows(rows: list[Any]) -> StateStore:
        return load(tables | {section: [*others, *(map(msgspec.msgpack.encode, rows) if is_encoded else rows)]})

    def measure_stored(rows: list[Any]) -> int:
        try:
            return measure(list_rows(load_rows(rows), section))
        except InvalidSnapshot:
            return 0

    names: dict[FieldPath, Any] = {}
    stored = measure_stored([row])
    for path, values in list(find_fields(row)):
        for value in values:
            if (larger := measure_stored([put(row, path, value)])) > stored:
                row, stored = put(row, path, value), larger
                names |= {path: value} if isinstance(value, str | bytes) else {}
                break

    def make_copy(number: int) -> Any:
        copy = row
        for path, value in names.items():
            copy = put(copy, path, value[:-3] + (f"{number:03}" if isinstance(value, str) else b"%03d" % number))
        return copy

    can_grow = measure_stored([make_copy(0), make_copy(1)]) > stored
    return load_rows([make_copy(number) for number in range(FRAME_BYTES // measure(row) + 2 if can_grow else 1)])


@pytest.mark.parametrize("section", SECTIONS)
def test_table_of_largest_rows_can_be_loaded(section: str) -> None:
    source = fill_table(section)
    assert measure(list_rows(source, section)) > MAX_TEXT
    frames = list(pass_verified(SCHEMA, source.capture().chunks()))
    for frame in frames:
        assert len(frame) <= FRAME_BYTES + 8 or len(msgspec.msgpack.decode(frame[5:])) == 1
    data = b"".join(frames)

    restarted, follower, restored = restore_store(frames), StateStore(SCHEMA), StateStore(SCHEMA)
    verify_snapshot(SCHEMA, frames)
    list(follower.install_snapshot(frames))
    verify_backup(SCHEMA, frames, 0)
    assert set(restored.apply(restore_commands(data, REQUEST_BYTES))) == {None}

    assert [encode_snapshot(each) == data for each in (restarted, follower)] == [True, True]
    # A restore adapts some rows, such as the revision of etcd, and cancels the moves of ranges.
    assert len(list_rows(restored, section)) == len(list_rows(source, section)) or section.startswith("range_")


def create_claims() -> StateStore:
    """Return a store whose claims to an exclusive name are larger than a frame."""
    store = StateStore(SCHEMA)
    ids = [f"{number:02}".ljust(MAX_TEXT, "x") for number in range(FRAME_BYTES // MAX_TEXT + 2)]
    instances = [registration("n1", service=service(each, service="db", meta={"exclusive": "true"})) for each in ids]
    assert not any(store.apply([UseExclusiveNames(), *instances]))
    return store


def create_checks(count: int) -> StateStore:
    """Return a store with checks that each repeat 131 kB of tags."""
    store = StateStore(SCHEMA)
    web = service("web", tags=[f"{number:02}".ljust(4092, "x") for number in range(32)])
    checks = [check(f"c{number}", service_id="web", notes="n" * 3500) for number in range(count)]
    assert store.apply([registration("n1", service=web, checks=checks)]) == [None]
    return store


def create_role(count: int, size: int = 1 << 20) -> StateStore:
    """Return a store with a single row, a role of etcd, that grows by `size` bytes with each of `count` requests."""
    store = StateStore(SCHEMA)
    grants = (o.RoleGrantPermission("r", o.Permission(o.READ, bytes([number + 1]) * size)) for number in range(count))
    store.apply([command(o.RoleAdd("r")), *map(command, grants)])
    return store


async def restore(node: Node, backup: bytes) -> None:
    await node.server.restore_snapshot(iterate(backup), datacenter="", token="")


@pytest.mark.long
def test_single_row_above_all_limits_of_frames_is_restored() -> None:
    data = encode_snapshot(create_role(130))
    verify_backup(SCHEMA, [data], len(pack(META, data)))
    assert set(StateStore(SCHEMA).apply(restore_commands(data, REQUEST_BYTES))) == {None}


def list_large_rows(store: StateStore, section: str) -> list[Any]:
    return [row for row in list_rows(store, section) if measure(row) > MAX_TEXT]


async def pass_through_servers(directory: Path, source: StateStore, section: str) -> None:
    """Restore `source` into a server, and save, restore, restart and add a follower. Expect the large rows on both servers."""
    large = list_large_rows(source, section)
    assert large
    async with start_cluster(directory, 1, snapshots=NO_TRAILING) as cluster:
        first = await cluster.leader()
        await restore(first, pack(META, encode_snapshot(source)))
        await first.server.save_snapshot(sink := MemorySink(), datacenter="", token="", stale=False)
        await restore(first, sink.data)
        await first.server.raft_node.snapshots.take()
        await first.restart()
        await cluster.leader()
        new = await cluster.add_node().start()
        await wait_until(lambda: new.server.replica.snapshot is not None, "the transfer of the snapshot", 120)
        await cluster.wait_for_replication()
        for node in (first, new):
            is_complete = list_large_rows(node.server.store, section) == large
            assert is_complete


# The tables of ranges are left out: their samples are in the middle of a move, during which servers save no backup.
@pytest.mark.parametrize(
    "section",
    split_cases(short=["checks"], long=[name for name in SECTIONS if name != "checks" and not name.startswith("range_")]),
)
async def test_servers_save_restore_restart_and_send_each_table(tmp_path: Path, section: str) -> None:
    # The leader removes claims that have no instance.
    source = create_claims() if section == "claims" else fill_table(section)
    if section == "services":
        # The leader removes a node that has this check but is not a member.
        assert source.apply([deregistration("n1", check="serfHealth")]) == [None]
    await pass_through_servers(tmp_path, source, section)


@pytest.mark.long
async def test_servers_keep_a_table_above_the_old_limit_of_frames(tmp_path: Path) -> None:
    source = create_checks(625)
    assert measure(list_large_rows(source, "checks")) > 64 << 20
    await pass_through_servers(tmp_path, source, "checks")


@pytest.mark.parametrize("count", split_cases(short=[20], long=[625]))
async def test_old_backup_with_long_frames_is_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    source = create_checks(count)
    with monkeypatch.context() as patch:
        patch.setattr("discovery.state.snapshot._FRAME_BYTES", 1 << 30)
        backup = pack(META, encode_snapshot(source))
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        await restore(leader, backup)
        is_complete = list_large_rows(leader.server.store, "checks") == list_large_rows(source, "checks")
        assert is_complete


async def test_write_that_no_follower_could_receive_is_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        with pytest.raises(TooLarge, match="can't be stored"):
            await leader.put("large", bytes(MAX_FRAME_BYTES))
        assert await leader.put("small")


def test_verified_copy_is_freed_without_the_garbage_collector() -> None:
    # A server verifies each of its snapshots, and full collections are rare. So the copies would add up.
    for tables in list_samples():
        data = encode_snapshot(load(tables))
        row_types = {type(rows[0]) for rows in tables.values() if isinstance(rows[0], msgspec.Struct)}
        gc.disable()
        try:
            gc.collect(0)  # Afterwards, the youngest generation has only new objects.
            list(pass_verified(SCHEMA, [data]))
            maps = [each for each in gc.get_referents(*gc.get_objects(0)) if type(each) is dict]
            assert [row for each in maps for row in list(each.values()) if type(row) in row_types] == []
        finally:
            gc.enable()
