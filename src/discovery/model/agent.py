"""Interfaces between the agent's HTTP API and the agent itself: local services, members, control."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Final, Protocol

import msgspec

from discovery.base.errors import InvalidRequest, NotFound
from discovery.syntax.duration import Duration, InvalidDuration
from discovery.syntax.field_names import always, go_name, new_dict, new_list, null
from discovery.syntax.go_text import go_quote

from .definitions import CheckSpec, ServiceSpec
from .overrides import ServiceOverride
from .records import (
    AiRole,
    Connect,
    Coordinate,
    HealthCheck,
    Locality,
    NodeService,
    Proxy,
    Record,
    ServiceAddress,
    ServicePort,
    Upstream,
    Weights,
)

_DEFAULT_DRAIN_SECONDS: Final = 30.0


class AgentUpstream(Upstream, frozen=True):
    """Upstream in the responses of agent endpoints. Unlike the catalog, they omit `Datacenter` and `Config` if unset."""

    datacenter: str = ""
    config: dict[str, Any] | None = None


class AgentProxy(Proxy, frozen=True):
    # The type checker rejects a list of a subtype, because code could append an object of the base type. Here nothing appends.
    # `Sequence` would be accepted, but the HTTP API can only decode lists.
    upstreams: list[AgentUpstream] | None = None  # type: ignore[assignment]


class AgentService(Record, frozen=True, kw_only=True):
    """Service registered with this agent, as returned by `agent/services`."""

    scope_fields: ClassVar[tuple[str, ...]] = ("peername",)

    kind: str = ""
    id: str = always(str)
    service: str = always(str)
    tags: list[str] = always(new_list)
    meta: dict[str, str] = always(new_dict)
    port: int = always(int)
    address: str = always(str)
    tagged_addresses: dict[str, ServiceAddress] | None = None
    weights: Weights = always(Weights)
    enable_tag_override: bool = always(bool)
    content_hash: str = ""
    proxy: AgentProxy | None = None
    connect: Connect | None = None
    ports: list[ServicePort] | None = None
    socket_path: str = ""
    locality: Locality | None = None
    ai: AiRole | None = None
    datacenter: str = ""


class MemberInfo(msgspec.Struct, frozen=True, kw_only=True, rename=go_name):
    """Gossip member. `status` is Serf's number: 0 none, 1 alive, 2 leaving, 3 left, 4 failed."""

    name: str
    addr: str
    port: int
    tags: dict[str, str]
    status: int
    protocol_min: int
    protocol_max: int
    protocol_cur: int
    delegate_min: int
    delegate_max: int
    delegate_cur: int


class UserEvent(Record, frozen=True, kw_only=True):
    """User event, as returned by `event/list`."""

    id: str = always(str)
    name: str = always(str)
    payload: bytes | None = always(null)
    node_filter: str = always(str)
    service_filter: str = always(str)
    tag_filter: str = always(str)
    version: int = always(int)
    l_time: int = msgspec.field(name="LTime", default_factory=int)


class CheckRun(Record, frozen=True, kw_only=True):
    """Result of a check that was run on demand.

    `status` is the result of this run. `published` is the status of the check afterwards, which may not have changed if the check
    has thresholds.
    """

    check_id: str = always(str)
    status: str = always(str)
    output: str = always(str)
    published: str = always(str)


Permit = Callable[[Iterable[NodeService], Iterable[CheckSpec]], None]
"""Function that raises an error unless the client may register the given services and checks.

The IDs of the checks are already filled in when it is called.
"""


def permit_all(_services: Iterable[NodeService], _checks: Iterable[CheckSpec]) -> None:
    """Allow every change."""


