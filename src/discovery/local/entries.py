"""Entries of the agent's local state: services and checks, with their source and token."""

from typing import Final, Protocol

import msgspec

from discovery.base.identifiers import fold
from discovery.model.agent import AgentProxy, AgentService
from discovery.model.definitions import CheckSpec
from discovery.model.mesh.service_kinds import CONNECT_PROXY, GATEWAYS
from discovery.model.records import HealthCheck, NodeService, Proxy

FILE: Final = "file"
REMOTE: Final = "remote"
LOCAL: Final = "local"
"""Values for the source of a definition: a configuration file (`FILE`), the API (`REMOTE`), or the agent itself (`LOCAL`)."""
ZERO_DURATION: Final = "0s"
"""Text that Consul shows for a standalone check's missing interval or timeout.

For a check that is part of a service definition, Consul shows an empty string instead.
"""


class Runner(Protocol):
    """Background work that updates the status of a check."""

    def start(self) -> None: ...
    def stop(self) -> None: ...


class ServiceEntry(msgspec.Struct, frozen=True):
    """Service of this agent.

    `token` authorizes the sync with the catalog. `sidecar` is true if the service was created from another service's
    `sidecar_service`.
    """

    service: NodeService
    token: str
    source: str
    sidecar: bool = False
    unmerged: ServiceEntry | None = None
    """Original registration, if central configuration or an override is merged into `service`."""

    @property
    def as_registered(self) -> ServiceEntry:
        return self.unmerged or self


class CheckEntry(msgspec.Struct):
    """Check of this agent. `spec` and `runner` are None for maintenance modes.

    `critical_since` is a value of `running_time.now`, or None if the status is not critical.
    """

    check: HealthCheck
    spec: CheckSpec | None
    token: str
    source: str
    runner: Runner | None = None
    critical_since: float | None = None
    has_result: bool = False
    """Whether the check has produced a result.

    Until then, its status comes from its definition, from disk, or from a replaced check.
    """
    is_result_restored: bool = False
    """Whether the first status came from the data directory."""


class Change(msgspec.Struct, frozen=True):
    """Change of the local state. `check_id` is set if only the result of that check has changed."""

    check_id: str = ""
    output_only: bool = False


def is_of_other_service(entry: CheckEntry, service_id: str) -> bool:
    """Return whether the check `entry` belongs to a service other than `service_id`.

    Return False if `entry` is a check of the node, or if `service_id` is empty.
    """
    return bool(service_id) and fold(entry.check.service_id) not in ("", fold(service_id))


def is_proxy(service: NodeService) -> bool:
    return service.kind == CONNECT_PROXY or service.kind in GATEWAYS


def service_to_api(service: NodeService, datacenter: str) -> AgentService:
    """Return `service` in the form of the agent API, without content hash."""
    return AgentService(
        kind=service.kind,
        id=service.id,
        service=service.service,
        tags=service.tags,
        meta=service.meta or {},
        port=service.port,
        address=service.address,
        tagged_addresses=service.tagged_addresses,
        weights=service.weights or AgentService().weights,
        enable_tag_override=service.enable_tag_override,
        proxy=_proxy_to_api(service.proxy) if is_proxy(service) else None,
        connect=service.connect if service.connect.native else None,
        ports=service.ports,
        socket_path=service.socket_path,
        locality=service.locality,
        ai=service.ai,
        datacenter=datacenter,
    )


def _proxy_to_api(proxy: Proxy) -> AgentProxy:
    upstreams = [msgspec.structs.replace(upstream, config=upstream.config or None) for upstream in proxy.upstreams or ()]
    return msgspec.convert(msgspec.structs.replace(proxy, upstreams=upstreams or None), AgentProxy, from_attributes=True)
