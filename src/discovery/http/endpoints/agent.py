"""`/v1/agent/`: the agent that processes the request, its services and its checks."""

import asyncio
import logging
import os
import platform
import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from discovery import __version__
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound, RequestFailed
from discovery.http.lookups import services_in_filter
from discovery.http.openapi.operation import documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.request.json_body import PROXY_RULES, Decoder, FieldRules
from discovery.http.request.long_reports import MAX_REPORT_BYTES
from discovery.http.request.query_string import blocking_options, parse_wait
from discovery.http.response.reply import Reply, header, to_json
from discovery.http.routes import ANY_NAME, Route, without_namespaces
from discovery.model.agent import AgentService, CheckRun, MemberInfo, parse_drain_seconds, unknown_id_error
from discovery.model.authors import WITHOUT_TOKEN
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.overrides import ServiceOverride
from discovery.model.read_purposes import COUNTING_HEADER
from discovery.model.records import CRITICAL, NODE_MAINTENANCE, PASSING, WARNING, Coordinate, HealthCheck, Record
from discovery.syntax.field_names import always
from discovery.syntax.filters.evaluation import compile_filter
from discovery.syntax.go_text import parse_bool
from discovery.tasks import ThreadPool, load_module, runtime
from discovery.tasks.filtering import load_parser
from discovery.telemetry import parse_level
from discovery.telemetry.prometheus import PROMETHEUS_MODULE

from .access import (
    AGENT_READ,
    AGENT_WRITE,
    NODE_WRITE,
    OPERATOR_READ,
    OPERATOR_WRITE,
    READ_SERVICE,
    WRITE_SERVICE,
    create_check_test,
    create_permit,
    filtered_header,
    handler_decides,
    on_check_id,
    on_removed_check,
    on_removed_service,
    on_service_and_sidecars,
    readable,
    readable_checks,
    refuse_removal,
)

if TYPE_CHECKING:
    from aiohttp.web import StreamResponse
_ROOT_DISK_THREAD: Final = ThreadPool("root-disk", 1)
_ROOT_DISK_SECONDS: Final = 5.0


_service_body: Final = Decoder(
    ServiceSpec,
    {
        ServiceSpec: FieldRules(snake_case=("enable_tag_override", "tagged_addresses", "socket_path", "panic_threshold")),
        CheckSpec: FieldRules(snake_case=CheckSpec.__struct_fields__, hidden=("id",)),
        **PROXY_RULES,
    },
)
_check_body: Final = Decoder(CheckSpec, {CheckSpec: FieldRules(snake_case=CheckSpec.__struct_fields__, hidden=("check_id",))})
_override_body: Final = Decoder(ServiceOverride)

_ALL_SEGMENTS: Final = "_all"
_STATUSES: Final = (PASSING, WARNING, CRITICAL)
_PROMETHEUS_TYPE: Final = b"Content-Type: text/plain; version=0.0.4; charset=utf-8\r\n"


class CheckUpdate(Record, frozen=True, kw_only=True):
    """Body of `agent/check/update`."""

    status: str = always(str)
    output: str = always(str)


_update_body: Final = Decoder(CheckUpdate)


class AgentSelf(msgspec.Struct, frozen=True, kw_only=True):
    """Reply of `agent/self`, with the fields in Consul's order."""

    config: dict[str, object] = msgspec.field(name="Config")
    debug_config: dict[str, object] = msgspec.field(name="DebugConfig")
    coord: Coordinate | None = msgspec.field(name="Coord")
    member: MemberInfo = msgspec.field(name="Member")
    stats: dict[str, dict[str, str]] = msgspec.field(name="Stats")
    meta: dict[str, str] = msgspec.field(name="Meta")
    xds: dict[str, object] = msgspec.field(name="xDS")


# --- Agent ---------------------------------------------------------------------------------------------------------


