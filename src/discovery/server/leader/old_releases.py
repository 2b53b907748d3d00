"""Mark in the log that keeps releases before 0.5.0 from opening a server's data.

Their store judges each logged write again, and would silently drop those that only newer rules allow. They accept our data
directory version, but stop at a command that they do not know. All later releases know the mark, so a rollback still works.
"""

import asyncio
from typing import Final

from discovery.base.errors import RequestFailed
from discovery.model.capabilities import NEW_RULES
from discovery.model.commands import UseNewRules
from discovery.replication.replica import Replica

_RETRY_SECONDS: Final = 5.0


async def shut_out_old_releases(replica: Replica) -> None:
    """Write the mark unless the state has it, then wait until cancelled. Raises `NoLeader` and `OutcomeUnknown`."""
    while not await replica.reader.read(lambda store: NEW_RULES.name in store.used_capabilities):
        try:
            await replica.propose(UseNewRules())
        except RequestFailed:
            # This leader may not have seen each server yet, or may be short of space.
            await asyncio.sleep(_RETRY_SECONDS)
    await asyncio.Event().wait()
