"""Conversion of generated logs from before release 0.5.0. The stores of those releases have recorded the expected results."""

import asyncio
import errno
import logging
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.base.identifiers import ServerId
from discovery.model import commands as c
from discovery.raft.messages import Entry, EntryKind, HardState
from discovery.replication import log_conversion
from discovery.replication.old_entries import needs_old_rules
from discovery.replication.raft_node import open_storage
from discovery.state.snapshot import read_rows
from discovery.state.store import StateStore
from discovery.storage.errors import StorageFailed
from discovery.storage.files import LOG_FILE
from discovery.storage.log import LogStore
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import start_cluster
from tests.unit.state.store_helpers import registration, service

from . import old_logs
from .releases import EARLIER

FILES = sorted(EARLIER.glob(f"*/{old_logs.FILE_NAME}"))
SECTIONS = ("kv", "nodes", "services", "checks", "config_entries", "intentions")
KILLED_START = """
import logging, os, signal, sys
from pathlib import Path
from discovery.__main__ import load_schema
from discovery.replication import log_conversion, raft_node
from discovery.storage import log

calls, to_row = iter(range(int(sys.argv[2]))), log._to_row
log._to_row = lambda *row: to_row(*row) if next(calls, None) is not None else os.kill(os.getpid(), signal.SIGKILL)
log_conversion.BATCH_BYTES = 10_000
raft_node.open_storage(load_schema(), Path(sys.argv[1]), "a", logging.getLogger())
"""


@pytest.fixture(scope="module")
def old_log() -> old_logs.OldLog:
    return old_logs.load(FILES[-1])[0]


def append(directory: Path, blocks: Sequence[bytes], term: int = 1) -> None:
    with closing(LogStore(directory / LOG_FILE)) as log:
        entries = [Entry(index, term, EntryKind.COMMAND, data) for index, data in enumerate(blocks, log.last_index + 1)]
        log.append(entries, HardState(term))


def convert(directory: Path) -> list[Entry]:
    storage = open_storage(SCHEMA, directory, ServerId("a"), logging.getLogger(__name__))
    with closing(storage.log_store) as log:
        assert (storage.store.index, storage.recovered.snapshot) == (0, None), "no entry is known to be committed"
        assert list(storage.recovered.entries) == list(log.iterate(1))
    return list(storage.recovered.entries)


def list_rows(store: StateStore) -> list[tuple[str, Any]]:
    return [(name, row) for name, rows in read_rows(SCHEMA, store.capture().chunks()) if name in SECTIONS for row in rows]


def require_old_results(entries: list[Entry], old: old_logs.OldLog) -> None:
    store, expected = StateStore(SCHEMA), StateStore(SCHEMA)
    commands = [command for entry in entries for command in SCHEMA.decode_block(entry.data)]
    assert not needs_old_rules(commands)
    originals = [command for block in old.blocks for command in SCHEMA.decode_block(block)]
    for original, command, result, has_failed in zip(originals, commands, store.apply(commands), old.failures, strict=True):
        is_failure = command == c.Skipped() or isinstance(result, Exception) or bool(getattr(result, "errors", None))
        assert is_failure == has_failed, (original, command, result)
    expected.restore([old.snapshot])
    assert (store.index, list_rows(store)) == (expected.index, list_rows(expected))


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.parent.name)
def test_converted_log_has_the_results_of_its_release(tmp_path: Path, file: Path) -> None:
    for number, old in enumerate(old_logs.load(file)):
        assert 0.1 < sum(old.failures) / len(old.failures) < 0.9
        append(tmp_path / str(number), old.blocks)
        require_old_results(convert(tmp_path / str(number)), old)


def test_conversion_continues_after_a_full_disk_at_each_write(tmp_path: Path, old_log: old_logs.OldLog) -> None:
    append(tmp_path, [c.encode_block([])])
    convert(tmp_path)
    append(tmp_path, old_log.blocks)
    for attempt in count():
        full_disk = mock.patch("discovery.storage.log.admit_write", side_effect=[None, OSError(errno.ENOSPC, "full")])
        with full_disk, mock.patch.object(log_conversion, "BATCH_BYTES", 10_000):
            try:
                entries = convert(tmp_path)
            except StorageFailed as error:
                assert "no data is lost" in str(error)  # noqa: PT017 - the last attempt succeeds
            else:
                break
        assert attempt < len(old_log.blocks)
    assert attempt > 1
    require_old_results(entries, old_log)


def test_conversion_continues_after_sigkill_within_a_transaction(tmp_path: Path, old_log: old_logs.OldLog) -> None:
    append(tmp_path, old_log.blocks)
    killed = subprocess.run([sys.executable, "-c", KILLED_START, tmp_path, str(len(old_log.blocks) // 2)], check=False)
    assert killed.returncode == -9
    with closing(LogStore(tmp_path / LOG_FILE)) as log:
        assert {needs_old_rules(SCHEMA.decode_block(entry.data)) for entry in log.iterate(1)} == {True, False}
    require_old_results(convert(tmp_path), old_log)


def test_start_with_a_converted_log_does_not_load_the_old_rules(tmp_path: Path, old_log: old_logs.OldLog) -> None:
    append(tmp_path, old_log.blocks)
    entries = convert(tmp_path)
    with mock.patch.dict(sys.modules, {"discovery.features.mesh.old_rules": None}):
        assert convert(tmp_path) == entries


@pytest.mark.parametrize("late", range(3))
async def test_servers_with_different_tails_reach_one_state(tmp_path: Path, old_log: old_logs.OldLog, late: int) -> None:
    """One log ends in entries that a later term has replaced, and another in an entry that only it has."""
    uncommitted = c.encode_block([registration("uncommitted", service=service())])
    acknowledged = c.encode_block([registration("acknowledged", service=service())])
    async with start_cluster(tmp_path, 3) as cluster:
        term = (await cluster.wait_for_reconciliation()).server.replica.term + 10
        await cluster.stop()
        short, whole, deposed = cluster.nodes
        append(short.directory, old_log.blocks, term)
        append(whole.directory, old_log.blocks, term)
        append(deposed.directory, [*old_log.blocks, uncommitted, uncommitted, uncommitted], term)
        append(short.directory, [acknowledged], term + 1)
        append(whole.directory, [acknowledged, c.encode_block([c.KV("set", "undecided")])], term + 1)

        await asyncio.gather(*(node.start() for node in cluster.nodes if node is not cluster.nodes[late]))
        await cluster.wait_for_replication()
        await cluster.nodes[late].start()
        await cluster.wait_for_replication()
        stores = [node.server.store for node in cluster.nodes]
        assert list_rows(stores[0]) == list_rows(stores[1]) == list_rows(stores[2])
        assert stores[0].catalog.find_node("acknowledged")
        assert not stores[0].catalog.find_node("uncommitted")
        expected = StateStore(SCHEMA)
        expected.restore([old_log.snapshot])
        assert stores[0].config_entries.table.rows.keys() == expected.config_entries.table.rows.keys()