@documented("Returns the agent's configuration and status.", params=("pretty",), reply=AgentSelf)
async def read_self(context: RequestContext) -> Reply:
    agent = context.api.agent
    debug_config = dict(agent.debug_config())
    ports = {"Plaintext": debug_config.get("GRPCPort", -1), "TLS": debug_config.get("GRPCTLSPort", -1)}
    reply = AgentSelf(
        config=dict(agent.self_config()),
        debug_config=debug_config,
        coord=agent.coordinate() if context.api.options.coordinates else None,
        member=agent.local_member(),
        stats={name: dict(section) for name, section in agent.stats().items()},
        meta=dict(agent.node_meta()),
        xds={
            "SupportedProxies": {"envoy": ["1.40.2"]},
            "Port": ports["TLS"] if ports["TLS"] > 0 else ports["Plaintext"],
            "Ports": ports,
        },
    )
    return context.json_reply(reply)


@documented("Returns the agent's version.", params=("pretty",), reply=dict[str, str])
async def read_version(context: RequestContext) -> Reply:
    return context.json_reply({"SHA": "", "BuildDate": "", "HumanVersion": __version__, "FIPS": ""})


@documented("Returns information about the agent's host.", params=("pretty",), reply=dict[str, Any])
async def read_host(context: RequestContext) -> Reply:
    """Return the information about the host that Python's standard library provides. Consul returns more."""
    return context.json_reply(
        {
            "Memory": _read_memory_usage(),
            "CPU": [{"cpu": number} for number in range(os.cpu_count() or 0)],
            "Host": {
                "hostname": platform.node(),
                "os": platform.system().lower(),
                "platformVersion": platform.release(),
                "kernelArch": platform.machine(),
            },
            "Disk": await _read_disk_usage(),
            "CollectionTime": runtime.time_ns(),
            "Errors": None,
        }
    )


def _read_memory_usage() -> dict[str, int]:
    page_size = os.sysconf("SC_PAGE_SIZE")
    total = page_size * os.sysconf("SC_PHYS_PAGES")
    free = page_size * os.sysconf("SC_AVPHYS_PAGES")
    return {"total": total, "available": free, "free": free, "used": total - free}


async def _read_disk_usage() -> dict[str, object]:
    try:
        usage = await asyncio.wait_for(_ROOT_DISK_THREAD.run(os.statvfs, "/"), _ROOT_DISK_SECONDS)
    except TimeoutError:
        raise RequestFailed(f"the root file system did not respond within {_ROOT_DISK_SECONDS:g} s; check its disk") from None
    total = usage.f_blocks * usage.f_frsize
    free = usage.f_bavail * usage.f_frsize
    return {"path": "/", "total": total, "free": free, "used": total - free}


@documented("Returns the agent's metrics.", params=("pretty", "format"), reply=dict[str, Any])
async def read_metrics(context: RequestContext) -> Reply:
    accept = context.request.headers.get("Accept", "")
    accepts_prometheus = "version=0.0.4" in accept or "application/openmetrics-text" in accept
    metrics = context.api.metrics
    sees_service = await _create_read_test(context, SERVICE)
    if context.params.get("format") != "prometheus" and not accepts_prometheus:
        return context.json_reply(metrics.as_json(sees_service))
    if not context.api.options.prometheus:
        reason = "Prometheus is not enabled since its retention time is not positive"
        # Consul's status, with a comment that Prometheus ignores.
        advice = (
            b'# These metrics are disabled. Set telemetry { prometheus_retention_time = "60s" } on this agent, and restart it.\n'
        )
        return Reply(200, advice, _PROMETHEUS_TYPE, header("X-Consul-Reason", reason))
    await load_module(PROMETHEUS_MODULE)
    sees_node = await _create_read_test(context, NODE)
    health = await metrics.encode_service_health(lambda node, service: sees_service(service) and sees_node(node))
    end = context.request.certificate_end
    caller = await metrics.encode_caller_certificate((ssl.cert_time_to_seconds(end) - runtime.time()) / 86400) if end else b""
    return Reply(200, metrics.as_prometheus(sees_service) + health + caller, _PROMETHEUS_TYPE)


async def _create_read_test(context: RequestContext, resource: str) -> Callable[[str], bool]:
    """Return a function that takes the name of a node or service (see `resource`), and tells whether the token may read it."""
    if not context.api.identities.enabled:
        return lambda _name: True
    authorizer = (await context.identify()).authorizer
    return lambda name: authorizer.allows(resource, Access.READ, name)


