"""Restoration of the services and checks that the data directory holds, when the agent starts."""

import logging
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import FoldedDict, fold
from discovery.model.definitions import CheckSpec, get_check_type
from discovery.model.records import (
    CRITICAL,
    LOST_CHECK_PREFIX,
    NODE_MAINTENANCE,
    SERVICE_MAINTENANCE_PREFIX,
    HealthCheck,
    is_reserved,
)
from discovery.tasks import running_time
from discovery.telemetry import fields

from .definitions import (
    require_scripts_allowed,
)
from .diff import normalize_service
from .duplicate_services import load_unique_services
from .entries import FILE, REMOTE, ZERO_DURATION, CheckEntry, ServiceEntry, is_of_other_service
from .persist import RegistrationStore, SavedCheck, SavedService, list_file_names, list_owners, to_check_owner
from .registration import (
    rename_duplicate,
)
from .registry import Registry
from .settings import Settings
from .sidecar import list_omitted_checks

_log = logging.getLogger(__name__)

_LOST_CHECK_OUTPUT: Final = "This critical check replaces one whose file was corrupt. Register that again or deregister this."


class Registrar(Protocol):
    """Methods of `LocalState` that register a service or check without validating it."""

    def activate(self, entry: ServiceEntry) -> None: ...
    def save_service(self, entry: ServiceEntry) -> None: ...
    def put_check(self, spec: CheckSpec, source: str, *, restored: bool, save: bool = ..., unset_duration: str = ...) -> None: ...
    def store_check(self, entry: CheckEntry, *, save: bool) -> None: ...
    def create_health_check(self, spec: CheckSpec, check_type: str, status: str, output: str) -> HealthCheck: ...


class Restorer:
    """Loader of persisted registrations. It adds the IDs of the services that the servers have refused to `refused`."""

    def __init__(
        self, local: Registrar, store: RegistrationStore, registry: Registry, settings: Settings, refused: FoldedDict[None]
    ) -> None:
        self._local = local
        self._store = store
        self._registry = registry
        self._settings = settings
        self._refused = refused

    def restore(self) -> None:
        """Register what the disk holds. Register the definitions from files first, because they take precedence."""
        saved_services = load_unique_services(self._store, self._registry.services)
        for saved in saved_services:
            self._restore_service(saved)
        for saved_check in list(self._store.checks.load_all(lambda name: self._substitute_check(name, saved_services))):
            self._restore_check(saved_check)
        for entry in [each for each in self._registry.services.values() if each.sidecar and each.source != FILE]:
            self._restore_default_checks(entry.as_registered)

    def _restore_service(self, saved: SavedService) -> None:
        """Restore a service from disk, unless a newer definition has its ID."""
        service_id = saved.service.id
        present = self._registry.services.get(service_id)
        if present is None:
            service = normalize_service(saved.service)
            source = saved.source or REMOTE
            entry = ServiceEntry(service, saved.token, source, saved.locally_registered_as_sidecar)
            self._local.activate(entry)
            if saved.refused:
                self._refused[service_id] = None
            return
        self._store.services.remove(service_id)
        if fold(present.service.service) == fold(saved.service.service):
            _log.debug("service exists, not restoring from disk", extra=fields(service=service_id))
        else:
            _log.warning(
                "service not restored, because another one has its ID; register it with a unique ID",
                extra=fields(service=service_id, other=present.service.service),
            )

    def _restore_default_checks(self, sidecar: ServiceEntry) -> None:
        """Add the default checks to a sidecar that was restored from disk.

        Without these checks, the sidecar would be healthy while its service fails. Consul 1.13 and later do not store them, so
        they are always added to a sidecar that such a release has stored. Any other sidecar gets them only if it has no checks.
        """
        has_checks = not all(map(is_reserved, self._registry.check_ids_of(sidecar.service.id)))
        if has_checks and not self._store.is_from_newer_consul(sidecar.service.id):
            return
        for check in list_omitted_checks(sidecar.service, sidecar.token):
            if check.check_id not in self._registry.checks:
                self._local.put_check(check, REMOTE, restored=True)
        self._local.save_service(sidecar)

    def _substitute_check(self, name: str, saved_services: Sequence[SavedService]) -> tuple[str, SavedCheck]:
        """Create a critical check that replaces the corrupt check file `name`. Return the check's ID and the check.

        If the lost check's service cannot be determined, the replacement becomes a check of the node.
        """
        owners = dict.fromkeys([NODE_MAINTENANCE, *self._registry.checks], "")
        owners |= {prefix + key: key for key in self._registry.services for prefix in ("service:", SERVICE_MAINTENANCE_PREFIX)}
        owners |= {check_id: saved.service.id for saved in saved_services for check_id in saved.check_ids or ()}
        check_id = next((key for key in owners if name in list_file_names(key)), LOST_CHECK_PREFIX + name)
        spec = CheckSpec(check_id=check_id, name="Lost check", service_id=owners.get(check_id, ""))
        _log.warning(_LOST_CHECK_OUTPUT, extra=fields(check=check_id, service=spec.service_id))
        service = self._registry.services.get(spec.service_id)
        check = self._local.create_health_check(spec, "", CRITICAL, _LOST_CHECK_OUTPUT)
        return check_id, SavedCheck(check=check, token=service.token if service else "", source=REMOTE)

    def _restore_check(self, saved: SavedCheck) -> None:
        check = saved.check
        present = self._registry.checks.get(check.check_id)
        is_overridden = present is not None and (
            (present.check.check_id == check.check_id and not is_of_other_service(present, check.service_id))
            or (present.source == FILE and fold(present.check.service_id) == fold(check.service_id))
        )
        is_orphan = check.service_id and check.service_id not in self._registry.services
        if is_overridden or is_orphan:
            _log.debug("check not restored from disk", extra=fields(check=check.check_id, service=check.service_id))
            self._store.checks.remove(check.check_id, *list_owners(check.service_id))
            return
        if saved.chk_type is None:
            service = self._registry.services.get(check.service_id)
            restored = msgspec.structs.replace(
                check,
                node=self._settings.node_name,
                service_id=self._registry.services.spelling(check.service_id),
                service_tags=service.service.tags if service else [],
            )
            self._local.store_check(CheckEntry(restored, None, saved.token, saved.source), save=False)
            return
        spec = msgspec.structs.replace(
            saved.chk_type,
            check_id=check.check_id,
            name=check.name,
            notes=check.notes,
            service_id=check.service_id,
            token=saved.token,
        )
        if present is not None or is_reserved(spec.check_id):
            spec = rename_duplicate(spec, self._registry.checks)
        try:
            require_scripts_allowed(spec, REMOTE, self._settings)
        except DiscoveryError as error:
            _log.warning("Failed to restore check", extra=fields(check=check.check_id, error=error.text))
            if spec.service_id:
                # Without the check, its service would count as healthy.
                failed = self._local.create_health_check(spec, get_check_type(spec), CRITICAL, error.text)
                self._registry.put_check(CheckEntry(failed, None, spec.token, REMOTE), running_time.now())
            return
        unset_duration = ZERO_DURATION if ZERO_DURATION in (check.interval, check.timeout) else ""
        is_renamed = spec.check_id != check.check_id
        self._local.put_check(spec, REMOTE, restored=True, save=is_renamed, unset_duration=unset_duration)
        if is_renamed:
            self._store.checks.remove(check.check_id, to_check_owner(spec.check_id))