class LocalServices(Protocol):
    """Services and checks of this agent. Methods raise `base.errors.DiscoveryError` with Consul's text and status."""

    def services(self) -> Mapping[str, AgentService]: ...
    def service(self, service_id: str) -> AgentService | None:
        """Return the service with its `content_hash`, or None if it does not exist."""

    def checks(self) -> Mapping[str, HealthCheck]: ...
    def add_service(self, spec: ServiceSpec, *, replace_existing_checks: bool = False, permit: Permit) -> list[str]:
        """Register a service, after `permit` has allowed it. Return warnings about fields without effect."""

    def list_sidecars(self, service_id: str) -> list[NodeService]:
        """Return the automatic sidecars that are removed together with a service."""

    def remove_service(self, service_id: str) -> None: ...
    def add_check(self, spec: CheckSpec, *, permit: Permit) -> list[str]:
        """Register a check, after `permit` has allowed it. Return warnings about its definition."""

    def remove_check(self, check_id: str) -> None: ...
    def update_ttl(
        self, check_id: str, status: str, output: str, *, may_write: Callable[[HealthCheck], bool], token: str = ""
    ) -> bool:
        """Report a result for the TTL checks that were registered with this ID, as far as `may_write` allows it.

        Return whether the status is new, in which case the caller should `wait_for_results`.
        """

    async def wait_for_results(self) -> None:
        """Wait briefly until the latest check results would survive a crash of the agent."""

    def set_service_maintenance(self, service_id: str, enable: bool, reason: str, switched_by: str = "") -> None: ...
    def set_node_maintenance(self, enable: bool, reason: str, switched_by: str = "") -> None: ...
    async def run_check(self, check_id: str) -> CheckRun:
        """Run a check immediately and return its result."""

    def drain_service(self, service_id: str, wait: float, reason: str, switched_by: str = "") -> None:
        """Remove the service from health results and DNS now, and deregister it after `wait` seconds."""

    def override_service(self, service_id: str, change: ServiceOverride, switched_by: str = "") -> AgentService:
        """Change the override of the service's weight and tags, and return the service."""

    async def wait_until_stored(self, *, service_id: str = "", check_id: str = "") -> None:
        """Wait until the earlier changes of a service or check, or else all, would survive a power failure."""

    async def wait_for_service_change(self, service_id: str) -> None:
        """Return when the definition of the service changes or is removed."""


class AgentControl(Protocol):
    """Identity, state and control of this agent."""

    node_name: str
    node_id: str
    datacenter: str
    advertise_address: str
    server: bool
    dev: bool

    def self_config(self) -> Mapping[str, object]:
        """Return the `Config` section of `agent/self`."""

    def debug_config(self) -> Mapping[str, Any]:
        """Return the `DebugConfig` section of `agent/self`, with secrets replaced by `hidden`."""

    def node_meta(self) -> Mapping[str, str]: ...
    def coordinate(self) -> Coordinate: ...
    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the sections of `consul info`."""

    def members(self, *, wan: bool) -> Sequence[MemberInfo] | None: ...
    def local_member(self) -> MemberInfo: ...
    def has_living_agent(self, node: str) -> bool:
        """Return whether gossip reports the agent of `node`, in this datacenter, as alive."""

    async def join(self, address: str, *, wan: bool) -> None: ...
    async def leave(self) -> None:
        """Leave the cluster gracefully. The process exits soon after this returns."""

    async def force_leave(self, node: str, *, prune: bool, wan: bool, token: str) -> None: ...
    async def set_token(self, slot: str, secret: str) -> None:
        """Replace one of this agent's own tokens. `slot` says which, such as `default`. Raises `NotFound` for an unknown slot."""

    async def wait_for_sync(self) -> None:
        """Wait briefly until the latest change of a service or check is in the catalog. A timeout is not an error."""

    async def wait_for_first_sync(self) -> None:
        """Wait briefly until this agent, if it has just started, is in the catalog. A timeout is not an error."""

    async def reload(self) -> list[str]:
        """Read the configuration files again and apply them. Return the changed keys that need a restart."""

    async def fire_event(self, event: UserEvent, *, datacenter: str, token: str) -> UserEvent:
        """Send a user event to all agents of `datacenter`, and return it with its ID."""

    def events(self) -> Sequence[UserEvent]:
        """Return the latest 256 events that this agent received and whose filters matched it, oldest first."""

    async def wait_for_event(self) -> None:
        """Return when this agent receives its next event."""

    def stream_logs(self, level: str, *, as_json: bool) -> AsyncIterator[str]:
        """Yield new log lines at `level` (a name from `logging`) or above, until the iterator is closed."""


def unknown_id_error(kind: str, given_id: str) -> NotFound:
    """Return Consul's error for the ID of a `service` or `check` that the agent does not have."""
    return NotFound(f"Unknown {kind} ID {go_quote(given_id)}. Ensure that the {kind} ID is passed, not the {kind} name.")


def parse_drain_seconds(text: str) -> float:
    """Parse the `wait` of a drain: the seconds from hiding a service in health results and DNS until it is deregistered.

    An empty text gives the default. Raises `InvalidRequest`.
    """
    try:
        seconds = Duration.parse(text).seconds if text else _DEFAULT_DRAIN_SECONDS
    except InvalidDuration as error:
        raise InvalidRequest(f"Invalid wait: {error}") from None
    if seconds < 0:
        raise InvalidRequest(f"Invalid wait: {text} is negative")
    return seconds