@documented("Streams the agent's metrics as one JSON object every ten seconds.", reply="application/json")
async def stream_metrics(context: RequestContext) -> StreamResponse:
    """Send the metrics of each completed interval, until the client disconnects or its token loses the permission."""
    response = await context.start_stream("application/json", {})
    while True:
        await context.api.metrics.wait_for_window()
        if context.api.identities.enabled:
            await AGENT_READ(context)
        sees_service = await _create_read_test(context, SERVICE)
        await response.write(to_json(context.api.metrics.as_json(sees_service)) + b"\n")


@documented("Streams the agent's logs.", params=("loglevel", "logjson"), reply="text/plain")
async def stream_logs(context: RequestContext) -> StreamResponse:
    """Send new log lines until the client disconnects, or its token loses the permission."""
    level = context.params.get("loglevel") or "info"
    try:
        name = logging.getLevelName(parse_level(level))
    except ValueError:
        raise InvalidRequest(f"Unknown log level: {level}") from None
    response = await context.start_stream("", {})
    async for line in context.api.agent.stream_logs(name, as_json="logjson" in context.params):
        if context.api.identities.enabled:
            await AGENT_READ(context)
        await response.write(line.rstrip("\n").encode("utf-8", "replace") + b"\n")
    return response


def _selects_wan(context: RequestContext) -> bool:
    """Return whether `?wan` has a value. As in Consul, only `force-leave` accepts the flag without one."""
    if "wan" in context.params and not context.params.get("wan"):
        context.warn(["The flag ?wan is off without a value. To enable it, send ?wan=true."])
    return bool(context.params.get("wan"))


@documented("Lists gossip pool members.", params=("pretty", "wan", "segment", "filter"), reply=list[MemberInfo] | None)
async def list_members(context: RequestContext) -> Reply:
    segment = context.params.get("segment")
    wan = _selects_wan(context)
    if segment not in ("", _ALL_SEGMENTS):
        if wan:
            raise InvalidRequest("Cannot provide a segment with wan=true")
        raise InvalidRequest("Network segments are not supported in this version of Consul")
    present = context.api.agent.members(wan=wan)
    if present is None:
        return context.json_reply(None)
    # Names in the WAN pool end with the datacenter.
    members = await readable(context, NODE, present, lambda member: member.name.rpartition(".")[0] if wan else member.name)
    matching = await _apply_filter_parameter(context, MemberInfo, {member.name: member for member in members})
    return context.json_reply(list(matching.values()), headers=filtered_header(context, present, members))


@documented("Joins another agent's gossip pool.", subpath="{address}", params=("wan",))
async def join(context: RequestContext) -> Reply:
    await context.api.agent.join(context.subpath, wan=_selects_wan(context))
    return DONE


@documented("Gracefully leaves the cluster and shuts down the agent.")
async def leave(context: RequestContext) -> Reply:
    await context.api.agent.leave()
    return DONE


@documented("Forces a failed member into the `left` state.", subpath="{node}", params=("prune", "wan"))
async def force_leave(context: RequestContext) -> Reply:
    await context.api.agent.force_leave(
        context.subpath, prune="prune" in context.params, wan="wan" in context.params, token=context.token
    )
    return DONE


@documented("Reloads the agent's configuration.")
async def reload(context: RequestContext) -> Reply:
    if keys := await context.api.agent.reload():
        context.warn([f"Restart the agent to apply these changed options: {', '.join(keys)}"])
    return DONE


@documented("Enables or disables maintenance mode for the agent's node.", params=("enable", "reason"))
async def set_node_maintenance(context: RequestContext) -> Reply:
    context.api.services.set_node_maintenance(_parse_enable(context), context.params.get("reason"), _name_token(context))
    await _reply_when_stored(context, check_id=NODE_MAINTENANCE)
    return Reply(headers=counting_header(context))


def counting_header(context: RequestContext) -> bytes:
    """Return the header line that tells a command to warn of the callers of a service, or nothing while that feature is off."""
    return header(COUNTING_HEADER, "true") if "callers" in context.api.options.enabled_features else b""


async def _reply_when_stored(context: RequestContext, *, service_id: str = "", check_id: str = "") -> Reply:
    """Reply as `_reply_when_synced` does, but not before the changed registration is on the disk."""
    # The disk works meanwhile. In the other order, a sync that had begun but not ended would not be awaited.
    reply = await _reply_when_synced(context)
    await context.api.services.wait_until_stored(service_id=service_id, check_id=check_id)
    return reply


