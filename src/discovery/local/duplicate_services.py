"""Renaming of stored services whose IDs differ only in letter case.

Consul and our first releases accept such IDs, but the catalog has only one of the services: the one that was registered last.
That one keeps its ID. Each other one becomes `duplicate:<ID>`, with its checks, its sidecar and its drain timer.

The files are changed before the agent restores them. Each new file is durable before the old one is deleted, and the file of a
service moves after all that refer to it. So the next start completes an interrupted run, and chooses the same IDs.
"""

import logging
from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from discovery.base.identifiers import FoldedDict, fold
from discovery.model.records import SERVICE_MAINTENANCE_PREFIX, NodeService
from discovery.telemetry import fields

from .entries import ServiceEntry
from .persist import RegistrationStore, SavedCheck, SavedService
from .registration import DUPLICATE_PREFIX
from .sidecar import sidecar_id

_log = logging.getLogger(__name__)


def load_unique_services(store: RegistrationStore, from_files: Mapping[str, ServiceEntry]) -> list[SavedService]:
    """Return the stored services, after renaming those whose ID belongs to another service. Raises `OSError`."""
    services = list(store.services.load_all())
    spellings = {*from_files, *(saved.service.id for saved in services)}
    if len(set(map(fold, spellings))) == len(spellings):
        return services
    newest_first = sorted(services, key=partial(_rank, store), reverse=True)
    owners = FoldedDict((key, entry.as_registered.service) for key, entry in from_files.items())
    for saved in newest_first:
        owners.setdefault(saved.service.id, saved.service)
    duplicates = [each.service for each in newest_first if _is_duplicate(each.service, owners, from_files)]
    new_ids: dict[str, str] = {}
    for service in duplicates:
        new_id = DUPLICATE_PREFIX + service.id
        # An interrupted run may have written the new file already.
        while owners.setdefault(new_id, replace(service, id=new_id)).id != new_id or owners[new_id].port != service.port:
            new_id = DUPLICATE_PREFIX + new_id
        new_ids[service.id] = new_id
        _log.warning(
            "service runs under another ID, because its own is in use (letter case is ignored); register it with a unique ID",
            extra=fields(service=service.id, new_id=new_id),
        )
    _move_checks(store, new_ids)
    for drain in [each for each in store.drains.load_all() if each.service_id in new_ids]:
        new_id = new_ids[drain.service_id]
        store.drains.move_now(drain.service_id, new_id, replace(drain, service_id=new_id))
    # The ID of a proxy is usually longer than that of its service.
    for saved in sorted(services, key=lambda each: (not each.service.proxy.destination_service_id, -len(each.service.id))):
        if (service := _rename_service(saved.service, new_ids)) != saved.service:
            store.services.move_now(saved.service.id, service.id, replace(saved, service=service))
    return list(store.services.load_all())


def _rank(store: RegistrationStore, saved: SavedService) -> tuple[int, str]:
    """Return the position of a service in the order of registration. A sidecar has the position of its parent."""
    key = saved.service.id
    parent = key.removesuffix(sidecar_id(""))
    return store.services.find_position(parent if store.services.has_file(parent) else key)


def _is_duplicate(service: NodeService, owners: Mapping[str, NodeService], from_files: Mapping[str, ServiceEntry]) -> bool:
    """Return whether a service must be renamed. It need not if the owner of its ID is the same service in another spelling."""
    owner = owners[service.id]
    if service.id in from_files:
        return owner.id != service.id and fold(owner.service) != fold(service.service)
    return replace(service, id=owner.id) != owner


def _rename_service(service: NodeService, new_ids: Mapping[str, str]) -> NodeService:
    destination = service.proxy.destination_service_id
    proxy = replace(service.proxy, destination_service_id=new_ids.get(destination, destination))
    return replace(service, id=new_ids.get(service.id, service.id), proxy=proxy)


def _move_checks(store: RegistrationStore, new_ids: Mapping[str, str]) -> None:
    """Change the checks that belong or refer to renamed services. Such a check gives up an ID that another check has."""
    checks = sorted(store.checks.list_intact(), key=lambda saved: saved.check.service_id in new_ids)
    owners = FoldedDict[str]()
    for saved in checks:
        renamed = _rename_check(saved, new_ids)
        check_id = renamed.check.check_id
        owner = renamed.check.service_id
        while owners.setdefault(check_id, owner) != owner and saved.check.service_id in new_ids:
            check_id = DUPLICATE_PREFIX + check_id
        if renamed != saved:
            store.checks.move_now(
                saved.check.check_id, check_id, replace(renamed, check=replace(renamed.check, check_id=check_id))
            )


def _rename_check(saved: SavedCheck, new_ids: Mapping[str, str]) -> SavedCheck:
    check = saved.check
    spec = saved.chk_type
    if spec is not None and not spec.alias_node and spec.alias_service in new_ids:
        spec = replace(spec, alias_service=new_ids[spec.alias_service])
    if (new_id := new_ids.get(check.service_id)) is not None:
        is_maintenance = check.check_id.startswith(SERVICE_MAINTENANCE_PREFIX)
        check = replace(
            check, service_id=new_id, check_id=SERVICE_MAINTENANCE_PREFIX + new_id if is_maintenance else check.check_id
        )
    return replace(saved, check=check, chk_type=spec)
