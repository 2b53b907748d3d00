"""Servers with small disks, and their snapshots."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from discovery.replication.snapshots import SnapshotPolicy
from tests.framework.samples.archives import MemorySink
from tests.framework.server_rig import Cluster, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.storage.rig import small_disk

MIB = 1 << 20
VALUE = bytes(400_000)
OFTEN = SnapshotPolicy(threshold=50, interval=0.05, trailing=10)


def fill_disk(directory: Path) -> Path:
    """Use up all space with a file, and return it."""
    ballast = directory / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while file.write(bytes(4096)):
            pass
    return ballast


@asynccontextmanager
async def start_on_small_disks(directory: Path, size: int, disk_size: str = "3m") -> AsyncIterator[Cluster]:
    """Start a cluster in which each server has its own small disk."""
    with contextlib.ExitStack() as disks:
        async with start_cluster(directory) as cluster:
            nodes = [cluster.add_node(expect=size) for _ in range(size)]
            for node in nodes:
                node.directory = disks.enter_context(small_disk(directory / f"disk-{node.name}", disk_size)) / "raft"
            await asyncio.gather(*(node.start() for node in nodes))
            await cluster.wait_for_reconciliation()
            yield cluster


def measure(node: Node) -> int:
    size = 0
    for path in node.directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_size
    return size


async def wait_for_space(cluster: Cluster, max_bytes: int = 2 * MIB) -> None:
    await wait_until(lambda: all(measure(node) < max_bytes for node in cluster.nodes), "the space to return")
    await wait_until(lambda: not any(node.server.replica.space.is_low for node in cluster.nodes), "writes to be accepted")


def snapshot_files(node: Node) -> list[str]:
    return sorted(path.name for path in (node.directory / "snapshots").glob("*.snapshot"))


async def fill(node: Node, count: int, prefix: str = "k") -> None:
    """Write `count` keys one after the other, so that each command is a log entry of its own."""
    for number in range(count):
        await node.put(f"{prefix}/{number}", str(number).encode())


async def save(node: Node, *, stale: bool = False) -> bytes:
    await node.server.save_snapshot(sink := MemorySink(), datacenter="dc1", token="", stale=stale)
    return sink.data


async def restore(node: Node, archive: bytes) -> None:
    async def iterate_chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(archive), 1000):
            yield archive[start : start + 1000]

    await node.server.restore_snapshot(iterate_chunks(), datacenter="dc1", token="")
