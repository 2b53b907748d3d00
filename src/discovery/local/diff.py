"""Comparison of the agent's services and checks with the catalog. It has no I/O.

| agent | catalog | action |
|---|---|---|
| present | missing, or different | register |
| missing | present | deregister, except service `consul` and check `serfHealth`, which belong to the leader |
| present, `enable_tag_override` | different tags | adopt the tags of the catalog, unless the owner's are newer |
| node ID, spelling of its name, tagged addresses, meta or locality | different | register the node |

Source: Consul documentation, "anti-entropy".
"""

from collections.abc import Collection, Mapping, MutableMapping
from typing import Final

import msgspec

from discovery.base.identifiers import FoldedDict, fold
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.records import (
    CONSUL_SERVICE,
    CRITICAL,
    DEFAULT_WEIGHTS,
    PASSING,
    SERF_CHECK_ID,
    WARNING,
    CheckDefinition,
    HealthCheck,
    Locality,
    Node,
    NodeService,
    is_same_check,
)

from .entries import CheckEntry, ServiceEntry

_UNCERTAIN: Final = "uncertain: "


class NodeIdentity(msgspec.Struct, frozen=True):
    """Node entry that the catalog should have for this agent."""

    name: str
    id: str
    address: str
    datacenter: str
    tagged_addresses: dict[str, str]
    meta: dict[str, str]
    locality: Locality | None = None


class CatalogView(msgspec.Struct):
    """What this agent believes the catalog has for its node: the result of the last full read, plus all updates sent since.

    A service or check is None if the catalog may have it, but its content is unknown. After an update without a reply, a check
    has the value of `as_uncertain`. All records are normalized, so that they can be compared with `==`.
    """

    node: Node | None = None
    services: MutableMapping[str, NodeService | None] = msgspec.field(default_factory=FoldedDict)
    checks: MutableMapping[str, HealthCheck | None] = msgspec.field(default_factory=FoldedDict)


class SyncPlan(msgspec.Struct, frozen=True):
    """IDs of the services and checks that the catalog has to register or deregister."""

    register_services: list[str]
    deregister_services: list[str]
    register_checks: list[str]
    deregister_checks: list[str]
    register_node: bool

    def __bool__(self) -> bool:
        return bool(
            self.register_services
            or self.deregister_services
            or self.register_checks
            or self.deregister_checks
            or self.register_node
        )


def plan_sync(
    identity: NodeIdentity,
    services: Mapping[str, ServiceEntry],
    checks: Mapping[str, CheckEntry],
    catalog: CatalogView,
    deferred: Collection[str] = (),
) -> SyncPlan:
    """Return the updates that the catalog needs. Ignore differences in the output of the checks in `deferred`."""
    removed = [key for key in catalog.services if key not in services and fold(key) != CONSUL_SERVICE]
    return SyncPlan(
        register_services=[key for key, entry in services.items() if catalog.services.get(key) != entry.service],
        deregister_services=removed,
        register_checks=[
            key
            for key, entry in checks.items()
            if not is_in_catalog(entry.check, catalog.checks.get(key), ignore_output=key in deferred)
        ],
        deregister_checks=[
            key
            for key, check in catalog.checks.items()
            if key not in checks and fold(key) != fold(SERF_CHECK_ID) and (check is None or check.service_id not in removed)
        ],
        register_node=not _is_same_node(identity, catalog.node),
    )


def is_in_catalog(local: HealthCheck, remote: HealthCheck | None, *, ignore_output: bool) -> bool:
    """Return whether `remote`, the catalog's copy of a check, exists and equals the agent's check `local`."""
    if ignore_output and remote is not None:
        remote = msgspec.structs.replace(remote, output=local.output)
    return remote is not None and is_same_check(local, remote)


def _is_same_node(identity: NodeIdentity, node: Node | None) -> bool:
    return (
        node is not None
        and (node.id, node.node) == (identity.id, identity.name)
        and (node.tagged_addresses or {}) == identity.tagged_addresses
        and (node.meta or {}) == identity.meta
        and node.locality == identity.locality
    )


def hides_failure(local: HealthCheck, remote: HealthCheck | None) -> bool:
    """Return whether a check may have a better status in the catalog (`remote`) than on this agent (`local`).

    `remote` is None if the catalog does not have the check or its content is unknown. That counts as passing.
    """
    status = remote.status if remote is not None and fold(remote.service_id) == fold(local.service_id) else PASSING
    return local.status not in (PASSING, status) and status in (PASSING, WARNING)


def is_recovery(local: HealthCheck, remote: HealthCheck | None) -> bool:
    """Return whether sending the check `local` to the catalog may make instances appear in lookups.

    That is so if the check is passing. It is also so if the check changes from critical to warning, because DNS returns instances
    that have a warning.
    """
    return local.status == PASSING or (local.status == WARNING and remote is not None and remote.status == CRITICAL)


def as_uncertain(check: HealthCheck) -> HealthCheck:
    """Return the check to record in the `CatalogView` after an update whose outcome is unknown.

    It assumes the worst case: the catalog shows the check as passing. Its notes are marked, so that it differs from the local
    check and the next push sends it again.
    """
    return msgspec.structs.replace(check, status=PASSING, notes=_UNCERTAIN + check.notes)


def may_fail(remote: HealthCheck) -> bool:
    """Return whether the catalog's copy of a check is failing, or may be failing because its last update got no reply."""
    return remote.status != PASSING or remote.notes.startswith(_UNCERTAIN)


def is_other_instance(local: NodeService, remote: NodeService | None) -> bool:
    """Return whether the catalog has a different name, address or port for this service ID than the agent has.

    The agent's checks then say nothing about the instance to which the catalog sends clients.
    """
    if remote is None:
        return False
    return (fold(local.service), local.address, local.port) != (fold(remote.service), remote.address, remote.port)


def normalize_service(service: NodeService) -> NodeService:
    """Return `service` with defaults instead of missing values, so that `==` finds only real differences."""
    return msgspec.structs.replace(
        service,
        tags=service.tags or [],
        meta=service.meta or None,
        tagged_addresses=without_virtual_ips(service).tagged_addresses or None,
        weights=service.weights or DEFAULT_WEIGHTS,
        locally_registered_as_sidecar=False,
        create_index=0,
        modify_index=0,
    )


def normalize_check(check: HealthCheck) -> HealthCheck:
    """Return `check` in a form that can be compared with `==`.

    Missing values get their defaults. The Raft indexes and `definition` are cleared, because the agent's own checks do not have
    them.
    """
    return msgspec.structs.replace(
        check, service_tags=check.service_tags or [], definition=CheckDefinition(), create_index=0, modify_index=0
    )
