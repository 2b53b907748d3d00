"""Preparation of registrations: validate definitions completely before the local state changes."""

import logging
from collections.abc import Container, Iterable, Mapping
from typing import Final

import msgspec

from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound, RequestFailed
from discovery.base.identifiers import FoldedDict, fold
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import CONSUL_SERVICE, NodeService, is_reserved
from discovery.telemetry import fields
from discovery.validation.sizes import describe_excess

from .definitions import (
    assign_check_id,
    create_node_service,
    find_port,
    find_problems,
    list_service_checks,
    require_scripts_allowed,
    validate_checks,
    validate_service,
    validate_standalone_check,
)
from .entries import FILE, CheckEntry, ServiceEntry
from .settings import Settings
from .sidecar import create_sidecar, sidecar_id

_log = logging.getLogger(__name__)

DUPLICATE_PREFIX: Final = "duplicate:"
"""Prefix that is added to the ID of a check or service if another one already has that ID.

This applies to checks from configuration files, and to checks and services from the data directory.
"""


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
    port = previous.service.port if previous is not None else 0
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
        raise NotFound(f'ServiceID "{spec.service_id}" does not exist')
    require_scripts_allowed(spec, source, settings)
    return assign_check_id(spec)


def refuse_invalid(*definitions: NodeService | CheckSpec) -> None:
    """Raise `InvalidRequest` for the first mistake in definitions from the API."""
    for definition in definitions:
        for problem in find_problems(definition):
            raise InvalidRequest(problem)


def require_free_ids(
    services: Iterable[ServiceSpec],
    checks: Iterable[CheckSpec],
    present_services: Mapping[str, ServiceEntry],
    present_checks: Mapping[str, CheckEntry],
) -> None:
    """Raise `InvalidRequest` for an ID that is reserved, or that differs only in letter case from an ID of another service.

    IDs are case-insensitive, so the registration would replace that other service or its check. The caller does not expect this,
    and a service that loses a failing check would become healthy.
    """
    for spec in services:
        service_id = spec.id or spec.name
        if fold(service_id) == CONSUL_SERVICE != fold(spec.name):
            # The sync never removes this ID from the catalog.
            raise InvalidRequest(f'Service ID "{service_id}" is reserved for the servers. Choose another ID.')
        present = present_services.get(service_id)
        if present is not None and present.service.id != service_id and fold(present.service.service) != fold(spec.name):
            raise _build_conflict("Service", service_id)
    seen: FoldedDict[CheckSpec] = FoldedDict()
    for check in checks:
        if is_reserved(check.check_id):
            raise InvalidRequest(f'Check ID "{check.check_id}" is reserved for the agent. Choose another ID.')
        if seen.spelling(check.check_id) != check.check_id or _is_taken(check, present_checks):
            raise _build_conflict("Check", check.check_id)
        seen[check.check_id] = check


def _build_conflict(noun: str, given: str) -> InvalidRequest:
    return InvalidRequest(f'{noun} ID "{given}" differs only in letter case from an ID that is in use. Choose another ID.')


def _is_taken(spec: CheckSpec, checks: Mapping[str, CheckEntry]) -> bool:
    """Return whether `spec` would replace a check of another service or of the node, because their IDs differ only in case."""
    entry = checks.get(spec.check_id)
    return entry is not None and entry.check.check_id != spec.check_id and fold(entry.check.service_id) != fold(spec.service_id)


def rename_duplicate(spec: CheckSpec, *used: Container[str]) -> CheckSpec:
    """Return `spec` with a new ID that is not in `used`, and log a warning.

    A check with a duplicate ID is renamed because rejecting it would stop the agent, and dropping it could hide a failure.
    """
    check_id = DUPLICATE_PREFIX + spec.check_id
    while any(check_id in ids for ids in used):
        check_id = DUPLICATE_PREFIX + check_id
    _log.warning(
        "check runs under another ID, because its own is reserved or in use (letter case is ignored); give it a unique ID",
        extra=fields(check=spec.check_id, service=spec.service_id, new_id=check_id),
    )
    return msgspec.structs.replace(spec, check_id=check_id)


