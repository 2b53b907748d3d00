"""Creation of the cluster id, which all Raft connections must present (see `replication.peer_access`)."""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final

from discovery.base.errors import NoLeader, OutcomeUnknown, RequestFailed
from discovery.base.identifiers import ServerId
from discovery.model.server_members import is_placeholder
from discovery.replication.replica import Replica
from discovery.tasks import runtime
from discovery.telemetry import fields

_RETRY_SECONDS: Final = 0.1
_WARN_AFTER_SECONDS: Final = 60.0


class ClusterIdCreator:
    """Leader task that creates the cluster id. `have_connected` returns whether all given servers have connected to this one."""

    def __init__(self, *, replica: Replica, have_connected: Callable[[Collection[ServerId]], bool], log: logging.Logger) -> None:
        self._replica = replica
        self._have_connected = have_connected
        self._log = log

    async def run(self) -> None:
        """Create the id as soon as all servers of the Raft configuration are ready for it. Then wait until cancelled."""
        warn_at = asyncio.get_running_loop().time() + _WARN_AFTER_SECONDS
        while not self._replica.configuration.cluster_id:
            others = {each for each in self._replica.configuration.ids() - {self._replica.server_id} if not is_placeholder(each)}
            if self._have_connected(others):
                await self._create()
            elif asyncio.get_running_loop().time() >= warn_at:
                warn_at += _WARN_AFTER_SECONDS * 60
                missing = sorted(server for server in others if not self._have_connected([server]))
                self._log.warning(
                    "Raft connections are not protected by a cluster id yet: start these servers, or remove them",
                    extra=fields(servers=", ".join(missing)),
                )
            await asyncio.sleep(_RETRY_SECONDS)
        await asyncio.Event().wait()

    async def _create(self) -> None:
        """Write a random cluster id.

        If that is rejected because another membership change is in progress, the caller tries again.
        """
        try:
            await self._replica.changes.set_cluster_id(runtime.create_secret(16).hex())
        except NoLeader, OutcomeUnknown:
            raise
        except RequestFailed as error:
            self._log.debug("cluster id not written, will retry", extra=fields(error=error))
        else:
            self._log.info("cluster id created, Raft connections must present it")
