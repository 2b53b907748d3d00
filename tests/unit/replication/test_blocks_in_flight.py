"""Number of blocks that a leader proposes while its followers have not replied."""

import asyncio
from unittest import mock

import pytest

from discovery.model import commands as c
from discovery.model.records import DirEntry
from discovery.model.rpc import requests as r
from discovery.replication.proposals import MAX_BLOCK_BYTES, MAX_BLOCKS_IN_FLIGHT, MAX_FULL_BLOCKS_IN_FLIGHT, Proposals
from discovery.telemetry import Metrics
from tests.framework.schema import SCHEMA
from tests.unit.raft.rig import as_leader, raft


@pytest.mark.parametrize(
    ("size", "count", "blocks"),
    [
        (100, 50, MAX_BLOCKS_IN_FLIGHT),
        (MAX_BLOCK_BYTES // 5, MAX_BLOCKS_IN_FLIGHT + 5, MAX_BLOCKS_IN_FLIGHT + 1),
        (MAX_BLOCK_BYTES // 5, 50, MAX_FULL_BLOCKS_IN_FLIGHT),
    ],
)
async def test_only_full_blocks_exceed_the_usual_limit(size: int, count: int, blocks: int) -> None:
    leader = as_leader(raft())
    before = leader.last_index
    proposals = Proposals(asyncio.get_running_loop(), Metrics(), on_added=(), is_large_tree=bool)
    for _ in range(count):
        proposals.add(c.KV("set", "key", bytes(size)))
        proposals.propose_to(leader)
    assert leader.last_index - before == blocks


def delete_in_transaction(prefix: str) -> c.Txn:
    return c.Txn(r.TxnRequest(ops=[r.TxnOp(kv=r.TxnKVOp(verb="delete-tree", dir_ent=DirEntry(key=prefix)))]))


@pytest.mark.parametrize(
    ("deletion", "sizes"),
    [
        (c.KV("delete-tree", "large"), [2, 1]),
        (delete_in_transaction("large"), [2, 1]),
        (c.KV("delete-tree", "small"), [5]),
        (delete_in_transaction("small"), [5]),
    ],
)
async def test_deletion_of_a_large_tree_is_alone_in_the_last_block(deletion: c.Command[object], sizes: list[int]) -> None:
    leader = mock.Mock(wraps=as_leader(raft()))
    proposals = Proposals(asyncio.get_running_loop(), Metrics(), on_added=(), is_large_tree="large".__eq__)
    other = c.ReapTombstones(1)
    # A full block may exceed the usual limit of blocks in flight.
    last = c.KV("set", "key", bytes(MAX_BLOCK_BYTES if len(sizes) > 1 else 1))
    for command in (other, other, deletion, other, last):
        proposals.add(command)
    proposals.propose_to(leader)
    assert [len(SCHEMA.decode_block(call.args[0])) for call in leader.propose.call_args_list] == sizes
