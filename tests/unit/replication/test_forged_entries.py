"""Entries and snapshots that cannot be applied, and recorded or forged messages, on real servers and disks."""

import asyncio
import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.base.identifiers import Address, ServerId
from discovery.model.records import DirEntry
from discovery.model.rpc import methods, requests
from discovery.raft.messages import Configuration, Entry, EntryKind, Server, SnapshotMeta, encode
from discovery.replication.condition import Condition
from discovery.state.store import StateStore
from discovery.storage.files import LOG_FILE, SNAPSHOTS
from discovery.storage.log import LogStore
from discovery.storage.snapshots import SnapshotStore
from discovery.transport.connection_types import RAFT
from discovery.transport.raft.frames import FrameConnection
from tests.framework.faults.raft_attacks import encode_frame, encode_hello, forge_messages
from tests.framework.server_rig import PORT, Cluster, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.replication.disks import OFTEN, fill, restore, save


def store_poison(node: Node) -> int:
    """Append an entry that is not a block of commands to the log of a stopped server, and return its index."""
    log = LogStore(node.directory / LOG_FILE)
    index, term = log.last_index + 1, log.load().hard_state.term
    log.append([Entry(index, term, EntryKind.COMMAND, b"garbage"), Entry(index + 1, term, EntryKind.NOOP, b"")], None)
    log.close()
    return index


async def test_server_with_entry_that_cannot_be_applied_starts_and_returns_stale_data(tmp_path: Path) -> None:
    async with start_cluster(tmp_path / "old", 1, rpc_hold_time=0.2) as cluster:
        (only,) = cluster.nodes
        await only.put("a", b"1")
        await only.stop()
        index = store_poison(only)
        for _ in range(2):
            await only.start()
            await wait_until(lambda: only.server.replica.freshness.condition is Condition.CANNOT_APPLY, "the failure")
            assert await only.get("a", allow_stale=True) == b"1"
            with pytest.raises(NoLeader) as caught:
                await only.put("b")
            assert f"log entry {index} of term" in caught.value.reason
            assert "discovery snapshot save -stale" in caught.value.reason
            archive = await save(only, stale=True)
            await only.stop()
    async with start_cluster(tmp_path / "new", 1) as cluster:
        await restore(cluster.nodes[0], archive)
        assert await cluster.nodes[0].get("a") == b"1"


async def test_follower_that_cannot_apply_an_entry_never_leads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, (broken, healthy) = await cluster.wait_for_reconciliation(), await cluster.followers()
        apply, store = StateStore.apply_in_steps, broken.server.store

        def fail_in_one_store(self: StateStore, commands: Any, results: Any) -> Any:
            if self is store and any(getattr(command, "key", "") == "poison" for command in commands):
                raise KeyError("unexpected")
            return apply(self, commands, results)

        monkeypatch.setattr(StateStore, "apply_in_steps", fail_in_one_store)
        await leader.put("before", b"1")
        await cluster.wait_for_replication()
        await leader.put("poison", b"2")
        await wait_until(lambda: broken.server.replica.freshness.condition is Condition.CANNOT_APPLY, "the failure")
        await leader.put("after", b"3")
        assert await broken.get("before", allow_stale=True) == b"1"
        assert await broken.get("after", allow_stale=True) == b"3"
        assert store.kv.get("after").value is None
        assert await broken.get("after") == b"3"
        await leader.stop()
        assert await cluster.leader() is healthy
        await broken.put("with two servers")
        assert not broken.failures


async def test_state_ends_before_the_command_that_cannot_be_applied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        index = only.server.store.index
        monkeypatch.setitem(only.server.store._database.kv._operations, "delete", lambda command: 1 / 0)
        removal = requests.KVSRequest(op="delete", dir_ent=DirEntry(key="first"))
        calls = [only.put("first"), only.call(methods.KVS_APPLY, removal), only.put("third")]
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(result) for result in results] == [OutcomeUnknown] * 3
        assert only.server.store.index == index + 1
        assert await only.get("third", allow_stale=True) is None


