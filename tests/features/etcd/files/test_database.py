"""The reader of etcd's database, with files of the real etcd, and with unusual and corrupt ones."""

import io
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from discovery.features.etcd.files import layout
from discovery.features.etcd.files.bbolt import CorruptFile
from discovery.features.etcd.files.conversion import Conversion
from discovery.features.etcd.files.database import Database
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.store import EtcdStore
from discovery.model.commands import RestoreChunk
from discovery.model.snapshot_rows import ScopeRow
from discovery.state.snapshot import InvalidSnapshot, Snapshot
from discovery.state.store import StateStore
from tests.features.etcd.state.helpers import Store, etcd_of, finish
from tests.framework.features.etcd.helpers import ALL_KEYS, Client, etcdctl, read_events, run_real_etcd
from tests.framework.schema import SCHEMA

from .databases import SAMPLE, Content, add_digest, build_file, encode_put, encode_revision, restore


def load(file: bytes) -> EtcdStore:
    """Return the content with its history, which a restore would compact."""
    store = Store()
    store.restore(Conversion(io.BytesIO(file)).encode())
    return etcd_of(store)


def write_randomly(etcd: Client, rng: Random) -> int:
    """Change keys of all sizes in one transaction, and return its revision."""
    operations: list[dict[str, Any]] = []
    for number in rng.sample(range(256), 100):
        key, value = bytes([number]) * (1 + number), rng.randbytes(rng.choice((0, 9, 900, 9000)))
        put = {"request_put": {"key": key, "value": value, "lease": rng.choice((0, 7))}}
        operations.append(put if rng.random() < 0.8 else {"request_delete_range": {"key": key}})
    return int(etcd.call("Txn", success=operations).header.revision)


def test_history_equals_that_of_real_etcd(tmp_path: Path) -> None:
    rng = Random(1)
    with run_real_etcd(tmp_path, "--heartbeat-interval=10", "--election-timeout=100") as address, Client(address) as etcd:
        etcd.call("LeaseGrant", ID=7, TTL=3600)
        etcd.call("Put", key=b"large", value=rng.randbytes(1_400_000))
        first = [write_randomly(etcd, rng) for _ in range(12)][-3]
        # The pages that this frees keep their old content.
        etcd.call("Compact", revision=first, physical=True)
        last = [write_randomly(etcd, rng) for _ in range(3)][-1]
        etcdctl(address, "snapshot", "save", str(tmp_path / "backup.db"))
        store = load((tmp_path / "backup.db").read_bytes())

        assert (store.compact_revision, store.revision) == (first, last)
        for revision in range(first, last + 1):
            result = finish(store.read(o.Range(b"\0", o.NO_END, revision=revision)))
            expected = etcd.call("Range", revision=revision, **ALL_KEYS).kvs
            assert result.kvs == [pair.SerializeToString() for pair in expected]
        events = read_events(etcd, first + 1, last)
        assert [pair.encoded for pair in store.changes_from(first + 1)] == [event.kv.SerializeToString() for event in events]
        assert set(store.leases[7].keys) == set(etcd.call("LeaseTimeToLive", ID=7, keys=True).keys)


@pytest.mark.parametrize("page_size", [512, 4096, 16384, 65536])
def test_all_kinds_of_rows_are_read(page_size: int) -> None:
    store = load(add_digest(build_file(page_size=page_size)))
    assert [(pair.key, pair.version) for pair in store.changes_from(2)] == [(b"a", 1), (b"\xff\0", 1), (b"b", 1), (b"a", 0)]
    lease, auth = store.leases[-7], store.auth
    assert (lease.ttl, lease.remaining, list(lease.keys)) == (60, 20, [b"\xff\0"])
    assert (auth.is_enabled, auth.users["root"].roles, len(auth.token_key)) == (True, ("reader", "root"), 32)
    assert auth.roles["reader"].permissions == (o.Permission(o.READ, b"a"), o.Permission(o.READ_WRITE, b"b"))


