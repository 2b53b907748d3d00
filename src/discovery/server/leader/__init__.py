"""Tasks that run only on the leader: reconciliation of members, autopilot, and expiry of sessions."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.model.commands import Command, encode_block
from discovery.replication.proposals import MAX_BLOCK_BYTES
from discovery.replication.replica import Replica
from discovery.state.growth import Watermark

_MIN_COPY_WAIT_SECONDS: Final = 5.0
_MAX_COPY_WAIT_SECONDS: Final = 60.0
_COMPARED_PER_SECOND: Final = 2000


async def propose[R](replica: Replica, command: Command[R], watermark: Watermark | None = None) -> R:
    """Execute a command, and return its result. Raises `NoLeader`, `OutcomeUnknown` and the command's error."""
    result = await replica.propose(command, watermark)
    if isinstance(result, DiscoveryError):
        raise result
    return result


async def propose_groups(
    replica: Replica, groups: Sequence[Sequence[Command[object]]], watermark: Watermark | None = None
) -> list[str]:
    """Execute groups of commands in order, and return the errors of rejected commands. Later commands run despite a rejection.

    Each group is in one log entry, so no reader and no later leader sees only a part of it. If all groups fit into one entry,
    they share it. That matters when a rule that denies access moves from one policy to another: the rule must not be missing in
    between. Raises `NoLeader` and `OutcomeUnknown`.
    """
    errors: list[str] = []
    proposed = []
    commands = [command for group in groups for command in group]
    # A command that cannot be encoded, or for which there is no space, must not hold back the other groups.
    with suppress(ValueError, OverflowError, RequestFailed):
        if commands and len(encode_block(commands)) <= MAX_BLOCK_BYTES:
            proposed = [replica.propose_group(commands, watermark)]
            groups = []
    for group in groups:
        try:
            proposed.append(replica.propose_group(group, watermark))
        except RequestFailed as error:
            errors.append(error.text)
    results = await asyncio.gather(*proposed)
    return errors + [result.text for group in results for result in group if isinstance(result, DiscoveryError)]


def choose_copy_wait_ns(length: int) -> int:
    """Return the wait time in nanoseconds for replication's blocking query on a list with `length` objects.

    After that time, replication compares the whole list with the copies even if its index is unchanged. The index misses some
    differences: the primary datacenter may be restored between two queries, or the local copies may change.
    """
    return int(min(_MIN_COPY_WAIT_SECONDS + length / _COMPARED_PER_SECOND, _MAX_COPY_WAIT_SECONDS) * 1e9)
