"""Work of the leader when many members change together."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from discovery.server.leader.reconcile_members import Reconciler
from tests.framework.server_rig import ALIVE, FAILED, Cluster, Node, client_member, node_id, start_cluster
from tests.framework.waiting import wait_until

NAMES = [f"client-{number}" for number in range(300)]


async def wait_for_all(node: Node, names: Sequence[str], status: str) -> None:
    await wait_until(lambda: all(node.serf_status(name) == status for name in names), f"all nodes to be {status}")


async def add_clients(cluster: Cluster) -> Node:
    leader = await cluster.wait_for_reconciliation()
    for number, name in enumerate(NAMES):
        cluster.pool.put(client_member(name, node_id=node_id(100 + number)))
    await wait_for_all(leader, NAMES, "passing")
    return leader


@pytest.mark.parametrize("is_new_leader", [False, True])
async def test_members_that_change_together_share_log_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_new_leader: bool
) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await add_clients(cluster)
        leader_tasks = only.server.leader_tasks
        scans: list[None] = []
        entries: list[int] = []
        list_members = leader_tasks._reconciler._members
        monkeypatch.setattr(leader_tasks._reconciler, "_members", lambda: scans.append(None) or list_members())
        only.server.replica.reader.follow(lambda store: entries.append(store.index))
        for status, check_status in ((FAILED, "critical"), (ALIVE, "passing")):
            entries.clear()
            for name in NAMES:
                cluster.pool.set_status(name, status)
            if is_new_leader:
                leader_tasks.start()
            await wait_for_all(only, NAMES, check_status)
            # The members become due one after the other, within milliseconds.
            assert len(entries) <= 5
        assert len(scans) <= 4


async def test_member_that_returns_while_others_are_reconciled_is_not_marked_as_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mark_failed = Reconciler._mark_failed
    returned: list[str] = []

    async def return_after_decision(reconciler: Reconciler, member: Any) -> Any:
        change = await mark_failed(reconciler, member)
        if not returned:
            # One member returns after its turn, and the others before theirs.
            returned.extend([member.name, *NAMES[100:]])
            for name in returned:
                cluster.pool.set_status(name, ALIVE)
        return change

    async with start_cluster(tmp_path, 1) as cluster:
        only = await add_clients(cluster)
        monkeypatch.setattr(Reconciler, "_mark_failed", return_after_decision)
        failed: set[str] = set()
        only.server.replica.reader.follow(lambda _: failed.update(name for name in NAMES if only.serf_status(name) != "passing"))
        for name in NAMES:
            cluster.pool.set_status(name, FAILED)
        await wait_for_all(only, NAMES[1:100], "critical")
        await only.server.leader_tasks._reconciler.reconcile_all()
        assert failed == set(NAMES[1:100])
