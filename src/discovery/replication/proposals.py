"""Proposals: combines commands into blocks for the log, and returns the results to the callers.

Each command is encoded when it arrives. A command that cannot be encoded thus fails only its own caller, and the size of a block
is known. While `MAX_BLOCKS_IN_FLIGHT` blocks are not applied yet, new commands wait for the next block: blocks grow with the
load. Only a block that cannot grow any more is proposed at once.

The deletion of a large tree gets a block of its own, and no block follows until it is applied. Service lookups continue during a
block that changes only keys, but in the default consistency mode only while no later block is committed (`read_barriers`).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, OutcomeUnknown, RequestFailed, TooLarge
from discovery.model import commands as c
from discovery.raft.core import Raft
from discovery.raft.errors import NotLeader, ProposalRefused
from discovery.raft.messages import Entry
from discovery.state.store import Result
from discovery.tasks import runtime
from discovery.telemetry import Metrics

MAX_BLOCK_COMMANDS: Final = 1024
MAX_BLOCK_BYTES: Final = 1 << 20
"""Maximum bytes of the commands in one block, which is one log entry. A larger command gets a block of its own."""
MAX_PROPOSAL_BYTES: Final = 63 << 20
"""Maximum bytes of the commands of one caller. Their log entry must fit into a frame of `transport/raft/frames.py`."""
MAX_BLOCKS_IN_FLIGHT: Final = 2
"""Maximum number of blocks (log entries) that are proposed but not applied yet. Further commands wait for the next block.

A higher limit would lead to smaller blocks, and each block has a fixed cost.
"""
MAX_FULL_BLOCKS_IN_FLIGHT: Final = 8
"""Maximum number of proposed but unapplied blocks while enough commands are waiting to fill a block.

This many blocks fill the largest send window of a distant follower.
"""

IsCommitted = Callable[[int, int], bool]
"""Returns whether the entry with this index and term is known to be committed."""


def nothing_committed(_index: int, _term: int) -> bool:
    return False


class _Proposal(msgspec.Struct):
    """Encoded commands of one caller, with `size` bytes. `future` gets the command's result, or a list of results for a group."""

    commands: list[bytes]
    size: int
    is_group: bool
    is_alone: bool
    future: asyncio.Future[Any]


class _Block(msgspec.Struct):
    """Block that is in the log but not applied yet. `started` is monotonic time in seconds."""

    term: int
    started: float
    proposals: list[_Proposal]


