"""Tables of the agent's services and checks, with notification of changes."""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping

import msgspec

from discovery.base.identifiers import FoldedDict
from discovery.model.agent import AgentService
from discovery.model.records import CRITICAL, HealthCheck, NodeService

from .entries import Change, CheckEntry, ServiceEntry, service_to_api
from .registration import DUPLICATE_PREFIX


class _HealthChecks(Mapping[str, HealthCheck]):
    """Read-only view of the checks without their definitions."""

    def __init__(self, entries: Mapping[str, CheckEntry]) -> None:
        self._entries = entries

    def __getitem__(self, check_id: str) -> HealthCheck:
        return self._entries[check_id].check

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


class Registry:
    """In-memory tables of this agent's services and checks.

    IDs are case-insensitive. Nothing is validated here. Not thread-safe.
    """

    def __init__(self, datacenter: str = "") -> None:
        """Create empty tables. `datacenter` is added to the services that the API returns."""
        self._datacenter = datacenter
        self.services: FoldedDict[ServiceEntry] = FoldedDict()
        self.checks: FoldedDict[CheckEntry] = FoldedDict()
        self.api_services: FoldedDict[AgentService] = FoldedDict()
        self.on_change: Callable[[Change], None] = lambda change: None
        self._check_ids: FoldedDict[set[str]] = FoldedDict()
        self._duplicates: dict[str, set[str]] = {}
        """IDs of the checks that were renamed to `duplicate:<ID>`, by their original ID."""
        self._watchers: FoldedDict[list[Callable[[], None]]] = FoldedDict()
        self._definition_waiters: FoldedDict[list[asyncio.Future[None]]] = FoldedDict()

    # --- Reading -----------------------------------------------------------------------------------------------------

    def has_service(self, service_id: str) -> bool:
        return service_id in self.services

    def check_ids_of(self, service_id: str) -> Collection[str]:
        """Return the IDs of a service's checks. With an empty `service_id`, return those of the node."""
        return self._check_ids.get(service_id, frozenset())

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        return [self.checks[check_id].check for check_id in self.check_ids_of(service_id)]

    def list_duplicates(self, check_id: str) -> list[str]:
        """Return the IDs of the checks that once had `check_id`."""
        return sorted(self._duplicates.get(check_id, ()))

    def health_checks(self) -> Mapping[str, HealthCheck]:
        return _HealthChecks(self.checks)

    # --- Writing -----------------------------------------------------------------------------------------------------

    def put_service(self, entry: ServiceEntry) -> None:
        service = entry.service
        previous = self.services.get(service.id)
        self.services[service.id] = entry
        self.api_services[service.id] = service_to_api(service, self._datacenter)
        if previous is None or previous.service != service:
            self.notify_definition_changed(service.id)
            self._rename_checks(service)
        self._notify(service.id, Change())

    def _rename_checks(self, service: NodeService) -> None:
        """Copy the ID, the name and the tags of `service` to its checks."""
        for check_id in self.check_ids_of(service.id):
            entry = self.checks[check_id]
            entry.check = msgspec.structs.replace(
                entry.check, service_id=service.id, service_name=service.service, service_tags=service.tags
            )

    def remove_service(self, service_id: str) -> None:
        del self.services[service_id]
        del self.api_services[service_id]
        self.notify_definition_changed(service_id)
        self._notify(service_id, Change())

    def put_check(self, entry: CheckEntry, now: float) -> None:
        """Add a check or replace its definition. A replaced check keeps its `critical_since` time."""
        check = entry.check
        previous = self.checks.get(check.check_id)
        if previous is not None:
            entry.critical_since = previous.critical_since
            self._check_ids[previous.check.service_id].discard(previous.check.check_id)
            self._forget_duplicate(previous.check.check_id)
            if previous.check.service_id != check.service_id:
                self._notify(previous.check.service_id, Change())
        if check.status == CRITICAL and entry.critical_since is None:
            entry.critical_since = now
        self.checks[check.check_id] = entry
        self._check_ids.setdefault(check.service_id, set()).add(check.check_id)
        if DUPLICATE_PREFIX in check.check_id:
            self._duplicates.setdefault(check.check_id.replace(DUPLICATE_PREFIX, ""), set()).add(check.check_id)
        if previous is None or previous.check != check or previous.token != entry.token:
            self._notify(check.service_id, Change())

    def set_result(self, check_id: str, status: str, output: str, now: float) -> None:
        entry = self.checks[check_id]
        previous = entry.check
        had_result = entry.has_result
        entry.has_result = True
        if (previous.status, previous.output) == (status, output):
            return
        entry.check = msgspec.structs.replace(previous, status=status, output=output)
        if status != CRITICAL:
            entry.critical_since = None
        elif previous.status != CRITICAL:
            entry.critical_since = now
        self._notify(previous.service_id, Change(previous.check_id, output_only=had_result and previous.status == status))

    def set_exposed_port(self, check_id: str, port: int) -> None:
        """Set the `ExposedPort` of a check. Do nothing if the check does not exist."""
        entry = self.checks.get(check_id)
        if entry is not None and entry.check.exposed_port != port:
            entry.check = msgspec.structs.replace(entry.check, exposed_port=port)
            self._notify(entry.check.service_id, Change())

    def discount_critical_time(self, since: float, now: float) -> None:
        """Move each `critical_since` back, so that the time from `since` to `now` does not count."""
        for entry in self.checks.values():
            if entry.critical_since is not None:
                entry.critical_since += now - max(since, entry.critical_since)

    def remove_check(self, check_id: str) -> None:
        check = self.checks.pop(check_id).check
        service_id = check.service_id
        ids = self._check_ids[service_id]
        ids.discard(check.check_id)
        self._forget_duplicate(check.check_id)
        if not ids:
            del self._check_ids[service_id]
        self._notify(service_id, Change())

    def _forget_duplicate(self, check_id: str) -> None:
        original = check_id.replace(DUPLICATE_PREFIX, "")
        if others := self._duplicates.pop(original, set()) - {check_id}:
            self._duplicates[original] = others

    # --- Notification ------------------------------------------------------------------------------------------------

    def watch(self, service_id: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` whenever the service, its checks or the node's checks change.

        Return a function that stops the calls.
        """
        self._watchers.setdefault(service_id, []).append(callback)
        return lambda: self._unwatch(service_id, callback)

    def _unwatch(self, service_id: str, callback: Callable[[], None]) -> None:
        watchers = self._watchers.get(service_id, [])
        if callback in watchers:
            watchers.remove(callback)
        if not watchers:
            self._watchers.pop(service_id, None)

    def _notify(self, service_id: str, change: Change) -> None:
        self.on_change(change)
        affected = [self._watchers.get(service_id, [])] if service_id else list(self._watchers.values())
        for callbacks in affected:
            for callback in list(callbacks):
                callback()

    async def wait_for_definition_change(self, service_id: str) -> None:
        """Return when the definition of the service has changed or was removed."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self._definition_waiters.setdefault(service_id, [])
        waiters.append(waiter)
        try:
            await waiter
        finally:
            waiters.remove(waiter)
            if not waiters and self._definition_waiters.get(service_id) is waiters:
                del self._definition_waiters[service_id]

    def notify_definition_changed(self, service_id: str) -> None:
        for waiter in self._definition_waiters.pop(service_id, []):
            if not waiter.done():
                waiter.set_result(None)
