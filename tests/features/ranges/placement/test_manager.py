"""When a server creates and deletes the directories of its replicas. No replica may vote again after it has lost its log."""

import logging
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.features.ranges.process.directories import Directories
from discovery.features.ranges.process.manager import ProcessManager
from discovery.features.ranges.schema import Range, RangeReplica, RangeTable
from discovery.features.ranges.schema.control import ReplicaReport
from discovery.raft.messages import Entry, EntryKind
from discovery.storage.errors import CorruptLog
from discovery.storage.files import LOG_FILE
from discovery.storage.log import LogStore
from tests.framework.server_rig import start_cluster

KEY = RANGE, REPLICA = 1, 2


class Rig:
    """Manager of a real server, whose range table and its confirmation the test chooses."""

    def __init__(self, context: Any) -> None:
        self.node_id = context.options.node_id
        self.table, self.is_confirmed = RangeTable(), True
        with mock.patch.object(ProcessManager, "_run"):
            self.manager = ProcessManager(context, mock.Mock(get=lambda: self.table))
        self.assign, confirm = mock.Mock(), mock.AsyncMock(side_effect=lambda: self.is_confirmed)
        vars(self.manager).update(_confirm_table=confirm, _assign=self.assign)
        self.directories: Directories = self.manager._directories

    def list_replica(self, *, started: bool) -> None:
        replica = RangeReplica(id=REPLICA, server=self.node_id, started=started)
        self.table = RangeTable(next_id=3, ranges=(Range(id=RANGE, prefix="a/", replicas=(replica,)),))

    async def reconcile(self) -> Any:
        await self.manager._reconcile(self.table)
        return self.directories.scan(), await self.manager.collect_reports()


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with start_cluster(tmp_path, 1) as cluster:
        yield Rig((await cluster.leader()).server.context)


async def test_replica_runs_only_after_it_is_marked_as_started(rig: Rig) -> None:
    rig.list_replica(started=False)
    assert await rig.reconcile() == ({KEY: True}, [ReplicaReport(id=REPLICA)])
    rig.assign.assert_not_called()
    rig.list_replica(started=True)
    await rig.reconcile()
    assert rig.assign.call_args.args[2].replicas == {REPLICA}


async def test_replayed_table_does_not_recreate_a_lost_directory(rig: Rig) -> None:
    rig.is_confirmed = False
    rig.list_replica(started=False)
    assert await rig.reconcile() == ({}, [])
    rig.is_confirmed = True
    rig.list_replica(started=True)
    assert await rig.reconcile() == ({}, [ReplicaReport(id=REPLICA, lost=True)])
    rig.assign.assert_not_called()


async def test_replayed_table_does_not_report_a_removed_replica_as_lost(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    rig.is_confirmed = False
    rig.list_replica(started=True)
    assert await rig.reconcile() == ({}, [])
    assert "lost its Raft log" not in caplog.text


async def test_directory_without_its_log_counts_as_lost(rig: Rig) -> None:
    rig.directories.create(*KEY)
    (rig.directories.locate(*KEY) / LOG_FILE).unlink()
    rig.list_replica(started=True)
    assert await rig.reconcile() == ({KEY: False}, [ReplicaReport(id=REPLICA, lost=True)])
    with pytest.raises(FileNotFoundError):
        rig.directories.require(*KEY)


def test_emptied_log_is_corrupt_unless_the_replica_is_still_being_created(tmp_path: Path) -> None:
    directories = Directories(tmp_path)
    directories.create(*KEY)
    for path in directories.require(*KEY).iterdir():
        path.write_bytes(b"")
    for _restart in range(2):
        with pytest.raises(CorruptLog, match="lost its content"):
            directories.require(*KEY)
    # A crash in `create` leaves the same files.
    directories.create(*KEY)
    assert directories.require(*KEY) == directories.locate(*KEY)


@pytest.mark.parametrize(("next_id", "is_confirmed", "remains"), [(3, True, False), (3, False, True), (2, True, True)])
async def test_only_a_confirmed_later_table_deletes_a_directory(
    rig: Rig, next_id: int, is_confirmed: bool, remains: bool
) -> None:
    rig.directories.create(*KEY)
    rig.table, rig.is_confirmed = RangeTable(next_id=next_id), is_confirmed
    assert await rig.reconcile() == ({KEY: True} if remains else {}, [])


async def test_replica_that_a_recovery_drops_keeps_its_directory_until_the_end(rig: Rig) -> None:
    rig.directories.create(*KEY)
    survivor = RangeReplica(id=3, server="other", started=True)
    for recovery, directories in ((survivor.id, {KEY: True}), (0, {})):
        rig.table = RangeTable(next_id=4, ranges=(Range(id=RANGE, prefix="a/", replicas=(survivor,), recovery=recovery),))
        assert await rig.reconcile() == (directories, [])
    rig.assign.assert_not_called()


async def test_new_replica_does_not_inherit_the_log_of_another_cluster(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    path = rig.directories.locate(*KEY) / LOG_FILE
    with closing(LogStore(path)) as log_store:
        log_store.append([Entry(1, 1, EntryKind.COMMAND, b"old")], None)
    rig.list_replica(started=False)
    with caplog.at_level(logging.WARNING):
        await rig.reconcile()
    with closing(LogStore(path)) as log_store:
        assert log_store.last_index == 0
    assert len(list(rig.directories.root.glob("*.old-*"))) == 1
    assert "range of another cluster" in caplog.text
