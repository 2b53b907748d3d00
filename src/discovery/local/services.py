"""Local state of the agent: the services and checks that are registered with it.

Registrations come from configuration files or from the API. They are validated and persisted, and their checks run here.
`anti_entropy.py` copies every change to the catalog. Registering the same definition again changes nothing. Registering a new
definition for an existing check keeps its status and output, unless it passed for another target. IDs are case-insensitive, as in
the catalog.

Source: Consul documentation (agent API, service and check definitions) and the observed behaviour of 1.8.
"""

import logging
import math
import random
import re
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound, NotStored, RequestFailed
from discovery.base.identifiers import FoldedDict, fold
from discovery.model.agent import AgentService, CheckRun, Permit, unknown_id_error
from discovery.model.definitions import MIN_DEREGISTER_SECONDS, CheckSpec, ServiceSpec, get_check_type
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.overrides import ServiceOverride, find_adopted_tags, get_override_text
from discovery.model.records import (
    CRITICAL,
    LOST_CHECK_PREFIX,
    NODE_MAINTENANCE,
    PASSING,
    SERVICE_MAINTENANCE_PREFIX,
    ExposePath,
    HealthCheck,
    NodeService,
)
from discovery.model.rpc.delegate import Delegate
from discovery.tasks import BackgroundTasks, keep_running, running_time, runtime
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.validation.check_fields import find_check_warnings, find_service_check_warnings, find_target_warnings
from discovery.validation.dns_names import find_service_dns_warnings
from discovery.validation.problems import refuse_added
from discovery.validation.sizes import require_sizes
from discovery.validation.unsupported_fields import find_service_gaps, list_protections

from .central_config import CentralConfig
from .checks.alias import LocalAliases, RemoteAliases
from .checks.factory import CheckEnvironment, create_probe, create_runner
from .checks.periodic import FirstRuns, Periodic
from .checks.result import Probe
from .checks.ttl import TokenAccess, TtlCheck
from .content_hash import compute_content_hash
from .definitions import (
    STATUSES,
    assign_check_id,
    create_node_service,
)
from .draining import DrainTimers
from .entries import FILE, LOCAL, REMOTE, ZERO_DURATION, Change, CheckEntry, Runner, ServiceEntry, is_of_other_service, is_proxy
from .exposed_checks import ExposedChecks
from .overrides import Overrides
from .persist import RegistrationStore, SavedCheck, SavedService, list_file_names, list_owners, to_check_owner
from .registration import (
    DUPLICATE_PREFIX,
    PreparedService,
    prepare_check,
    prepare_file_definitions,
    prepare_service,
    refuse_invalid,
    rename_duplicate,
    require_free_ids,
)
from .registry import Registry
from .restore import Restorer
from .settings import Settings
from .sidecar import sidecar_id
from .states import CheckStates, hash_target
from .tag_overrides import TagOverrides

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log, burst=10)

REAP_INTERVAL_SECONDS: Final = 5.0
"""Seconds between two searches for services to deregister because one of their checks has been critical for too long."""
_NO_REASON: Final = "Maintenance mode is enabled for this {}, but no reason was provided. This is a default message."
_RESULT_SECONDS: Final = 0.5
_RENEWAL_SECONDS: Final = 2.0
"""Time for which a failed node waits for the new results of its checks after a pause."""
_MAX_LOGGED_OUTPUT: Final = 256
_MAINTENANCE_TYPE: Final = "maintenance"
OVERRIDE_SWITCH_PREFIX: Final = "_service_override:"