async def test_invalid_snapshot_is_skipped_at_the_start(tmp_path: Path) -> None:
    """An earlier version stored a received snapshot before it was decoded."""
    async with start_cluster(tmp_path, 1, snapshots=OFTEN) as cluster:
        (only,) = cluster.nodes
        await fill(only, 100)
        await only.stop()
        configuration = Configuration((Server(ServerId("evil"), Address("127.0.0.1:1")),))
        SnapshotStore(only.directory / SNAPSHOTS, retain=9).save(SnapshotMeta(10_000, 900, configuration, 1), [b"garbage"])
        await only.start()
        await cluster.leader()
        assert await only.get("k/99") == b"99"


# --- Messages ---


@contextlib.contextmanager
def recorded_connections(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[FrameConnection, tuple[str, str, bytes]]]:
    """Record the source host, the target host and all data of each Raft connection."""
    recorded: dict[FrameConnection, tuple[str, str, bytes]] = {}
    send_frames = FrameConnection.send_frames

    def record(self: FrameConnection, frames: list[bytes]) -> None:
        source = self.transport.get_extra_info("sockname")[0]
        _, _, data = recorded.get(self, ("", "", b""))
        recorded[self] = source, self.peer_host, data + b"".join(map(encode_frame, frames))
        send_frames(self, frames)

    with monkeypatch.context() as patched:
        patched.setattr(FrameConnection, "send_frames", record)
        yield recorded


async def replay(source: str, target: str, data: bytes) -> None:
    """Send `data` on a new Raft connection, and return when the server has processed it."""
    reader, writer = await asyncio.open_connection(target, PORT, local_addr=(source, 0))
    with contextlib.suppress(ConnectionError):
        writer.write(bytes([RAFT]) + data)
        writer.write_eof()
        await reader.read()
    writer.close()


async def check_data(cluster: Cluster, count: int) -> None:
    """Check that all servers have the same keys, and that a write reaches all of them."""
    leader = await cluster.leader()
    await leader.put("last", b"1")
    await cluster.wait_for_replication()
    for node in cluster.nodes:
        assert [await node.get(f"k/{number}", allow_stale=True) for number in range(count)] == [
            str(number).encode() for number in range(count)
        ]
    assert len({node.server.store.index for node in cluster.nodes}) == 1


@pytest.mark.parametrize("from_own_address", [True, False])
async def test_recorded_messages_of_the_cluster_do_no_harm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, from_own_address: bool
) -> None:
    with recorded_connections(monkeypatch) as recorded:
        async with start_cluster(tmp_path, 3) as cluster:
            await fill(cluster.nodes[0], 10)
            await (await cluster.leader()).restart()
            await fill(await cluster.leader(), 20)
            await cluster.wait_for_replication()
            # If the same server leads again, only a timer connects the followers.
            await wait_until(lambda: len({each[:2] for each in recorded.values()}) == 6, "connections between all servers")
            recordings = list(recorded.values())
            for restart in (False, True):
                for node in cluster.nodes if restart else ():
                    await node.restart()
                for source, target, data in recordings:
                    await replay(source if from_own_address else "127.0.0.1", target, data)
                await check_data(cluster, 20)


async def test_forged_messages_of_a_member_end_no_server(tmp_path: Path) -> None:
    """A server of the cluster is malicious. That can stop the cluster, but no other server, and each of them starts again."""
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        cluster_id = leader.server.replica.configuration.cluster_id
        assert cluster_id
        for target, member in itertools.permutations(cluster.nodes, 2):
            replica = target.server.replica
            for _, message in forge_messages(member.id, target.id, replica.term, replica.last_index):
                data = encode_hello(member.id, cluster_id=cluster_id) + encode_frame(encode([message]))
                await replay(member.host, target.host, data)
        for node in cluster.nodes:
            assert not node.failures
            await node.restart()
            assert node.server.replica.freshness.condition is not Condition.CANNOT_APPLY
