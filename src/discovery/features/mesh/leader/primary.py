"""Requests of the leader of a secondary datacenter to the primary one."""

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

from msgspec.structs import replace

from discovery.acl.settings import AccessOptions
from discovery.model.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.model.methods import Method, Reply
from discovery.model.requests import DCSpecificRequest, Request
from discovery.server.access.remote_tokens import CallDatacenter
from discovery.tasks import Pacing, follow, runtime
from discovery.telemetry import fields

_WAIT_NS: Final = 60 * 10**9
_PACING: Final = Pacing(max_retry_seconds=4.0)
_WARNING_INTERVAL_SECONDS: Final = 600.0


class NotPrimary(RequestFailed):
    """Request for the primary datacenter that has reached another one."""

    def __init__(self, primary: str) -> None:
        super().__init__(f"not the primary datacenter, which is {primary}: set the same primary_datacenter on all servers")


class PrimaryDatacenter:
    """The primary datacenter, as another one sees it. All requests raise `DiscoveryError`."""

    def __init__(self, options: AccessOptions, call: CallDatacenter, log: logging.Logger) -> None:
        self.name = options.primary_datacenter
        self._tokens = options.tokens
        self._call = call
        self._log = log

    async def forward(self, method: Method[Any, Reply], request: Request) -> Reply:
        """Execute the request of a client, with its token."""
        return await self._call(self.name, method, replace(request, datacenter=self.name))

    async def call(self, method: Method[Any, Reply], request: Request) -> Reply:
        """Execute a request with the replication token."""
        return await self.forward(method, replace(request, token=self._tokens.replication))

    async def read(self, method: Method[DCSpecificRequest, Reply], index: int = 0, wait_ns: int = _WAIT_NS) -> Reply:
        """Execute a query that waits for a change after `index`, at most for a minute."""
        return await self.call(method, DCSpecificRequest(min_query_index=index, max_query_time=min(wait_ns, _WAIT_NS)))

    async def follow(self, update: Callable[[int], Awaitable[int]], warning: str) -> None:
        """Repeat `update`, which takes and returns the index of a query. Log `warning` regularly while it fails.

        Runs until it raises `NoLeader`.
        """
        last_error, warn_at = "", 0.0

        async def read(index: int) -> int:
            nonlocal last_error
            index, last_error = await update(index), ""
            return index

        def on_error(error: DiscoveryError, _seconds: float) -> None:
            nonlocal last_error, warn_at
            if error.text != last_error or runtime.monotonic() >= warn_at:
                self._log.warning(warning, extra=fields(primary_datacenter=self.name, error=error))
                last_error, warn_at = error.text, runtime.monotonic() + _WARNING_INTERVAL_SECONDS

        await follow(read, _PACING, on_error, is_fatal=lambda error: isinstance(error, NoLeader))
