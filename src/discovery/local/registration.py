"""Preparation of registrations: validate definitions completely before the local state changes."""

from collections.abc import Container, Iterable, Mapping

import msgspec

from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.errors import DiscoveryError, RequestFailed

from .definitions import (
    FILE,
    assign_check_id,
    find_port,
    list_service_checks,
    require_scripts_allowed,
    validate_checks,
    validate_service,
    validate_standalone_check,
)
from .entries import ServiceEntry
from .settings import Settings
from .sidecar import create_sidecar, sidecar_id


class PreparedService(msgspec.Struct, frozen=True):
    """Valid registration of a service. `sidecar`: whether it was created from the `sidecar_service` of another one."""

    spec: ServiceSpec
    checks: list[CheckSpec]
    sidecar: bool

    @property
    def service_id(self) -> str:
        return self.spec.id or self.spec.name


def prepare_service(
    spec: ServiceSpec, source: str, settings: Settings, registered: Mapping[str, ServiceEntry], reserved_ports: Iterable[int] = ()
) -> list[PreparedService]:
    """Return the registration of a service and, if the definition contains one, of its sidecar.

    The sidecar gets a port that is neither in `reserved_ports` nor used by a service in `registered`. Raises `DiscoveryError`.
    """
    prepared = [PreparedService(spec, _prepare_checks(spec, source, settings), False)]
    if spec.connect is None or spec.connect.sidecar_service is None:
        return prepared
    previous = registered.get(sidecar_id(prepared[0].service_id))
    used_ports = {entry.service.port for entry in registered.values()} | set(reserved_ports)
    port = previous.service.port if previous is not None and previous.sidecar else 0
    sidecar = create_sidecar(spec, spec.connect.sidecar_service, settings, used_ports, port)
    return [*prepared, PreparedService(sidecar, _prepare_checks(sidecar, source, settings), True)]


def _prepare_checks(spec: ServiceSpec, source: str, settings: Settings) -> list[CheckSpec]:
    validate_service(spec, source)
    checks = list_service_checks(spec)
    validate_checks(checks, source)
    for check in checks:
        require_scripts_allowed(check, source, settings)
    return checks


def prepare_check(spec: CheckSpec, source: str, settings: Settings, services: Container[str]) -> CheckSpec:
    """Validate a check that is registered without its service. Raises `DiscoveryError`."""
    validate_standalone_check(spec, source)
    if spec.service_id and spec.service_id not in services:
        raise RequestFailed(f'ServiceID "{spec.service_id}" does not exist')
    require_scripts_allowed(spec, source, settings)
    return assign_check_id(spec)


class FileDefinitions(msgspec.Struct, frozen=True):
    """Valid definitions from configuration files: services by ID, and the checks that are defined outside of them."""

    services: dict[str, PreparedService]
    checks: list[CheckSpec]

    def check_ids(self) -> set[str]:
        return {check.check_id for service in self.services.values() for check in service.checks} | {
            check.check_id for check in self.checks
        }


def prepare_file_definitions(
    services: Iterable[ServiceSpec], checks: Iterable[CheckSpec], settings: Settings, registered: Mapping[str, ServiceEntry]
) -> FileDefinitions:
    """Validate all definitions. Of two services with the same ID, the last one wins.

    Raises `RequestFailed`, which names the invalid definition.
    """
    prepared: dict[str, PreparedService] = {}
    ports: set[int] = set()
    for spec in services:
        try:
            new = prepare_service(spec, FILE, settings, registered, ports)
        except DiscoveryError as error:
            raise RequestFailed(f'Failed to register service "{spec.name}": {error.text}') from None
        ports.update(find_port(service.spec) for service in new)
        prepared.update((service.service_id, service) for service in new)
    known = prepared.keys() | {key for key, entry in registered.items() if entry.source != FILE}
    return FileDefinitions(prepared, [_prepare_file_check(check, settings, known) for check in checks])


def _prepare_file_check(spec: CheckSpec, settings: Settings, services: Container[str]) -> CheckSpec:
    try:
        return prepare_check(spec, FILE, settings, services)
    except DiscoveryError as error:
        raise RequestFailed(f"Failed to register check '{spec.name}': {error.text}") from None
