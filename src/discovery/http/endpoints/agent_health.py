"""`/v1/agent/health/service/`: health of this agent's services as an HTTP status, for load balancers."""

from collections.abc import Iterable, Sequence
from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.http.lookups import service_in_path
from discovery.http.openapi.operation import documented
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import JSON, Reply, header, to_json
from discovery.http.routes import ANY_NAME, Route
from discovery.model.agent import AgentService
from discovery.model.records import (
    CRITICAL,
    MAINTENANCE,
    NODE_MAINTENANCE,
    PASSING,
    SERVICE_MAINTENANCE_PREFIX,
    WARNING,
    HealthCheck,
    Record,
)
from discovery.syntax.field_names import always, null
from discovery.tasks import in_batches

from .access import READ_SERVICE, on_service_name

_HTTP_STATUSES: Final = {PASSING: 200, WARNING: 429, CRITICAL: 503, MAINTENANCE: 503}
_SEVERITY: Final = (PASSING, WARNING, CRITICAL, MAINTENANCE)
_TEXT: Final = b"Content-Type: text/plain\r\n"

ChecksByService = dict[str, dict[int, HealthCheck]]
"""Maps a service ID to the service's checks. The inner key is a check's position among all checks of the agent.

The node's own checks are under the empty service ID.
"""


class FullCheckDefinition(Record, frozen=True, kw_only=True):
    """Definition in the form of this endpoint. It is always empty, because checks of agents have none."""

    interval: str = always(lambda: "0s")
    timeout: str = always(lambda: "0s")
    deregister_critical_service_after: str = always(lambda: "0s")
    http: str = always(str)
    header: dict[str, list[str]] | None = always(null)
    method: str = always(str)
    body: str = always(str)
    tls_server_name: str = always(str)
    tls_skip_verify: bool = always(bool)
    tcp: str = always(str)
    tcp_use_tls: bool = always(bool)
    udp: str = always(str)
    grpc: str = always(str)
    os_service: str = always(str)
    grpc_use_tls: bool = always(bool)


class ServiceHealthCheck(Record, frozen=True, kw_only=True):
    """Check that determines the health of a service."""

    node: str
    check_id: str
    name: str
    status: str
    notes: str
    output: str
    service_id: str
    service_name: str
    service_tags: list[str] | None
    type: str
    exposed_port: int
    definition: FullCheckDefinition
    create_index: int
    modify_index: int


class ServiceHealth(Record, frozen=True, kw_only=True):
    """Service with its checks and the worst of their statuses."""

    aggregated_status: str
    service: AgentService | None
    checks: list[ServiceHealthCheck] | None


@documented(
    "Returns a local service's health. The HTTP status code reflects the result.",
    subpath="{service}",
    params=("pretty", "format"),
    reply=ServiceHealth,
)
async def read_by_id(context: RequestContext) -> Reply:
    if not context.subpath:
        raise InvalidRequest("Missing serviceID")
    service = context.api.services.services().get(context.subpath)
    if service is None:
        reason = f"ServiceId {context.subpath} not found"
        if _accepts_text(context):
            return Reply(404, to_json(reason, pretty=context.pretty), JSON, _reason_header(reason))
        health = ServiceHealth(aggregated_status=CRITICAL, service=None, checks=None)
        return context.json_reply(health, status=404, headers=_reason_header(reason))
    (health,) = await _compute_healths(context, [service])
    return await _health_reply(context, health.aggregated_status, health)


@documented(
    "Returns the health of all local services with the given name. The HTTP status code reflects the result.",
    subpath="{name}",
    params=("pretty", "format"),
    reply=list[ServiceHealth],
)
async def read_by_name(context: RequestContext) -> Reply:
    if not context.subpath:
        raise InvalidRequest("Missing service Name")
    services = [service for service in context.api.services.services().values() if fold(service.service) == fold(context.subpath)]
    if not services:
        reason = f"ServiceName {context.subpath} Not Found"
        if _accepts_text(context):
            return Reply(404, reason.encode(), _TEXT, _reason_header(reason))
        return context.json_reply([], status=404, headers=_reason_header(reason))
    context.found = (context.subpath,)
    healths = await _compute_healths(context, services)
    return await _health_reply(context, find_worst_status(health.aggregated_status for health in healths), healths)


async def _health_reply(context: RequestContext, status: str, body: object) -> Reply:
    if _accepts_text(context):
        return Reply(_HTTP_STATUSES[status], status.encode(), _TEXT, _reason_header(status))
    return await context.long_json_reply(body, status=_HTTP_STATUSES[status], headers=_reason_header(status))


def _reason_header(reason: str) -> bytes:
    return header("X-Consul-Reason", reason)


def _accepts_text(context: RequestContext) -> bool:
    return context.params.get("format") == "text" or context.request.headers.get("Accept", "").startswith("text/plain")


async def _compute_healths(context: RequestContext, services: Sequence[AgentService]) -> list[ServiceHealth]:
    checks: ChecksByService = {}
    for position, check in enumerate(context.api.services.checks().values()):
        checks.setdefault(check.service_id, {})[position] = check
    return [_compute_health(service, checks) async for batch in in_batches(services) for service in batch]


def _compute_health(service: AgentService, checks_by_service: ChecksByService) -> ServiceHealth:
    by_position = checks_by_service.get("", {}) | checks_by_service.get(service.id, {})
    checks = [by_position[position] for position in sorted(by_position)]
    return ServiceHealth(
        aggregated_status=find_worst_status(find_status(check) for check in checks),
        service=service,
        checks=[_to_service_health_check(check) for check in checks],
    )


def find_status(check: HealthCheck) -> str:
    """Return the status of the check, or `maintenance` if it represents the maintenance mode."""
    if check.check_id == NODE_MAINTENANCE or check.check_id.startswith(SERVICE_MAINTENANCE_PREFIX):
        return MAINTENANCE
    return check.status if check.status in _HTTP_STATUSES else CRITICAL


def find_worst_status(statuses: Iterable[str]) -> str:
    """Return the most severe status, or passing if there is none."""
    return max(statuses, key=_SEVERITY.index, default=PASSING)


def _to_service_health_check(check: HealthCheck) -> ServiceHealthCheck:
    fields = {name: getattr(check, name) for name in ServiceHealthCheck.__struct_fields__}
    fields |= {"service_tags": check.service_tags or None, "type": "", "definition": FullCheckDefinition()}
    return ServiceHealthCheck(**fields)


ROUTES: Final = (
    Route("/v1/agent/health/service/id/", {"GET": read_by_id}, READ_SERVICE, literal_names=ANY_NAME, refuses_namespace=True),
    Route("/v1/agent/health/service/name/", {"GET": read_by_name}, on_service_name, refuses_namespace=True, uses=service_in_path),
)
