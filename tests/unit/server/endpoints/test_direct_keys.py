"""Reads and writes of several keys at once obey the same rules as all others."""

import asyncio
import time
from pathlib import Path

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import OutcomeUnknown
from discovery.model.records import DirEntry
from discovery.model.rpc.requests import KVSRequest
from tests.framework.server_rig import Node, start_cluster
from tests.unit.server.access.tokens import start_protected_cluster


async def write(node: Node, key: str, token: str = "") -> bool | Exception:
    request = KVSRequest(datacenter="dc1", token=token, op="set", dir_ent=DirEntry(key=key, value=b"v"))
    return (await node.server.direct_keys.write_keys([request]))[0]


async def test_isolated_leader_declines_default_reads_and_fails_writes(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        keys = old.server.direct_keys
        assert await write(old, "a") is True
        assert any(keys.read_keys(["a"], "", needs_lease=True))
        with old.isolated():
            lost = asyncio.create_task(write(old, "b"))
            await cluster.leader(other_than=old)
            assert not any(keys.read_keys(["a"], "", needs_lease=True))
            assert any(keys.read_keys(["a"], "", needs_lease=False))
            assert isinstance(await lost, OutcomeUnknown)


async def test_direct_writes_continue_at_the_next_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.wait_for_reconciliation()
        old.server.replica._raft.transfer_leadership(None, time.monotonic())
        writes = [write(node, f"{node.name}/{number}") for node in cluster.nodes for number in range(5)]
        assert await asyncio.gather(*writes) == [True] * 15
        assert len((await cluster.leader(other_than=old)).server.store.kv.list_under("").value) == 15


async def test_each_write_of_a_batch_needs_its_own_permission(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3) as (cluster, tokens):
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        await tokens.grant("writer", "key:write:a")
        allowed, denied, unknown = await asyncio.gather(
            write(follower, "a", "writer"), write(follower, "b", "writer"), write(follower, "c", "other")
        )
        assert allowed is True
        assert "Permission denied" in str(denied)
        assert "ACL not found" in str(unknown)
        assert [entry.key for entry in leader.server.store.kv.list_under("").value] == ["a"]

        keys = leader.server.direct_keys
        assert any(keys.read_keys(["a"], "writer", needs_lease=True))
        assert not any(keys.read_keys(["a"], "", needs_lease=True))
        assert isinstance(await write(leader, "a"), PermissionDenied)
        await tokens.revoke("writer")
        assert not any(keys.read_keys(["a"], "writer", needs_lease=True))


async def test_writes_of_a_group_have_their_own_outcomes(tmp_path: Path) -> None:
    def create(op: str, key: str, value: bytes = b"v", flags: int = 0) -> KVSRequest:
        return KVSRequest(datacenter="dc1", op=op, dir_ent=DirEntry(key=key, value=value, flags=flags))

    async with start_cluster(tmp_path, 1) as cluster:
        server = (await cluster.leader()).server
        mixed, unencodable, plain = await asyncio.gather(
            server.direct_keys.write_keys(
                [create("cas", "a"), create("set", ""), create("set", "b", bytes(9000)), create("cas", "a")]
            ),
            server.direct_keys.write_keys([create("set", "c", flags=1 << 70), create("set", "d")]),
            server.direct_keys.write_keys([create("cas", "a"), create("cas", "e")]),
        )
        assert list(map(str, mixed)) == ["True", "Must provide key", "True", "False"]
        assert "can't be stored" in str(unencodable[0])
        assert [unencodable[1], *plain] == [True, False, True]
        assert [entry.key for entry in server.store.kv.list_under("").value] == ["a", "b", "d", "e"]