class Proposals:
    """Commands that are not applied yet. All methods must be called on the event loop.

    `is_large_tree` returns whether there are many keys under a prefix.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        metrics: Metrics,
        on_added: Sequence[Callable[[int], None]],
        is_large_tree: Callable[[str], bool],
    ) -> None:
        self._is_large_tree = is_large_tree
        self._loop = loop
        self._metrics = metrics
        self._on_added = on_added
        """Called with the size in bytes of each proposal that is added."""
        self._waiting: deque[_Proposal] = deque()
        self._waiting_bytes = 0
        self._blocks: dict[int, _Block] = {}
        self._is_paused = False

    @property
    def waiting(self) -> bool:
        """Whether there are commands to propose."""
        return bool(self._waiting) and not self._is_paused

    def add[R](self, command: c.Command[R]) -> asyncio.Future[R | RequestFailed]:
        """Queue a command, and return a future of its result. Raises `RequestFailed` if it cannot be encoded, or is too large.

        The future fails with `NoLeader` if the command was certainly not executed, and with `OutcomeUnknown` if it may still be.
        """
        return self._add((command,), is_group=False)

    def add_group[R](self, commands: Sequence[c.Command[R]]) -> asyncio.Future[list[R | RequestFailed]]:
        """Queue several commands, either all or none, and return a future of their results. Errors are as for `add`.

        The commands go into one log entry, so the caller must keep them within the limits of a block.
        """
        return self._add(commands, is_group=True)

    def _add(self, commands: Sequence[c.Command[object]], *, is_group: bool) -> asyncio.Future[Any]:
        encoded, size = encode_proposal(commands)
        future = self._loop.create_future()
        is_alone = False
        for command in commands:
            if type(command) is c.KV:
                is_alone = is_alone or (command.op == "delete-tree" and self._is_large_tree(command.key))
            elif type(command) is c.Txn:
                trees = [op.kv.dir_ent.key for op in command.request.ops if op.kv is not None and op.kv.verb == "delete-tree"]
                is_alone = is_alone or any(map(self._is_large_tree, trees))
        self._waiting.append(_Proposal(encoded, size, is_group, is_alone, future))
        self._waiting_bytes += size
        for record in self._on_added:
            record(size)
        return future

    def measure_bytes(self) -> int:
        """Return the size of all commands that are not applied yet."""
        return self._waiting_bytes + sum(each.size for block in self._blocks.values() for each in block.proposals)

    def propose_to(self, raft: Raft) -> None:
        """Propose the waiting commands in blocks. During a transfer of leadership they continue to wait."""
        while self._waiting and not self._is_paused:
            is_full = self._waiting_bytes >= MAX_BLOCK_BYTES
            if len(self._blocks) >= (MAX_FULL_BLOCKS_IN_FLIGHT if is_full else MAX_BLOCKS_IN_FLIGHT):
                return
            if self._blocks and next(reversed(self._blocks.values())).proposals[0].is_alone:
                return
            count, commands = self._next_block()
            try:
                index, term = raft.propose(c.join_block(commands))
            except NotLeader:
                self._fail_queued()
                return
            except ProposalRefused:
                return
            self._blocks[index] = _Block(term, runtime.monotonic(), [self._waiting.popleft() for _ in range(count)])
            self._waiting_bytes -= sum(map(len, commands))
            self._metrics.raft_apply.inc(len(commands))

    async def finish_blocks(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the results of the commands in the log, and propose no others meanwhile."""
        waiters = [each.future for block in self._blocks.values() for each in block.proposals]
        if not waiters:
            return
        self._is_paused = True
        try:
            await asyncio.wait(waiters, timeout=timeout)
        finally:
            self._is_paused = False

    def _next_block(self) -> tuple[int, list[bytes]]:
        """Return how many of the waiting proposals fit into a block, and their commands."""
        commands: list[bytes] = []
        size = 0
        for count, proposal in enumerate(self._waiting):
            size += proposal.size
            is_full = size > MAX_BLOCK_BYTES or len(commands) + len(proposal.commands) > MAX_BLOCK_COMMANDS
            if count and (is_full or proposal.is_alone or self._waiting[0].is_alone):
                return count, commands
            commands += proposal.commands
        return len(self._waiting), commands

    def applied(self, entry: Entry, results: list[Result]) -> None:
        """Return the results of an applied entry to the callers."""
        block = self._blocks.pop(entry.index, None)
        if block is None:
            return
        if block.term != entry.term:
            _fail_all(block.proposals, OutcomeUnknown())
            return
        self._metrics.raft_commit_duration.observe(runtime.monotonic() - block.started)
        end = 0
        for proposal in block.proposals:
            start = end
            end = end + len(proposal.commands)
            if not proposal.future.done():
                proposal.future.set_result(results[start:end] if proposal.is_group else results[start])

    def fail(self, error: DiscoveryError, is_committed: IsCommitted = nothing_committed) -> None:
        """Fail the waiting calls when this server no longer leads.

        - A command that is not in the log fails with `NoLeader`, because it will never be applied.
        - An uncommitted command in the log fails with `error`. The next leader may still commit it.
        - A committed command does not fail. Its caller continues to wait until it is applied.
        """
        self._fail_queued()
        for index, block in list(self._blocks.items()):
            if not is_committed(index, block.term):
                _fail_all(self._blocks.pop(index).proposals, error)

    def _fail_queued(self) -> None:
        waiting = self._waiting
        self._waiting = deque()
        self._waiting_bytes = 0
        _fail_all(waiting, NoLeader())


def encode_proposal(commands: Sequence[c.Command[object]]) -> tuple[list[bytes], int]:
    """Return the encoded commands and their total size in bytes. Raises `RequestFailed` if the log cannot store them."""
    try:
        encoded = list(map(c.encode_command, commands))
    except (ValueError, OverflowError) as error:
        raise InvalidRequest(f"the request can't be stored: {error}") from None
    if (size := sum(map(len, encoded))) > MAX_PROPOSAL_BYTES:
        raise TooLarge(f"the request can't be stored: it has {size} bytes, and the limit is {MAX_PROPOSAL_BYTES}")
    return encoded, size


def fail_future(future: asyncio.Future[Any], error: Exception) -> None:
    """Set the exception of a future, unless it is done."""
    if not future.done():
        future.set_exception(error)
        # Retrieve the exception here: if the caller has given up, asyncio would report it as unhandled.
        future.exception()


def _fail_all(proposals: Sequence[_Proposal], error: DiscoveryError) -> None:
    for proposal in proposals:
        fail_future(proposal.future, error)