class FileDefinitions(msgspec.Struct, frozen=True):
    """Valid definitions from configuration files by ID. `checks` includes those that are defined within services."""

    services: Mapping[str, PreparedService]
    checks: Mapping[str, CheckSpec]


def prepare_file_definitions(
    services: Iterable[ServiceSpec],
    checks: Iterable[CheckSpec],
    settings: Settings,
    registered: Mapping[str, ServiceEntry],
    registered_checks: Mapping[str, CheckEntry],
) -> FileDefinitions:
    """Validate all definitions. Of two services with the same ID, the last one wins.

    Raises `RequestFailed`, which names the invalid definition.
    """
    prepared: FoldedDict[PreparedService] = FoldedDict()
    ports: set[int] = set()
    for spec in services:
        new = prepare_file_service(spec, settings, registered, ports)
        if new[0].service_id in prepared:
            _log.warning(
                "two services have the same ID (letter case is ignored), the last one is used; give each a unique ID",
                extra=fields(service=new[0].service_id),
            )
        ports.update(find_port(service.spec) for service in new)
        prepared.update((service.service_id, service) for service in new)
    known = FoldedDict((key, None) for key in (*prepared, *(key for key, entry in registered.items() if entry.source != FILE)))
    specs = [check for service in prepared.values() for check in service.checks]
    specs += [prepare_file_check(check, settings, known) for check in checks]
    _warn_of_problems(prepared.values(), specs)
    others = FoldedDict((key, entry) for key, entry in registered_checks.items() if entry.source != FILE)
    return FileDefinitions(prepared, _assign_unique_ids(specs, others))


def _warn_of_problems(services: Iterable[PreparedService], checks: Iterable[CheckSpec]) -> None:
    """Log a warning for each definition that exceeds a size limit or has a mistake.

    These are not errors, because an error would keep the agent from starting after an upgrade.
    """
    records: list[tuple[str, str, NodeService | CheckSpec]] = [("check", check.check_id, check) for check in checks]
    records += (("service", service.service_id, create_node_service(service.spec)) for service in services)
    for kind, name, record in records:
        if excess := describe_excess(record):
            _log.warning(
                "definition in a configuration file is above a limit, so the servers may reject it; shorten the field",
                extra=fields(kind=kind, id=name[:200], problem=excess),
            )
        for problem in find_problems(record):
            _log.warning(
                "definition in a configuration file has a mistake, but is registered; correct the field",
                extra=fields(kind=kind, id=name[:200], problem=problem),
            )


def _assign_unique_ids(specs: list[CheckSpec], others: Mapping[str, CheckEntry]) -> FoldedDict[CheckSpec]:
    """Return the checks by unique ID. If several checks have the same ID, the last one keeps it.

    An earlier check is dropped if it has exactly the same ID and service. Otherwise it is renamed.
    """
    unique: FoldedDict[CheckSpec] = FoldedDict()
    for spec in reversed(specs):
        later = unique.get(spec.check_id)
        if later is not None and (later.check_id, later.service_id) == (spec.check_id, spec.service_id):
            continue
        is_free = later is None and not is_reserved(spec.check_id) and not _is_taken(spec, others)
        check = spec if is_free else rename_duplicate(spec, unique)
        unique[check.check_id] = check
    return FoldedDict(reversed(list(unique.items())))


def prepare_file_service(
    spec: ServiceSpec, settings: Settings, registered: Mapping[str, ServiceEntry], reserved_ports: Iterable[int]
) -> list[PreparedService]:
    """Call `prepare_service` for a definition from a file. Raises `RequestFailed`, which names the service."""
    try:
        return prepare_service(spec, FILE, settings, registered, reserved_ports)
    except DiscoveryError as error:
        raise RequestFailed(f'Failed to register service "{spec.name}": {error.text}') from None


def prepare_file_check(spec: CheckSpec, settings: Settings, services: Container[str]) -> CheckSpec:
    """Call `prepare_check` for a definition from a file. Raises `RequestFailed`, which names the check."""
    try:
        return prepare_check(spec, FILE, settings, services)
    except DiscoveryError as error:
        raise RequestFailed(f"Failed to register check '{spec.name}': {error.text}") from None
