"""Alias checks: they have the worst status of the checks of another service and of its node.

If the service belongs to this agent, every change of its checks updates the alias. If it belongs to another node, the alias
watches the catalog with blocking queries. So does an alias of a local service that access control lists may hide from it.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, Protocol

import msgspec

from discovery.model import methods
from discovery.model.delegate import Delegate
from discovery.model.identifiers import fold
from discovery.model.methods import Method, Reply
from discovery.model.records import CRITICAL, PASSING, WARNING, HealthCheck
from discovery.model.requests import NodeSpecificRequest
from discovery.tasks import RESTART_SECONDS, Pacing, cancel_task, follow

from .result import Publish, Result, Spawn, critical, critical_on_failure, passing

_REFRESH_SECONDS: Final = 60.0
"""Maximum time in seconds for which a blocking query of an alias check waits for a change."""
_PACING: Final = Pacing(max_retry_seconds=60.0)
_SEVERITY: Final = {PASSING: 0, WARNING: 1, CRITICAL: 2}


class Checks(Protocol):
    """Services and checks of this agent."""

    def has_service(self, service_id: str) -> bool: ...
    def relevant_checks(self, service_id: str) -> Iterable[HealthCheck]:
        """Return the checks of the service and those of the node."""

    def watch(self, service_id: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` whenever `relevant_checks` or `has_service` may return a new result.

        Return a function that stops the calls.
        """


def aggregate_status(service_id: str, node: str, has_service: bool, checks: Iterable[HealthCheck], own_id: str) -> Result:
    """Return the worst result among the checks of the service and of its node.

    `own_id` is the ID of the alias check itself, whose result is not counted.
    """
    relevant = [check for check in checks if fold(check.service_id) in ("", fold(service_id)) and check.check_id != own_id]
    failing = [check for check in relevant if check.status != PASSING]
    if failing:
        worst = max(failing, key=lambda check: _SEVERITY.get(check.status, 2))
        return Result(worst.status, f'Aliased check "{worst.name}" failing: {worst.output}')
    if service_id and not has_service:
        return critical(f"Service {service_id} could not be found on node {node}")
    return passing("All checks passing." if relevant else "No checks found.")


class LocalAlias:
    """Alias of a service of this agent."""

    def __init__(
        self,
        service_id: str,
        check_id: str,
        checks: Checks,
        limit: int,
        publish: Publish,
        may_read: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the alias.

        Its output is cut to `limit` characters, because it would grow forever if two aliases refer to each other. `may_read`
        returns False if the target's ID now belongs to a service that this alias may not read. The target then counts as missing.
        """
        self._may_read = may_read
        self._service_id = service_id
        self._check_id = check_id
        self._checks = checks
        self._limit = limit
        self._publish = publish
        self._unwatch: Callable[[], None] | None = None
        self._scheduled: asyncio.Handle | None = None

    def start(self) -> None:
        self._unwatch = self._checks.watch(self._service_id, self._schedule_update)
        self._schedule_update()

    def stop(self) -> None:
        if self._unwatch is not None:
            self._unwatch()
            self._unwatch = None
        if self._scheduled is not None:
            self._scheduled.cancel()

    def _schedule_update(self) -> None:
        """Update once per loop iteration, even if several checks have changed."""
        if self._scheduled is None:
            self._scheduled = asyncio.get_running_loop().call_soon(self._update)

    def _update(self) -> None:
        self._scheduled = None
        with critical_on_failure(self._publish):
            has_service, checks = self._checks.has_service(self._service_id), self._checks.relevant_checks(self._service_id)
            if not self._may_read():
                has_service, checks = False, ()
            result = aggregate_status(self._service_id, "", has_service, checks, self._check_id)
            self._publish(result.status, result.output[: self._limit])


class RemoteAlias:
    """Alias check that reads the health of its target from the catalog.

    If the target is on the alias's own node, `own_id` is the alias's check ID, so that the alias can ignore its own status.
    """

    def __init__(
        self,
        service_id: str,
        node: str,
        *,
        datacenter: str,
        token: Callable[[], str],
        delegate: Delegate,
        publish: Publish,
        spawn: Spawn,
        own_id: str = "",
    ) -> None:
        self._own_id = own_id
        self._service_id = service_id
        self._node = node
        self._request = NodeSpecificRequest(
            datacenter=datacenter, node=node, allow_stale=True, max_query_time=int(_REFRESH_SECONDS * 10**9)
        )
        self._token = token
        self._delegate = delegate
        self._publish = publish
        self._spawn = spawn
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = self._spawn(self._run())

    def stop(self) -> None:
        cancel_task(self._task)

    async def _run(self) -> None:
        while True:
            with critical_on_failure(self._publish):
                await follow(
                    self._update, _PACING, lambda error, _: self._publish(CRITICAL, f"Failure checking alias: {error.text}")
                )
            await asyncio.sleep(RESTART_SECONDS)

    async def _update(self, index: int) -> int:
        """Wait until the catalog is newer than `index`, publish the status, and return the new index."""
        reply = await self._call(methods.HEALTH_NODE_CHECKS, index)
        services = await self._call(methods.CATALOG_NODE_SERVICES, 0)
        known = (services.node_services and services.node_services.services) or {}
        if self._service_id or (services.node_services and services.node_services.node) or reply.health_checks:
            has_service = fold(self._service_id) in map(fold, known)
            self._publish(*aggregate_status(self._service_id, self._node, has_service, reply.health_checks, self._own_id))
        else:
            self._publish(CRITICAL, f"Node {self._node} could not be found")
        return reply.index

    async def _call(self, method: Method[NodeSpecificRequest, Reply], index: int) -> Reply:
        request = msgspec.structs.replace(self._request, min_query_index=index, token=self._token())
        return await self._delegate.call(method, request)
