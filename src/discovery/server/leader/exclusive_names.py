"""The command from which on servers decide the holders of exclusive names (`state/catalog/claims.py`).

It prevents a rollback, so the leader writes it only after an instance has asked for an exclusive name.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.model.commands import UseExclusiveNames
from discovery.model.records import NodeService
from discovery.model.selection.exclusive import asks_for_exclusive
from discovery.replication.replica import Replica
from discovery.state.catalog.claims import FIRST_CLAIM
from discovery.state.store import StateStore

_RETRY_SECONDS: Final = 1.0


def _is_due(store: StateStore) -> bool:
    return len(store.catalog.services.by_exclusive_name) > 0 and not store.catalog.claims.is_enabled


async def enable_when_needed(replica: Replica) -> None:
    """Write the command whenever it is due, such as after an upgrade or a restore. Runs until it is cancelled."""
    while True:
        is_due = await replica.reader.read(_is_due)
        if not is_due or not await _enable(replica):
            await replica.reader.wait_for_change((FIRST_CLAIM,), _RETRY_SECONDS if is_due else None)


async def enable_for(replica: Replica, services: Iterable[NodeService | None]) -> None:
    """Write the command if a registration has made it due, so that the caller's next lookup has only the holder."""
    if any(each is not None and asks_for_exclusive(each) for each in services) and await replica.reader.read(_is_due):
        await _enable(replica)


async def _enable(replica: Replica) -> bool:
    # An older server, a lack of space or an election only postpones it. `status` reports a name that is not in effect.
    with suppress(DiscoveryError):
        return await replica.propose(UseExclusiveNames()) is None
    return False