async def _reply_when_synced(context: RequestContext) -> Reply:
    """Wait briefly until a local change is in the catalog, and then reply.

    Clients of Consul query the catalog right afterwards.
    """
    await context.wait_for_servers(context.api.agent.wait_for_sync())
    return DONE


def _name_token(context: RequestContext) -> str:
    """Return who to record (in `switched_by`) as having turned maintenance mode on or off: the token, or else `WITHOUT_TOKEN`."""
    return context.token or WITHOUT_TOKEN


def _parse_enable(context: RequestContext) -> bool:
    if "enable" not in context.params:
        raise InvalidRequest("Missing value for enable")
    text = context.params.get("enable")
    try:
        return parse_bool(text)
    except ValueError:
        raise InvalidRequest(f'Invalid value for enable: "{text}"') from None


# --- Services ------------------------------------------------------------------------------------------------------


@documented("Lists the services registered with the agent.", params=("pretty", "filter"), reply=dict[str, AgentService])
async def list_services(context: RequestContext) -> Reply:
    present = context.api.services.services()
    services = dict(await readable(context, SERVICE, present.items(), lambda item: item[1].service))
    headers = filtered_header(context, present, services)
    return context.json_reply(await _apply_filter_parameter(context, AgentService, services), headers=headers)


async def _apply_filter_parameter(context: RequestContext, record_type: type, items: dict[str, Any]) -> dict[str, Any]:
    expression = context.params.get("filter")
    if not expression:
        return items
    await load_parser()
    matches = compile_filter(expression, record_type)
    return {key: item for key, item in items.items() if matches(item)}


@documented(
    "Reads a local service's definition. Supports hash-based blocking queries.",
    subpath="{service}",
    params=("pretty", "hash", "wait"),
    reply=AgentService,
)
async def read_service(context: RequestContext) -> Reply:
    blocking_options(context.params)
    service = _find_service(context)
    known_hash = context.params.get("hash")
    if known_hash and service.content_hash == known_hash:
        service = await _wait_for_other_hash(context, known_hash)
        await READ_SERVICE(context)
    return context.json_reply(service, headers=header("X-Consul-Contenthash", service.content_hash))


def _find_service(context: RequestContext) -> AgentService:
    service = context.api.services.service(context.subpath)
    if service is None:
        raise NotFound(f"unknown service ID: {context.subpath}")
    return service


async def _wait_for_other_hash(context: RequestContext, known_hash: str) -> AgentService:
    """Return the service when its hash differs from `known_hash`, or unchanged after the wait time."""
    try:
        async with asyncio.timeout(wait_seconds(context)):
            while (service := _find_service(context)).content_hash == known_hash:
                await context.api.services.wait_for_service_change(context.subpath)
    except TimeoutError:
        pass
    return _find_service(context) if service.content_hash == known_hash else service


def wait_seconds(context: RequestContext) -> float:
    """Return the wait time of a blocking query that the agent itself processes."""
    text = context.params.get("wait")
    return context.api.options.wait_seconds(parse_wait(text) if text else 0)


@documented("Registers a service with the agent.", params=("token", "replace-existing-checks"), body=ServiceSpec)
async def register_service(context: RequestContext) -> Reply:
    spec = await context.decode_body(_service_body)
    if not spec.name:
        raise InvalidRequest("Missing service name")
    context.require_addressable(spec.id, spec.name, *(check.check_id for check in (spec.check, *(spec.checks or ())) if check))
    replace = "replace-existing-checks" in context.params
    if context.own_token and not spec.token:
        spec = msgspec.structs.replace(spec, token=context.own_token)
    context.warn(context.api.services.add_service(spec, replace_existing_checks=replace, permit=await create_permit(context)))
    return await _reply_when_stored(context, service_id=spec.id or spec.name)


@documented("Deregisters a service from the agent.", subpath="{service}")
async def deregister_service(context: RequestContext) -> Reply:
    if context.subpath not in context.api.services.services():
        await refuse_removal(context, unknown_id_error("service", context.subpath), service_id=context.subpath)
    context.api.services.remove_service(context.subpath)
    return await _reply_when_stored(context, service_id=context.subpath)