def test_deep_tree_is_read_in_order() -> None:
    rows = {key: value for number in range(2, 600) for key, value in encode_put(number, b"a", bytes(400)).items()}
    database = Database(io.BytesIO(build_file({**SAMPLE, layout.KEYS: rows})))
    assert [pair.mod_revision for pair in database.read_versions()] == list(range(2, 600))


@pytest.mark.parametrize(
    ("changes", "revisions"),
    [
        ({layout.KEYS: {}, layout.SETTINGS: {}}, (-1, 1)),
        ({layout.SETTINGS: {**SAMPLE[layout.SETTINGS], layout.SCHEDULED_COMPACTION: encode_revision(4)}}, (4, 5)),
        ({layout.SETTINGS: {layout.FINISHED_COMPACTION: encode_revision(9)}}, (9, 9)),
        ({layout.KEYS: {encode_revision(1000): b""}}, (2, 1000)),
    ],
)
def test_revisions_come_from_versions_and_compactions(changes: Content, revisions: tuple[int, int]) -> None:
    store = load(build_file({**SAMPLE, **changes}))
    assert (store.compact_revision, store.revision) == revisions


def test_file_with_a_digest_is_refused_after_any_corruption() -> None:
    file = add_digest(build_file())
    for position in range(len(file)):
        with pytest.raises(CorruptFile):
            Conversion(io.BytesIO(file[:position] + bytes([file[position] ^ 1]) + file[position + 1 :]))
        if position != len(file) - 32:
            with pytest.raises(CorruptFile):
                Conversion(io.BytesIO(file[:position]))


def test_changed_file_without_a_digest_is_refused_or_restorable() -> None:
    file, rng = build_file(), Random(1)
    used = [position for position in range(1024, len(file)) if position % 512 < 128]
    for position in used:
        with suppress(CorruptFile):
            restore(StateStore(SCHEMA), file[:position] + bytes([rng.choice((0, 1, 0x80, 0xFF))]) + file[position + 1 :])


@pytest.mark.parametrize(
    ("offset", "replacement", "error"),
    [
        (10, b"\xff\xff", "header of page"),
        (10, b"\0\0", "header of page"),
        (10, b"\x01\0", "an element of page"),
        (12, b"\xff\xff\xff\xff", "header of page"),
        (24, b"\xff" * 8, "refers to page"),
        (24, None, "occurs twice"),
    ],
)
def test_corrupt_branch_is_refused(offset: int, replacement: bytes | None, error: str) -> None:
    file = bytearray(build_file())
    start = next(start for start in range(0, len(file), 512) if file[start + 8] == layout.BRANCH_PAGE)
    replacement = replacement or bytes(file[start : start + 8])
    file[start + offset : start + offset + len(replacement)] = replacement
    with pytest.raises(CorruptFile, match=error):
        Conversion(io.BytesIO(file))


@pytest.mark.parametrize("position", [40, 512 + 40])
def test_corrupt_meta_page_is_not_replaced_by_the_other(position: int) -> None:
    file = bytearray(build_file())
    file[position] ^= 1
    with pytest.raises(CorruptFile, match="meta page"):
        Conversion(io.BytesIO(file))


@pytest.mark.parametrize(
    ("content", "error"),
    [
        ({b"logs": {}}, "etcd did not write it"),
        ({**SAMPLE, layout.KEYS: {encode_revision(2): b"\x0a\x7f"}}, "not a valid KeyValue"),
        ({**SAMPLE, layout.KEYS: encode_put(2**63, b"a", b"")}, "not a revision"),
        ({**SAMPLE, layout.USERS: {}}, "root is missing"),
    ],
)
def test_invalid_content_is_refused(content: Content, error: str) -> None:
    with pytest.raises(CorruptFile, match=error):
        Conversion(io.BytesIO(build_file(content)))


def test_scope_of_an_unknown_feature_changes_nothing() -> None:
    store = Store()
    store.write(o.Put(b"a"))
    state = b"".join(Snapshot(SCHEMA, 1, {"scope": lambda: [ScopeRow([], [], section="kv")]}).chunks())
    (result,) = store.apply([RestoreChunk("id", state, last=True)])
    assert isinstance(result, InvalidSnapshot)
    assert etcd_of(store).get(b"a")
