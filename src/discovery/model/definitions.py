"""Service and check definitions, from configuration files and from the bodies of agent endpoints.

Field names are Consul's. A field that is not given has its zero value. The package `local` applies the defaults.
"""

from typing import ClassVar, Final

from discovery.syntax.duration import Duration
from discovery.syntax.field_names import always, new_list, null

from .records import AiRole, Connect, Locality, Proxy, Record, ServiceAddress, ServicePort, Weights

MIN_INTERVAL_SECONDS: Final = 1.0
MIN_DEREGISTER_SECONDS: Final = 60.0
"""Smallest effective value of `deregister_critical_service_after` in a check of an agent."""


class CheckSpec(Record, frozen=True, kw_only=True):
    """Definition of a check. `check/register` sets `id`. A check inside a service definition sets `check_id`."""

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition")

    id: str = always(str)
    check_id: str = always(str)
    name: str = always(str)
    notes: str = always(str)
    service_id: str = always(str)
    token: str = always(str)
    status: str = always(str)
    script_args: list[str] | None = always(null)
    args: list[str] | None = always(null)
    http: str = always(str)
    header: dict[str, list[str]] | None = always(null)
    method: str = always(str)
    body: str = always(str)
    disable_redirects: bool = always(bool)
    tcp: str = always(str)
    tcp_use_tls: bool = always(bool)
    udp: str = always(str)
    interval: Duration = always(Duration)
    timeout: Duration = always(Duration)
    ttl: Duration = always(Duration)
    docker_container_id: str = always(str)
    shell: str = always(str)
    grpc: str = always(str)
    grpc_use_tls: bool = always(bool)
    h2ping: str = always(str)
    h2ping_use_tls: bool = True
    os_service: str = always(str)
    tls_skip_verify: bool = always(bool)
    tls_server_name: str = always(str)
    alias_node: str = always(str)
    alias_service: str = always(str)
    success_before_passing: int = always(int)
    failures_before_warning: int = always(int)
    failures_before_critical: int = always(int)
    deregister_critical_service_after: Duration = always(Duration)
    output_max_size: int = always(int)
    initial_delay: Duration = always(Duration)
    """Minimum time between the registration, or the start of the agent, and the first run. Not an option of Consul."""
    startup_grace: Duration = always(Duration)
    """Time after the registration, or the start of the agent, in which failures before the first success are ignored.

    Not an option of Consul.
    """
    hold_down: Duration = always(Duration)
    """Time without failures that a failed check needs before it is passing again. Not an option of Consul."""


class ServiceSpec(Record, frozen=True, kw_only=True):
    """Definition of a service with its checks."""

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition")

    kind: str = always(str)
    id: str = always(str)
    name: str = always(str)
    tags: list[str] = always(new_list)
    address: str = always(str)
    tagged_addresses: dict[str, ServiceAddress] | None = always(null)
    meta: dict[str, str] | None = always(null)
    port: int = always(int)
    check: CheckSpec | None = always(null)
    checks: list[CheckSpec] | None = always(null)
    weights: Weights | None = always(null)
    token: str = always(str)
    enable_tag_override: bool = always(bool)
    proxy: Proxy | None = always(null)
    connect: Connect | None = always(null)
    ports: list[ServicePort] | None = None
    socket_path: str = ""
    locality: Locality | None = None
    ai: AiRole | None = None
    panic_threshold: float = 0.0
    """Minimum fraction of healthy instances, from 0 to 1. If fewer are healthy, lookups return unhealthy instances too.

    Consul does not have this option.
    """


def get_check_type(spec: CheckSpec) -> str:
    """Return the `Type` of a check. If a definition has the fields of several types, only the returned type runs."""
    types = {
        "ttl": spec.ttl > 0,
        "http": spec.http,
        "tcp": spec.tcp,
        "udp": spec.udp,
        "grpc": spec.grpc,
        "docker": spec.docker_container_id,
        "script": spec.args or spec.script_args,
        "h2ping": spec.h2ping,
        "os_service": spec.os_service,
        "alias": spec.alias_service or spec.alias_node,
    }
    return next((name for name, given in types.items() if given), "")