@documented("Enables or disables maintenance mode for a service.", subpath="{service}", params=("enable", "reason"))
async def set_service_maintenance(context: RequestContext) -> Reply:
    service_id = context.require_subpath("Missing service ID")
    enable = _parse_enable(context)
    context.api.services.set_service_maintenance(service_id, enable, context.params.get("reason"), _name_token(context))
    await _reply_when_stored(context, service_id=service_id)
    return Reply(headers=counting_header(context))


# --- Checks --------------------------------------------------------------------------------------------------------


@documented("Lists the checks registered with the agent.", params=("pretty", "filter"), reply=dict[str, HealthCheck])
async def list_checks(context: RequestContext) -> Reply:
    present = context.api.services.checks()
    checks = dict(await readable_checks(context, present))
    matching = await _apply_filter_parameter(context, HealthCheck, checks)
    return context.json_reply(matching, headers=filtered_header(context, present, checks))


@documented("Registers a check with the agent.", params=("token",), body=CheckSpec)
async def register_check(context: RequestContext) -> Reply:
    spec = await context.decode_body(_check_body)
    if not spec.name:
        raise InvalidRequest("Missing check name")
    context.require_addressable(spec.id or spec.check_id or spec.name)
    if spec.status and spec.status not in _STATUSES:
        raise InvalidRequest("Bad check status")
    if context.own_token and not spec.token:
        spec = msgspec.structs.replace(spec, token=context.own_token)
    context.warn(context.api.services.add_check(spec, permit=await create_permit(context)))
    return await _reply_when_stored(context, check_id=spec.id or spec.check_id or spec.name)


@documented("Deregisters a check from the agent.", subpath="{check}")
async def deregister_check(context: RequestContext) -> Reply:
    if context.subpath not in context.api.services.checks():
        await refuse_removal(context, unknown_id_error("check", context.subpath), check_id=context.subpath)
    context.api.services.remove_check(context.subpath)
    return await _reply_when_stored(context, check_id=context.subpath)


@documented("Sets a TTL check to passing.", subpath="{check}", params=("note",))
async def set_check_passing(context: RequestContext) -> Reply:
    return await _update_ttl_check(context, PASSING, context.params.get("note"))


@documented("Sets a TTL check to warning.", subpath="{check}", params=("note",))
async def set_check_warning(context: RequestContext) -> Reply:
    return await _update_ttl_check(context, WARNING, context.params.get("note"))


@documented("Sets a TTL check to critical.", subpath="{check}", params=("note",))
async def set_check_critical(context: RequestContext) -> Reply:
    return await _update_ttl_check(context, CRITICAL, context.params.get("note"))


@documented("Sets the status and output of a TTL check.", subpath="{check}", body=CheckUpdate)
async def update_check(context: RequestContext) -> Reply:
    update = await context.decode_body(_update_body, min_limit=MAX_REPORT_BYTES)
    if update.status not in _STATUSES:
        raise InvalidRequest(f"Invalid check status: '{update.status}'")
    return await _update_ttl_check(context, update.status, update.output)


async def _update_ttl_check(context: RequestContext, status: str, output: str) -> Reply:
    services = context.api.services
    may_write = await create_check_test(context, Access.WRITE)
    is_new = services.update_ttl(context.subpath, status, output, may_write=may_write, token=context.token)
    reply = await _reply_when_synced(context)
    if is_new:
        await services.wait_for_results()
    return reply


class AgentToken(Record, frozen=True, kw_only=True):
    """Secret of a token for the agent to use. An empty secret removes the agent's token of that kind."""

    token: str = always(str)


_token_body: Final = Decoder(AgentToken)


@documented("Updates one of the agent's ACL tokens.", subpath="{slot}", params=("token",), body=AgentToken)
async def set_token(context: RequestContext) -> Reply:
    if not context.api.identities.enabled:
        raise DiscoveryError("ACL support disabled", status=401)
    body = await context.decode_body(_token_body)
    await context.api.agent.set_token(context.subpath, body.token)
    return DONE


@documented("Runs a check immediately and returns its result.", subpath="{check}", reply=CheckRun)
async def run_check(context: RequestContext) -> Reply:
    return context.json_reply(await context.api.services.run_check(context.require_subpath("Missing check ID")))


