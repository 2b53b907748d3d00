"""The mark that keeps releases before 0.5.0 from opening a server's data."""

import asyncio
from pathlib import Path

import pytest

from discovery.base.errors import RequestFailed
from discovery.model.commands import UseNewRules
from discovery.raft.messages import EntryKind
from discovery.replication.replica import Replica
from discovery.server.leader import old_releases
from discovery.state.snapshot import read_capabilities
from discovery.storage.files import LOG_FILE
from discovery.storage.log import LogStore
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import start_cluster


@pytest.mark.parametrize("size", [1, 3])
async def test_mark_is_written_once_and_stays_in_snapshots(tmp_path: Path, size: int) -> None:
    async with start_cluster(tmp_path, size) as cluster:
        await (await cluster.wait_for_reconciliation()).restart()
        leader = await cluster.wait_for_reconciliation()
        await leader.put("last")
        assert read_capabilities(SCHEMA, leader.server.store.capture().chunks()) == ["rules"]
    log = LogStore(leader.directory / LOG_FILE)
    blocks = [SCHEMA.decode_block(entry.data) for entry in log.iterate(1) if entry.kind is EntryKind.COMMAND]
    log.close()
    assert sum(block.count(UseNewRules()) for block in blocks) == 1


async def test_mark_is_written_after_a_rejection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    propose, rejected = Replica.propose, []

    def reject_first_mark(replica, command, *arguments):
        if command == UseNewRules() and not rejected:
            rejected.append(command)
            raise RequestFailed("a server has not announced its capabilities yet")
        return propose(replica, command, *arguments)

    monkeypatch.setattr(Replica, "propose", reject_first_mark)
    monkeypatch.setattr(old_releases, "_RETRY_SECONDS", 0.01, raising=False)
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        async with asyncio.timeout(10):
            while "rules" not in leader.server.store.used_capabilities:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    assert rejected