class LocalState:
    """Services and checks of this agent. Call `start` before anything else. Not thread-safe.

    `data_dir` None: registrations are not persisted. `wall_clock` returns the time in seconds since the epoch.
    """

    def __init__(
        self,
        settings: Settings,
        delegate: Delegate,
        *,
        data_dir: Path | None,
        rng: random.Random,
        wall_clock: Callable[[], float] = runtime.time,
        require_memory: Callable[[], None] = lambda: None,
        resolve_token: Callable[[str], Awaitable[object]] | None = None,
    ) -> None:
        """Create the subdirectories of the data directory. Raises `OSError`.

        `require_memory` raises if this agent has no memory for new or changed definitions from the API.
        `resolve_token` raises `TokenUnchecked` while this agent cannot check a token.
        """
        self._require_memory = require_memory
        self._settings = settings
        self._delegate = delegate
        self._rng = rng
        self._store = RegistrationStore(data_dir)
        self._states = CheckStates(self._store, wall_clock)
        self._registry = Registry(settings.datacenter)
        self._exposed = ExposedChecks(self._registry, self._store.ports, lambda: self._settings)
        self._drains = DrainTimers(self._store.drains, self, wall_clock)
        self.tag_overrides = TagOverrides(self._store.tags)
        self._overrides = Overrides(self._store.overrides)
        self.switches: FoldedDict[tuple[bool, str]] = FoldedDict()
        """Changes of maintenance mode and of overrides that have not reached the catalog yet.

        The key is the ID of the maintenance check. The value says whether the mode was enabled, and who made the change.
        For an override, the key is `OVERRIDE_SWITCH_PREFIX` and the service's ID.
        """
        self._registered_at: FoldedDict[float] = FoldedDict()
        self._refused: FoldedDict[None] = FoldedDict()
        self._wall = wall_clock
        self._tasks = BackgroundTasks()
        self._token_access = TokenAccess(resolve_token, self._tasks.spawn) if resolve_token and settings.is_acl_enabled else None
        self._renewal_deadline = math.inf
        self.first_runs = FirstRuns()
        self._local_aliases = LocalAliases(self._registry)
        self._remote_aliases = RemoteAliases(
            settings.datacenter, lambda: self._settings.tokens.default, delegate, self._tasks.spawn
        )
        self._saved_defaults = self._store.defaults.load_by_name()
        self.has_central_config = settings.enable_central_service_config
        self._central_config: CentralConfig | None = None

    # --- Start and stop ----------------------------------------------------------------------------------------------

    def start(self, services: Sequence[ServiceSpec], checks: Sequence[CheckSpec]) -> None:
        """Register the definitions from files, then restore the persisted registrations. Files override persisted registrations.

        Raises `DiscoveryError` if a file has an invalid definition.
        """
        self.reload_definitions(services, checks)
        with _refusing_unstorable(), self._exposed.batch():
            Restorer(self, self._store, self._registry, self._settings, self._refused).restore()
        self._states.remove_except(set(self._registry.checks))
        self._drains.restore()
        self._exposed.finish_start()
        self.tag_overrides.finish_start(self._registry.services)
        self._overrides.remove_except(self._registry.services)
        self._states.save_heartbeat()
        self._tasks.spawn(keep_running(self._states.save_heartbeats_forever))
        self._tasks.spawn(keep_running(self._reap_forever))

    async def close(self) -> None:
        """Stop all checks, and wait until they have cleaned up. Registrations stay on disk."""
        self._drains.stop()
        for entry in self._registry.checks.values():
            _stop_runner(entry.runner)
        await self._tasks.cancel_all()
        self._states.save_heartbeat()
        await self._store.close()

    async def wait_until_stored(self, *, service_id: str = "", check_id: str = "") -> None:
        """Wait until the earlier changes of a service or check would survive a power failure.

        Without an ID, this applies to all registrations. Raises `NotStored` if the disk fails or hangs.
        """
        entry = self._registry.checks.get(check_id)
        owners = list_owners(entry.check.service_id if entry else service_id) + ([to_check_owner(check_id)] if check_id else [])
        if error := await self._store.pending.flush(owners):
            raise NotStored(error)
        # A check that was registered again must not get the result of its predecessor after a crash.
        await self.wait_for_results()

    async def wait_for_results(self) -> None:
        """Wait briefly until the latest check results would survive a crash of the agent.

        A disk that fails or hangs is only logged, because an error would make all services with TTL checks critical.
        """
        await self._store.unsynced.flush(seconds=_RESULT_SECONDS)

    def reconfigure(self, settings: Settings) -> None:
        """Use `settings` for all later registrations and check results."""
        self._settings = settings

    def on_change(self, callback: Callable[[Change], None]) -> None:
        """Call `callback` after every change that the catalog needs to know. It replaces an earlier callback."""
        self._registry.on_change = callback

    # --- Reading -----------------------------------------------------------------------------------------------------

    def services(self) -> Mapping[str, AgentService]:
        return self._registry.api_services

    def service(self, service_id: str) -> AgentService | None:
        found = self._registry.api_services.get(service_id)
        if found is None:
            return None
        return msgspec.structs.replace(found, content_hash=compute_content_hash(found))

    def checks(self) -> Mapping[str, HealthCheck]:
        return self._registry.health_checks()

    @property
    def service_entries(self) -> Mapping[str, ServiceEntry]:
        return self._registry.services

    @property
    def check_entries(self) -> Mapping[str, CheckEntry]:
        return self._registry.checks

    def check_ids_of(self, service_id: str) -> Collection[str]:
        return self._registry.check_ids_of(service_id)

    def registered_at(self, service_id: str) -> float:
        """Return the time of the service's last registration through the API, in seconds since the epoch.

        Return 0 if there has been none since the agent started.
        """
        return self._registered_at.get(service_id, 0.0)

    def registration(self, service_id: str) -> NodeService | None:
        """Return a service as it was registered, without config entries and its override, or None if it is unknown."""
        entry = self._registry.services.get(service_id)
        return None if entry is None else entry.as_registered.service

    def list_exposed_checks(self, proxy_id: str) -> list[ExposePath]:
        """Return the listeners that a proxy needs for `Expose.Checks`."""
        return self._exposed.list_paths(proxy_id)

    async def wait_for_service_change(self, service_id: str) -> None:
        """Return when the service was removed, or its definition or the checks that it exposes have changed."""
        await self._registry.wait_for_definition_change(service_id)

    # --- Services ----------------------------------------------------------------------------------------------------

    def add_service(self, spec: ServiceSpec, *, replace_existing_checks: bool = False, permit: Permit) -> list[str]:
        """Register a service through the API, and return the warnings. Raise `DiscoveryError`.

        An invalid definition changes nothing. `permit` is called with the service, its sidecar and their checks, and raises if
        the caller may not register them. Registering a service again does not end its maintenance mode.
        """
        require_sizes(spec)
        prepared = prepare_service(spec, REMOTE, self._settings, self._registry.services)
        for sidecar in prepared[1:]:
            require_sizes(sidecar.spec)
        checks = [check for service in prepared for check in service.checks]
        services = [create_node_service(service.spec) for service in prepared]
        refuse_invalid(*services, *checks)
        permit(services, checks)
        _refuse_renamed("Service", prepared[0].service_id, self._registry.services)
        for new in services:
            stored = self.registration(new.id)
            refuse_added(list_protections(find_service_gaps(new)), list_protections(find_service_gaps(stored)))
        require_free_ids([service.spec for service in prepared], checks, self._registry.services, self._registry.checks)
        if any(self.registration(new.id) != new for new in services) or not all(map(self._has_check, checks)):
            self._require_memory()
        for service in prepared:
            self._register(service)
            self._registered_at[service.service_id] = self._wall()
        with self._exposed.batch():
            for service in prepared if replace_existing_checks else ():
                new_ids = {check.check_id for check in service.checks}
                for check_id in set(self._registry.check_ids_of(service.service_id)) - new_ids:
                    if not check_id.startswith(SERVICE_MAINTENANCE_PREFIX):
                        self.remove_check(check_id)
        warnings = [text for each in services for text in find_service_dns_warnings(each)]
        _log_unusable(warnings, checks, service=prepared[0].service_id)
        warnings += [str(gap) for each in services for gap in find_service_gaps(each)]
        limit = self._settings.check_output_max_size
        return warnings + [text for each in prepared for text in find_service_check_warnings(each.spec, limit)]

    def _register(self, prepared: PreparedService) -> None:
        """Register a validated service from the API, and its checks.

        A new service is written to disk after its checks, so that a crash cannot leave it without them, and thus healthy.
        """
        entry = self._define(prepared, REMOTE)
        is_new = prepared.service_id not in self._registry.services
        has_new_checks = any(check.check_id not in self._registry.checks for check in prepared.checks)
        try:
            self._put_service(entry, save=not is_new)
            with self._exposed.batch():
                for check in prepared.checks:
                    self.put_check(check, REMOTE)
            if is_new or has_new_checks:
                self.save_service(entry)
        except DiscoveryError:
            if is_new and prepared.service_id in self._registry.services:
                self.remove_service(prepared.service_id)
            raise

    def _define(self, prepared: PreparedService, source: str) -> ServiceEntry:
        service = self.tag_overrides.define(create_node_service(prepared.spec), self.registration(prepared.service_id))
        return ServiceEntry(service, prepared.spec.token, source, prepared.sidecar)

    def _put_service(self, entry: ServiceEntry, *, save: bool = True) -> None:
        present = self._registry.services.get(entry.service.id)
        if present is not None and present.as_registered == entry:
            return
        if save:
            self.save_service(entry)
        if present is not None and present.service.id != entry.service.id:
            self._store.services.remove(present.service.id)
            self._release_central_config(present.service.id)
        self.activate(entry)

    def activate(self, entry: ServiceEntry) -> None:
        """Put a service into the registry, with its central configuration and override, and update its exposed checks."""
        if self._overrides.remove_if_replaced(entry):
            self._merge_sidecars_again(entry.service.id)
        self._registry.put_service(self._overrides.apply(self._merge_central_config(entry)))
        self._exposed.update(entry.service.id)

    def _merge_central_config(self, entry: ServiceEntry) -> ServiceEntry:
        if not (self.has_central_config and is_proxy(entry.service)):
            self._release_central_config(entry.service.id)
            return entry
        if self._central_config is None:
            self._central_config = CentralConfig(
                self._settings, self._delegate, self._store.defaults, self._saved_defaults, self._tasks, self._merge_again
            )
        return self._central_config.merge(entry)

    def _merge_again(self, service_id: str) -> None:
        self.activate(self._registry.services[service_id].as_registered)

    def _merge_sidecars_again(self, service_id: str) -> None:
        for sidecar in self.list_sidecars(service_id):
            self._merge_again(sidecar.id)

    def _release_central_config(self, service_id: str) -> None:
        if self._central_config is not None:
            self._central_config.remove(service_id)

    def save_service(self, entry: ServiceEntry) -> None:
        if entry.source == FILE:
            self._store.services.remove(entry.service.id)
            return
        saved = SavedService(
            token=entry.token,
            service=entry.service,
            source=entry.source,
            locally_registered_as_sidecar=entry.sidecar,
            check_ids=sorted(self._registry.check_ids_of(entry.service.id)) or None,
            refused=self.is_refused(entry.service.id),
        )
        self._store.services.save(entry.service.id, saved)

    def remove_service(self, service_id: str) -> None:
        """Remove a service, its checks and its automatic sidecar.

        Ignore an unknown ID. Raise `InvalidRequest` if the ID is empty.
        """
        if not service_id:
            raise InvalidRequest("ServiceID missing")
        if service_id not in self._registry.services:
            _log.warning("Failed to deregister service", extra=fields(service=service_id, error="Service does not exist"))
            return
        _refuse_renamed("Service", service_id, self._registry.services)
        service_id = self._registry.services.spelling(service_id)
        self._drains.cancel(service_id)
        self._registered_at.pop(service_id, None)
        self._refused.pop(service_id, None)
        self._store.remove_service(service_id)
        self.tag_overrides.remove(service_id)
        self._overrides.remove(service_id)
        with self._exposed.batch():
            for check_id in list(self._registry.check_ids_of(service_id)):
                self.remove_check(check_id)
            self._registry.remove_service(service_id)
            self._exposed.update(service_id)
        self._release_central_config(service_id)
        if sidecars := self.list_sidecars(service_id):
            self.remove_service(sidecars[0].id)

    def list_sidecars(self, service_id: str) -> list[NodeService]:
        """Return the sidecar that a service's `sidecar_service` has created, then that sidecar's own sidecar, and so on."""
        entry = self._registry.services.get(sidecar_id(service_id))
        return [entry.service, *self.list_sidecars(entry.service.id)] if entry is not None and entry.sidecar else []

    def is_refused(self, service_id: str) -> bool:
        """Return whether the servers have refused to register this service, and have never accepted a registration with its ID.

        The answer is stored on disk, so it survives a restart.
        """
        return service_id in self._refused

    def set_refused(self, service_id: str, is_refused: bool) -> None:
        """Store the value that `is_refused` returns for a service. Do nothing if the service is unknown."""
        entry = self._registry.services.get(service_id)
        if entry is None or is_refused == self.is_refused(service_id):
            return
        if is_refused:
            self._refused[service_id] = None
        else:
            del self._refused[service_id]
        self.save_service(entry.as_registered)

    def override_service(self, service_id: str, change: ServiceOverride, switched_by: str = "") -> AgentService:
        """Change the override of an instance, and return the instance. Raises `NotFound` or `InvalidRequest`."""
        entry = self._registry.services.get(service_id)
        if entry is None:
            raise unknown_id_error("service", service_id)
        _refuse_renamed("Service", service_id, self._registry.services)
        if self._overrides.change(entry, change):
            for each in (entry.service, *self.list_sidecars(service_id)):
                self.switches[OVERRIDE_SWITCH_PREFIX + each.id] = (True, switched_by)
                self._merge_again(each.id)
            text = get_override_text(self._registry.services[service_id].service)
            _log.info("override changed", extra=fields(service=entry.service.id, override=text or "none"))
        return self._registry.api_services[service_id]

    def adopt_tags(self, remote: NodeService) -> None:
        """Replace a local service's tags with those of `remote`, its copy in the catalog.

        Call this only for a service that has set `enable_tag_override`. That option lets other applications change the service's
        tags in the catalog.
        """
        entry = self._registry.services[remote.id].as_registered
        tags = find_adopted_tags(remote, entry.service.tags, self._overrides.get(entry))
        self.tag_overrides.record_synced(entry.service, tags)
        self._put_service(msgspec.structs.replace(entry, service=msgspec.structs.replace(entry.service, tags=tags)))

    # --- Checks ------------------------------------------------------------------------------------------------------

    def add_check(self, spec: CheckSpec, *, permit: Permit) -> list[str]:
        """Register a check through the API, and return the warnings. Raises `DiscoveryError`.

        An invalid definition changes nothing.
        """
        require_sizes(spec)
        permit([], [assign_check_id(spec)])
        service = self._registry.services.get(spec.service_id)
        prepared = prepare_check(spec, REMOTE, self._settings, self._registry.services)
        refuse_invalid(prepared)
        require_free_ids([], [prepared], self._registry.services, self._registry.checks)
        if not self._has_check(prepared):
            self._require_memory()
        is_new = prepared.check_id not in self._registry.checks
        self.put_check(prepared, REMOTE, unset_duration=ZERO_DURATION)
        if is_new and service is not None:
            self.save_service(service.as_registered)
        _log_unusable([], [prepared])
        return list(find_check_warnings(prepared, self._settings.check_output_max_size))

    def _has_check(self, spec: CheckSpec) -> bool:
        entry = self._registry.checks.get(spec.check_id)
        return entry is not None and entry.spec == spec

    def put_check(
        self, spec: CheckSpec, source: str, *, restored: bool = False, save: bool = True, unset_duration: str = ""
    ) -> None:
        previous = self._registry.checks.get(spec.check_id)
        if previous is not None and previous.spec == spec and previous.source == source:
            # A registration shows that the application runs. A reload does not.
            if isinstance(previous.runner, TtlCheck) and source == REMOTE and not restored:
                previous.runner.start()
            return
        if source == REMOTE and not restored:
            self._remove_duplicates_of(spec)
        # A reload has resolved the conflicts among files already.
        if previous is not None and {source, previous.source} != {FILE} and is_of_other_service(previous, spec.service_id):
            self._keep_as_duplicate(previous)
        stored = self._states.load_valid(spec) if previous is None else None
        status, output = stored or _find_initial_result(spec, previous, restored)
        output = "" if self._settings.discard_check_output else output
        check = self.create_health_check(spec, get_check_type(spec), status or CRITICAL, output, unset_duration)
        runner = self._create_runner(spec, status, output, source)
        self.store_check(CheckEntry(check, spec, spec.token, source, runner, is_result_restored=stored is not None), save=save)
        if previous is not None and _has_new_target(spec, previous):
            self._states.remove(spec.check_id)
            if isinstance(runner, Periodic) and not spec.initial_delay:
                self._tasks.spawn(self._run_once(spec.check_id))
        # Only a report or a registration through the API shows that the application runs, and earns a whole TTL.
        if isinstance(runner, TtlCheck) and stored is not None:
            runner.resume(*self._states.count_remaining_seconds(spec.check_id))
        elif isinstance(runner, TtlCheck) and source == FILE and check.status != CRITICAL:
            if (
                previous is not None
                and isinstance(previous.runner, TtlCheck)
                and not is_of_other_service(previous, spec.service_id)
            ):
                runner.take_over(previous.runner)
            self._save_deadline(check, runner)

    def _save_deadline(self, check: HealthCheck, runner: TtlCheck) -> None:
        self._states.save_ttl(check, check.status, check.output, min(runner.ttl, runner.due_at - runtime.monotonic()))

    def _keep_as_duplicate(self, entry: CheckEntry) -> None:
        """Keep a check under a new ID, because a check of another service takes its ID.

        If the check were simply replaced, its service would lose it and could look healthy while it fails.
        """
        if entry.spec is not None:
            spec = msgspec.structs.replace(entry.spec, status=entry.check.status)
            self.put_check(rename_duplicate(spec, self._registry.checks), entry.source)

    def _remove_duplicates_of(self, spec: CheckSpec) -> None:
        """Remove the checks of `spec`'s service that once had `spec`'s ID and were renamed to `duplicate:<ID>`.

        `spec` replaces them.
        """
        for check_id in self._registry.list_duplicates(spec.check_id):
            if check_id in self._registry.check_ids_of(spec.service_id):
                self.remove_check(check_id)

    @property
    def is_acl_enabled(self) -> bool:
        return self._settings.is_acl_enabled

    async def can_write_files(self) -> bool:
        """Return whether the data directory accepts writes. The regular heartbeat file serves as the probe."""
        return await self._store.unsynced.flush() is None

    def prepare_restart(self) -> None:
        """Record that the agent stops for an announced restart, during which TTL checks must not expire."""
        self._states.is_restarting = True
        for entry in self._registry.checks.values():
            # A status from the registration has not been stored yet.
            if isinstance(entry.runner, TtlCheck) and not entry.has_result and not entry.is_result_restored:
                self._save_deadline(entry.check, entry.runner)

    def renew_results(self, *, is_registered: bool) -> bool:
        """Stop relying on results from before a pause or a restart, and return whether all results are current.

        Call this if the node has failed or is no longer registered, because other instances may have replaced its own.
        """
        is_current = True
        # A slow check must not keep the node's other services out of lookups.
        can_wait = is_registered and runtime.monotonic() < self._renewal_deadline
        for check_id, entry in self._registry.checks.items():
            runner = entry.runner
            if isinstance(runner, TtlCheck):
                runner.revoke_extension()
            if not isinstance(runner, Periodic):
                continue
            is_paused = entry.check.status != CRITICAL and runner.is_result_from_before_pause()
            if (entry.is_result_restored and not entry.has_result) or (is_paused and not can_wait):
                self._registry.set_result(check_id, CRITICAL, "", running_time.now())
                entry.has_result = entry.is_result_restored = False
                # The thresholds of the old runner count from the discarded status.
                assert entry.spec is not None
                runner.stop()
                entry.runner = self._create_runner(entry.spec, "", "", entry.source)
                entry.runner.start()
            elif is_paused:
                # Making it critical would invalidate the sessions that depend on it. The node stays failed instead.
                is_current = False
            else:
                continue
            self._tasks.spawn(self._run_once(check_id))
        self._renewal_deadline = math.inf if is_current else min(self._renewal_deadline, runtime.monotonic() + _RENEWAL_SECONDS)
        return is_current

    async def _run_once(self, check_id: str) -> None:
        # The check may be removed or changed meanwhile.
        with suppress(NotFound, RequestFailed):
            await self.run_check(check_id)

    def create_health_check(
        self, spec: CheckSpec, check_type: str, status: str, output: str, unset_duration: str = ""
    ) -> HealthCheck:
        entry = self._registry.services.get(spec.service_id)
        return HealthCheck(
            node=self._settings.node_name,
            check_id=spec.check_id,
            name=spec.name,
            status=status,
            notes=spec.notes,
            output=output,
            service_id=self._registry.services.spelling(spec.service_id),
            service_name=entry.service.service if entry is not None else "",
            service_tags=entry.service.tags if entry is not None else [],
            type=check_type,
            interval=str(spec.interval) if spec.interval else unset_duration,
            timeout=str(spec.timeout) if spec.timeout else unset_duration,
        )

    def _create_runner(self, spec: CheckSpec, status: str, output: str, source: str) -> Runner:
        is_restricted = self._settings.is_acl_enabled and source != FILE and spec.alias_service
        environment = self._create_environment(lambda: not is_restricted or self._is_alias_of_own_service(spec))
        return create_runner(spec, status, output, partial(self._publish, spec.check_id), environment)

    def _is_alias_of_own_service(self, spec: CheckSpec) -> bool:
        """Return whether an alias check refers to its own service or, for a proxy, to the service behind that proxy.

        The permission to register the alias then also covers its target, so the alias may read the target without an ACL check.
        """
        owner = self.registration(spec.service_id)
        target = self.registration(spec.alias_service)
        if owner is None:
            return False
        if target is None:
            return fold(spec.alias_service) == fold(owner.proxy.destination_service_id)
        destination = owner.proxy.destination_service_name if owner.kind == CONNECT_PROXY else owner.service
        return fold(target.service) in (fold(owner.service), fold(destination))

    def create_probe(self, spec: CheckSpec) -> Probe:
        """Return a probe with the settings of this agent, without registering a check."""
        return create_probe(spec, self._create_environment(may_read_locally=lambda: False))

    def _create_environment(self, may_read_locally: Callable[[], bool]) -> CheckEnvironment:
        return CheckEnvironment(
            node_name=self._settings.node_name,
            output_limit=self._settings.check_output_max_size,
            local_aliases=self._local_aliases,
            remote_aliases=self._remote_aliases,
            rng=self._rng,
            first_runs=self.first_runs,
            tls=lambda: self._settings.check_tls,
            spawn=self._tasks.spawn,
            may_read_locally=may_read_locally,
            reroute=self._exposed.reroute,
            token_access=self._token_access,
            default_token=self._settings.tokens.default,
        )

    def store_check(self, entry: CheckEntry, *, save: bool = True) -> None:
        check_id = entry.check.check_id
        if save:
            self._save_check(entry)
        for name in list_file_names(check_id):
            if LOST_CHECK_PREFIX + name in self._registry.checks:
                # The substitute must stay on the disk until the check is there.
                self._store.checks.remove(LOST_CHECK_PREFIX + name, to_check_owner(check_id))
                self.remove_check(LOST_CHECK_PREFIX + name)
        previous = self._registry.checks.get(check_id)
        if previous is not None:
            _stop_runner(previous.runner)
            if previous.check.check_id != check_id:
                self._store.checks.remove(previous.check.check_id, *list_owners(previous.check.service_id))
            if (previous.check.check_id, previous.check.service_id) != (check_id, entry.check.service_id):
                self._states.remove(previous.check.check_id)
        self._registry.put_check(entry, running_time.now())
        if previous is not None and previous.check.service_id != entry.check.service_id:
            self._exposed.update(previous.check.service_id)
        self._exposed.update(entry.check.service_id)
        if entry.runner is not None:
            entry.runner.start()

    def _save_check(self, entry: CheckEntry) -> None:
        if entry.source == FILE:
            # At the start, the `Restorer` decides about a stored check with this ID.
            if entry.check.check_id in self._registry.checks:
                self._store.checks.remove(entry.check.check_id, *list_owners(entry.check.service_id))
            return
        saved = SavedCheck(check=entry.check, chk_type=entry.spec, token=entry.token, source=entry.source)
        self._store.checks.save(entry.check.check_id, saved, *list_owners(entry.check.service_id))

    def _publish(self, check_id: str, status: str, output: str) -> None:
        """Store a new result of a check."""
        output = "" if self._settings.discard_check_output else output
        entry = self._registry.checks[check_id]
        if status != PASSING and (status != entry.check.status or not entry.has_result):
            _log.warning(f"Check is now {status}", extra=fields(check=check_id, reason=output[:_MAX_LOGGED_OUTPUT].strip()))
        elif status != entry.check.status:
            _log.info("Check is now passing", extra=fields(check=check_id))
        if not isinstance(entry.runner, TtlCheck):
            self._states.save(entry.check, status, output, entry.spec)
        self._registry.set_result(check_id, status, output, running_time.now())

    def remove_check(self, check_id: str) -> None:
        """Remove a check. Ignore an unknown ID. Raise `InvalidRequest` if the ID is empty."""
        if not check_id:
            raise InvalidRequest("CheckID missing")
        _refuse_renamed("Check", check_id, self._registry.checks)
        entry = self._registry.checks.get(check_id)
        if entry is None:
            return
        check_id = entry.check.check_id
        if check_id == NODE_MAINTENANCE and entry.critical_since is not None:
            self._registry.discount_critical_time(entry.critical_since, running_time.now())
        _stop_runner(entry.runner)
        self._store.checks.remove(check_id, *list_owners(entry.check.service_id))
        self._states.remove(check_id)
        self._registry.remove_check(check_id)
        self._exposed.update(entry.check.service_id)

    def update_ttl(
        self, check_id: str, status: str, output: str, *, may_write: Callable[[HealthCheck], bool], token: str = ""
    ) -> bool:
        """Store the result that a service reports for its TTL check. Raises `NotFound` or `InvalidRequest` if there is none.

        Some applications give the checks of all their instances one ID. So the result also applies to the checks that were
        renamed from this ID, even if no check has the ID anymore. `may_write` selects the checks that the caller may change.

        Return whether the status is new, in which case the caller should `wait_for_results`.
        """
        checks = self._registry.checks
        # A check that was renamed from exactly this spelling comes before a check with another spelling.
        original = check_id if self._registry.list_duplicates(check_id) else checks.spelling(check_id)
        ids = self._registry.list_duplicates(original)
        if original in checks and checks.spelling(original) == original:
            ids.append(original)
        entries = [checks[each] for each in ids if may_write(checks[each].check)]
        targets = [(entry.check, entry.runner) for entry in entries if isinstance(entry.runner, TtlCheck)]
        if not targets and check_id not in checks:
            # Clients register their service again after a 404.
            raise unknown_id_error("check", check_id)
        if not targets:
            raise InvalidRequest(f'CheckID "{check_id}" does not have associated TTL')
        if status not in STATUSES:
            raise InvalidRequest(f"Invalid check status: '{status}'")
        is_new = False
        for check, runner in targets:
            runner.token = token
            is_new |= self._states.save_ttl(check, status, runner.update(status, output), runner.ttl)
        return is_new

    async def run_check(self, check_id: str) -> CheckRun:
        """Run a check now, in addition to its schedule. Raises `NotFound`, or `RequestFailed` if the check has no interval."""
        entry = self._registry.checks.get(check_id)
        if entry is None:
            raise unknown_id_error("check", check_id)
        if not isinstance(entry.runner, Periodic):
            raise InvalidRequest(f'CheckID "{check_id}" is not run by the agent: it has no interval')
        result = await entry.runner.run_now()
        present = self._registry.checks.get(check_id, entry)
        return CheckRun(check_id=check_id, status=result.status, output=result.output, published=present.check.status)

    # --- Maintenance -------------------------------------------------------------------------------------------------

    def set_service_maintenance(self, service_id: str, enable: bool, reason: str, switched_by: str = "") -> None:
        """Enable or disable maintenance mode for a service. Raises `NotFound`."""
        entry = self._registry.services.get(service_id)
        if entry is None:
            raise unknown_id_error("service", service_id)
        _refuse_renamed("Service", service_id, self._registry.services)
        spec = CheckSpec(
            check_id=SERVICE_MAINTENANCE_PREFIX + entry.service.id,
            name="Service Maintenance Mode",
            notes=reason or _NO_REASON.format("service"),
            service_id=service_id,
            token=entry.token,
        )
        self._set_maintenance(spec, enable, "Service", switched_by)
        if not enable:
            self._drains.cancel(service_id)

    def drain_service(self, service_id: str, wait: float, reason: str, switched_by: str = "") -> None:
        """Put a service into maintenance mode now, and deregister it in `wait` seconds. Leaving the mode cancels this.

        Raises `NotFound`.
        """
        announcement = f"Draining: deregistered at {datetime.fromtimestamp(self._wall() + wait, UTC):%F %T} UTC."
        present = self._registry.checks.get(SERVICE_MAINTENANCE_PREFIX + service_id)
        if not reason and present is not None and present.check.notes != _NO_REASON.format("service"):
            reason = re.sub(r"^Draining: [^.]*\. ?", "", present.check.notes)
        notes = f"{announcement} {reason}".rstrip()
        self.set_service_maintenance(service_id, True, notes, switched_by)
        if present is not None:
            # Enabling the mode a second time changes nothing, which would hide the deregistration.
            self.store_check(CheckEntry(msgspec.structs.replace(present.check, notes=notes), None, present.token, LOCAL))
        self._drains.start(service_id, wait)
        _log.info("service is draining and will be deregistered", extra=fields(service=service_id, wait=f"{wait:g}s"))

    def has_service(self, service_id: str) -> bool:
        return service_id in self._registry.services

    def set_node_maintenance(self, enable: bool, reason: str, switched_by: str = "") -> None:
        notes = reason or _NO_REASON.format("node")
        spec = CheckSpec(check_id=NODE_MAINTENANCE, name="Node Maintenance Mode", notes=notes)
        self._set_maintenance(spec, enable, "Node", switched_by)

    def _set_maintenance(self, spec: CheckSpec, enable: bool, subject: str, switched_by: str) -> None:
        present = self._registry.checks.get(spec.check_id)
        if enable == (present is not None):
            return
        if present is None:
            check = self.create_health_check(spec, _MAINTENANCE_TYPE, CRITICAL, "")
            self.store_check(CheckEntry(check, None, spec.token, LOCAL))
        else:
            # The service may have had another spelling when it entered the mode.
            self.remove_check(present.check.check_id)
        self.switches[spec.check_id] = (enable, switched_by)
        _log.info(f"{subject} {'entered' if enable else 'left'} maintenance mode", extra=fields(check=spec.check_id))

    # --- Definitions from files --------------------------------------------------------------------------------------

    def reload_definitions(self, services: Sequence[ServiceSpec], checks: Sequence[CheckSpec]) -> None:
        """Replace all definitions from files. Unchanged checks keep running.

        Of two services with the same ID, the last one wins. Raises `DiscoveryError` for an invalid definition, before anything
        changes.
        """
        definitions = prepare_file_definitions(services, checks, self._settings, self._registry.services, self._registry.checks)
        # These come first: a sidecar that now has its own definition must not be removed with its parent, and lose maintenance.
        for service in definitions.services.values():
            self._put_service(self._define(service, FILE))
        for service_id in [key for key, entry in self._registry.services.items() if entry.source == FILE]:
            # The removal of a service may already have removed its sidecar.
            if service_id not in definitions.services and service_id in self._registry.services:
                self.remove_service(service_id)
        for check_id in [key for key, entry in self._registry.checks.items() if entry.source == FILE]:
            if check_id not in definitions.checks:
                self.remove_check(check_id)
        separate = {assign_check_id(check).check_id for check in checks}
        for check in definitions.checks.values():
            self.put_check(check, FILE, unset_duration=ZERO_DURATION if check.check_id in separate else "")

    # --- Services that stay critical ---------------------------------------------------------------------------------

    async def _reap_forever(self) -> None:
        while True:
            await sleep_until_tick(REAP_INTERVAL_SECONDS)
            self._reap(running_time.now())

    def _reap(self, now: float) -> None:
        # Service maintenance does not count here: applications enter it when they shut down, and rely on the cleanup.
        if NODE_MAINTENANCE in self._registry.checks:
            return
        for check_id, entry in list(self._registry.checks.items()):
            service_id = entry.check.service_id
            spec = entry.spec
            if spec is None or not service_id or entry.critical_since is None or spec.deregister_critical_service_after <= 0:
                continue
            limit = max(MIN_DEREGISTER_SECONDS, spec.deregister_critical_service_after.seconds) + spec.startup_grace.seconds
            if now - entry.critical_since > limit and service_id in self._registry.services:
                values = fields(service=service_id, check=check_id, timeout=f"{limit:g}s")
                _log.info("service deregistered, one of its checks was critical for too long", extra=values)
                self.remove_service(service_id)


