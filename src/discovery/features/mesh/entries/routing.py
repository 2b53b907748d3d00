"""The kinds `service-router`, `service-splitter` and `service-resolver`."""

from typing import Final

from discovery.features.mesh.chains.records import HeaderModifiers, ResolverSubset, ServiceRoute
from discovery.model.records import Record
from discovery.syntax.duration import Duration, Nanoseconds
from discovery.syntax.field_names import always, null

from .base import ConfigEntry, Part, Scoped, require, require_at_most_one, require_choice

RETRY_CONDITIONS: Final = (
    "5xx", "gateway-error", "reset", "connect-failure", "envoy-ratelimited", "retriable-4xx", "refused-stream", "cancelled",
    "deadline-exceeded", "internal", "resource-exhausted", "unavailable",
)  # fmt: skip


class ServiceRouter(ConfigEntry, frozen=True, kw_only=True):
    routes: list[ServiceRoute] | None = always(null)
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0

    def validate(self) -> None:
        for route in self.routes or ():
            if route.destination is not None:
                require_choice(route.destination, "retry_on", *RETRY_CONDITIONS)
                require_choice(route.destination, "partition", "default")
                require((route.destination.idle_timeout or 0) >= 0, "IdleTimeout must not be negative")


class ServiceSplit(Record, frozen=True, kw_only=True):
    weight: int | float = always(int)
    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    partition: str = ""
    request_headers: HeaderModifiers | None = None
    response_headers: HeaderModifiers | None = None


class ServiceSplitter(ConfigEntry, frozen=True, kw_only=True):
    splits: list[ServiceSplit] | None = always(null)
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0

    def validate(self) -> None:
        for split in self.splits or ():
            require_choice(split, "partition", "default")


class ResolverRedirect(Part, frozen=True, kw_only=True):
    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    datacenter: str = ""
    partition: str = ""
    peer: str = ""
    sameness_group: str = ""

    def validate(self) -> None:
        require_choice(self, "partition", "default")
        require_at_most_one(self, "peer", "sameness_group", "datacenter")
        require_at_most_one(self, "peer", "sameness_group", "service_subset")
        require(self.service or not self.peer, "Peer requires Service")


class FailoverTarget(Scoped, frozen=True, kw_only=True):
    service: str = ""
    service_subset: str = ""
    datacenter: str = ""
    peer: str = ""

    def validate(self) -> None:
        require_at_most_one(self, "peer", "datacenter")
        require_at_most_one(self, "peer", "service_subset")


class FailoverPolicy(Part, frozen=True, kw_only=True):
    mode: str = ""
    regions: list[str] | None = None

    def validate(self) -> None:
        require_choice(self, "mode", "sequential", "order-by-locality")


class ResolverFailover(Part, frozen=True, kw_only=True):
    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    datacenters: list[str] | None = None
    targets: list[FailoverTarget] | None = None
    policy: FailoverPolicy | None = None
    sameness_group: str = ""

    def validate(self) -> None:
        require_at_most_one(self, "targets", "sameness_group", "datacenters")
        require_at_most_one(self, "targets", "sameness_group", "service_subset")
        require_at_most_one(self, "targets", "service")


class LocalityPriority(Part, frozen=True, kw_only=True):
    mode: str = ""

    def validate(self) -> None:
        require_choice(self, "mode", "none", "failover")


class RingHashConfig(Part, frozen=True, kw_only=True):
    minimum_ring_size: int = 0
    maximum_ring_size: int = 0


class LeastRequestConfig(Part, frozen=True, kw_only=True):
    choice_count: int = 0


class CookieConfig(Part, frozen=True, kw_only=True):
    session: bool = False
    ttl: Nanoseconds | None = None
    path: str = ""

    def validate(self) -> None:
        require_at_most_one(self, "session", "ttl")


class HashPolicy(Part, frozen=True, kw_only=True):
    field: str = ""
    field_value: str = ""
    cookie_config: CookieConfig | None = None
    source_ip: bool = False
    terminal: bool = False

    def validate(self) -> None:
        require_choice(self, "field", "header", "cookie", "query_parameter")
        require_at_most_one(self, "field", "source_ip")
        require(bool(self.field) == bool(self.field_value), "Field and FieldValue must be set together")
        require(not self.cookie_config or self.field == "cookie", 'CookieConfig requires the Field "cookie"')


class LoadBalancer(Part, frozen=True, kw_only=True):
    policy: str = ""
    ring_hash_config: RingHashConfig | None = None
    least_request_config: LeastRequestConfig | None = None
    hash_policies: list[HashPolicy] | None = None

    def validate(self) -> None:
        policy = self.policy
        require_choice(self, "policy", "random", "round_robin", "least_request", "ring_hash", "maglev")
        require(not self.ring_hash_config or policy == "ring_hash", "RingHashConfig requires the Policy ring_hash")
        require(
            not self.least_request_config or policy == "least_request", "LeastRequestConfig requires the Policy least_request"
        )
        require(
            not self.hash_policies or policy in ("ring_hash", "maglev"), "HashPolicies require the Policy ring_hash or maglev"
        )


class ServiceResolver(ConfigEntry, frozen=True, kw_only=True):
    connect_timeout: Duration | None = None
    default_subset: str = ""
    subsets: dict[str, ResolverSubset] | None = None
    redirect: ResolverRedirect | None = None
    failover: dict[str, ResolverFailover] | None = None
    request_timeout: Duration | None = None
    prioritize_by_locality: LocalityPriority | None = None
    load_balancer: LoadBalancer | None = None
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0
