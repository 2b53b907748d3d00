"""Number of blocks that a leader proposes while its followers have not replied."""

import asyncio

import pytest

from discovery.model import commands as c
from discovery.replication.proposals import MAX_BLOCK_BYTES, MAX_BLOCKS_IN_FLIGHT, MAX_FULL_BLOCKS_IN_FLIGHT, Proposals
from discovery.telemetry import Metrics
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
    proposals = Proposals(asyncio.get_running_loop(), Metrics(), on_added=())
    for _ in range(count):
        proposals.add(c.KV("set", "key", bytes(size)))
        proposals.propose_to(leader)
    assert leader.last_index - before == blocks