@documented(
    "Drains a service by removing it from health results and DNS, then deregistering it after a delay.",
    subpath="{service}",
    params=("wait", "reason"),
)
async def drain_service(context: RequestContext) -> Reply:
    service_id = context.require_subpath("Missing service ID")
    wait = parse_drain_seconds(context.params.get("wait"))
    context.api.services.drain_service(service_id, wait, context.params.get("reason"), _name_token(context))
    await context.api.services.wait_until_stored(service_id=service_id)
    return Reply(headers=counting_header(context))


@documented(
    "Overrides the weight and tags of a service until the override is reset or the service is deregistered.",
    subpath="{service}",
    body=ServiceOverride,
    reply=AgentService,
)
async def override_service(context: RequestContext) -> Reply:
    service_id = context.require_subpath("Missing service ID")
    change = await context.decode_body(_override_body)
    # The ID may have passed to a different service while the body arrived.
    await WRITE_SERVICE(context)
    service = context.api.services.override_service(service_id, change, _name_token(context))
    await _reply_when_stored(context, service_id=service_id)
    return context.json_reply(service)


OVERRIDE_ORIGINALS: Final = ("/v1/agent/service/register",)
CHECK_RUN_ORIGINALS: Final = ("/v1/agent/checks", "/v1/agent/check/register", "/v1/agent/check/update/")
DRAIN_ORIGINALS: Final = ("/v1/agent/service/maintenance/", "/v1/agent/service/deregister/")
ROUTES: Final = (
    Route("/v1/agent/self", {"GET": read_self}, AGENT_READ),
    Route("/v1/agent/host", {"GET": read_host}, OPERATOR_READ),
    Route("/v1/agent/version", {"GET": read_version}, AGENT_READ, originals=("/v1/agent/self",)),
    Route("/v1/agent/metrics", {"GET": read_metrics}, AGENT_READ),
    Route("/v1/agent/metrics/stream", {"GET": stream_metrics}, AGENT_READ, streams=True, originals=("/v1/agent/metrics",)),
    Route("/v1/agent/monitor", {"GET": stream_logs}, AGENT_READ, streams=True),
    Route("/v1/agent/members", {"GET": list_members}, handler_decides),
    Route("/v1/agent/join/", {"PUT": join}, AGENT_WRITE),
    Route("/v1/agent/leave", {"PUT": leave}, AGENT_WRITE),
    Route("/v1/agent/force-leave/", {"PUT": force_leave}, OPERATOR_WRITE),
    Route("/v1/agent/reload", {"PUT": reload}, AGENT_WRITE),
    Route("/v1/agent/maintenance", {"PUT": set_node_maintenance}, NODE_WRITE),
    Route("/v1/agent/token/", {"PUT": set_token}, AGENT_WRITE),
    *without_namespaces(
        Route("/v1/agent/services", {"GET": list_services}, handler_decides, uses=services_in_filter),
        Route("/v1/agent/service/", {"GET": read_service}, READ_SERVICE, literal_names=ANY_NAME),
        Route("/v1/agent/service/register", {"PUT": register_service}, handler_decides),
        Route("/v1/agent/service/deregister/", {"PUT": deregister_service}, on_removed_service),
        Route("/v1/agent/service/maintenance/", {"PUT": set_service_maintenance}, WRITE_SERVICE),
        Route("/v1/agent/service/drain/", {"PUT": drain_service}, on_service_and_sidecars, originals=DRAIN_ORIGINALS),
        Route("/v1/agent/service/override/", {"PUT": override_service}, WRITE_SERVICE, originals=OVERRIDE_ORIGINALS),
        Route("/v1/agent/checks", {"GET": list_checks}, handler_decides, uses=services_in_filter),
        Route("/v1/agent/check/register", {"PUT": register_check}, handler_decides),
        Route("/v1/agent/check/deregister/", {"PUT": deregister_check}, on_removed_check),
        Route("/v1/agent/check/pass/", {"PUT": set_check_passing}, on_check_id),
        Route("/v1/agent/check/warn/", {"PUT": set_check_warning}, on_check_id),
        Route("/v1/agent/check/fail/", {"PUT": set_check_critical}, on_check_id),
        Route("/v1/agent/check/update/", {"PUT": update_check}, on_check_id),
        Route("/v1/agent/check/run/", {"PUT": run_check}, on_check_id, originals=CHECK_RUN_ORIGINALS),
    ),
)