def _find_initial_result(spec: CheckSpec, previous: CheckEntry | None, restored: bool) -> tuple[str, str]:
    """Return the status and output with which a newly registered check starts.

    If the check replaces `previous` in the same service, it normally keeps that check's result. Otherwise it gets the status from
    its definition, unless it was `restored` from disk. An empty status means that nothing is known, so the check is critical
    until its first result.
    """
    if previous is not None and fold(previous.check.service_id) == fold(spec.service_id) and not _has_new_target(spec, previous):
        is_default = previous.check.status == CRITICAL and not (previous.has_result or previous.is_result_restored or spec.status)
        return "" if is_default else previous.check.status, previous.check.output
    return "" if restored else spec.status, ""


def _refuse_renamed(noun: str, given: str, entries: FoldedDict[Any]) -> None:
    """Raise `InvalidRequest` if the service or check with exactly this ID was renamed, and another one has the ID."""
    new_id = given
    while entries.spelling(given) != given and (new_id := DUPLICATE_PREFIX + new_id) in entries:
        if entries.spelling(new_id) == new_id:
            raise InvalidRequest(f'{noun} "{given}" now has the ID "{new_id}": another {noun.lower()} has its own')


def _has_new_target(spec: CheckSpec, previous: CheckEntry) -> bool:
    """Return whether `previous` is passing, but examines a different address, command or service than `spec` does."""
    return previous.check.status == PASSING and previous.spec is not None and hash_target(previous.spec) != hash_target(spec)


@contextmanager
def _refusing_unstorable() -> Iterator[None]:
    """Turn an `OSError` into `RequestFailed`, because a registration that is not on disk would be lost at the next restart."""
    try:
        yield
    except OSError as error:
        raise RequestFailed(f"the registration cannot be stored in the data directory: {error.strerror}") from None


def _stop_runner(runner: Runner | None) -> None:
    if runner is not None:
        runner.stop()


def _log_unusable(name_warnings: list[str], checks: list[CheckSpec], **subject: str) -> None:
    """Log the parts of an API registration that cannot work, such as an invalid check target.

    The response has the same warnings, but few clients show them.
    """
    for text in (*name_warnings, *(text for check in checks for text in find_target_warnings(check, check.check_id))):
        _limited_log.warning("a part of a registration cannot work", **subject, problem=text)
