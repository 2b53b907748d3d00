"""Creation of the runner for a check definition."""

import asyncio
import contextlib
import random
import ssl
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.identifiers import fold
from discovery.model.definitions import CheckSpec, get_check_type
from discovery.model.records import CRITICAL
from discovery.syntax.duration import Duration
from discovery.tasks import is_loaded, load_module

from ..definitions import is_script
from ..entries import Runner
from ..sidecar import LISTENING_CHECK_NAME
from .alias import Alias, LocalAliases, RemoteAliases
from .damping import Damping
from .periodic import FirstRuns, Periodic, Schedule
from .ports import TcpProbe, UdpProbe
from .result import NotStarted, Probe, Publish, Result, Spawn
from .script import OsServiceProbe, ScriptProbe
from .tls import LoadContext, TlsContexts
from .ttl import TokenAccess, TtlCheck

_SIDECAR_PAUSES: Final = (0.5, 0.5, 1.0, 1.0, 2.0, 2.0)
"""Seconds between the first runs of a sidecar's default check.

The pauses are short because the sidecar gets no connections until this check passes.
"""
_LIBRARY_MODULES: Final = {
    "http": f"{__package__}.http",
    "docker": f"{__package__}.docker",
    "grpc": f"{__package__}.grpc",
    "h2ping": f"{__package__}.http2",
}
"""Modules of the check types that need further libraries. They are imported on first use, so that the agent starts faster."""
_TIMEOUT: Final = Duration.from_seconds(10)
_SCRIPT_TIMEOUT: Final = Duration.from_seconds(30)


class CheckEnvironment(msgspec.Struct):
    """Shared objects and settings of all checks."""

    node_name: str
    output_limit: int
    local_aliases: LocalAliases
    remote_aliases: RemoteAliases
    rng: random.Random
    first_runs: FirstRuns
    tls: Callable[[], TlsContexts]
    """Returns the current TLS contexts, which a reload replaces."""
    spawn: Spawn
    may_read_locally: Callable[[], bool]
    """Returns whether an alias may read its service on this agent. Otherwise it reads the catalog with its own token."""
    reroute: Callable[[CheckSpec], CheckSpec] = lambda spec: spec
    """Returns a check's definition with its current target.

    While a proxy exposes the check, the target is that proxy's listener.
    """
    token_access: TokenAccess | None = None
    default_token: str = ""


class _ReroutedProbe:
    """Probe that looks up its target before each run, because a proxy may start or stop exposing the check (`Expose.Checks`).

    A new target changes neither the check's status nor its schedule.
    """

    def __init__(self, spec: CheckSpec, environment: CheckEnvironment) -> None:
        self._spec = self._routed = spec
        self._environment = environment
        self._probe = create_probe(spec, environment)

    async def run(self) -> Result:
        if (routed := self._environment.reroute(self._spec)) != self._routed:
            self._probe = create_probe(routed, self._environment)
            self._routed = routed
        return await self._probe.run()


class _LateProbe:
    """Probe that is created at its first run, and again when a reload has replaced its TLS context.

    `create` gets the context, and may import `module`. The import does not count towards the timeout of the check.
    """

    def __init__(self, module: str, create: Callable[[ssl.SSLContext | None], Probe], load_context: LoadContext | None) -> None:
        self._module = module
        self._create = create
        self._load_context = load_context
        self._context: ssl.SSLContext | None = None
        self._probe: Probe | None = None

    async def run(self) -> Result:
        try:
            await load_module(self._module)
        except (ImportError, OSError, RuntimeError) as error:
            raise NotStarted(f"cannot load {self._module}: {error}") from None
        context = await self._load_context() if self._load_context else None
        if self._probe is None or context is not self._context:
            self._probe = self._create(context)
            self._context = context
        return await self._probe.run()


async def _load_early(module: str) -> None:
    """Import a probe's module while the check waits for its first run.

    Ignore a failure: the probe repeats the import when it runs, and reports the error then.
    """
    with contextlib.suppress(ImportError, OSError, RuntimeError):
        await load_module(module)


def create_runner(spec: CheckSpec, status: str, output: str, publish: Publish, environment: CheckEnvironment) -> Runner:
    """Return the runner for `spec`. `status` and `output` are the last known ones of the check, or empty."""
    check_type = get_check_type(spec)
    limit = _find_output_limit(spec, environment)
    if check_type == "ttl":
        return TtlCheck(
            spec.ttl.seconds, limit, publish, output, environment.token_access, spec.token or environment.default_token
        )
    if check_type == "alias":
        return _create_alias(spec, limit, publish, environment)
    probe = _ReroutedProbe(spec, environment) if check_type in ("http", "grpc") else create_probe(spec, environment)
    if (module := _LIBRARY_MODULES.get(check_type)) and not is_loaded(module):
        environment.spawn(_load_early(module))
    is_sidecar_check = spec.name == LISTENING_CHECK_NAME and not spec.initial_delay
    first_runs = environment.first_runs if status in ("", CRITICAL) else None
    schedule = Schedule(
        spec.interval.seconds, spec.initial_delay.seconds, _SIDECAR_PAUSES if is_sidecar_check else (), first_runs
    )
    damping = Damping(spec, asyncio.get_running_loop().time, status)
    return Periodic(probe, schedule, damping.filter, publish, environment.rng, environment.spawn)


def create_probe(spec: CheckSpec, environment: CheckEnvironment) -> Probe:
    """Return the probe of a check that has an interval. Raises `AssertionError` for any other check."""
    check_type = get_check_type(spec)
    limit = _find_output_limit(spec, environment)
    if spec.timeout > 0:
        configured = spec.timeout
    elif is_script(spec):
        configured = _SCRIPT_TIMEOUT
    else:
        configured = _TIMEOUT
    timeout = configured.seconds
    args = spec.args or spec.script_args or []

    def create(context: ssl.SSLContext | None) -> Probe:
        name = spec.tls_server_name if context else ""
        if check_type == "http":
            from .http import HttpProbe

            # The probe loads its own context, because redirects decide whether it needs one.
            return HttpProbe(spec, timeout, limit, lambda: environment.tls().load(spec))
        if check_type == "grpc":
            from .grpc import GrpcProbe

            return GrpcProbe(spec.grpc, timeout, context, name)
        if check_type == "h2ping":
            from .http2 import H2PingProbe

            return H2PingProbe(spec.h2ping, timeout, context, name)
        if check_type == "docker":
            from .docker import DockerProbe

            return DockerProbe(spec.docker_container_id, args, timeout, limit)
        return TcpProbe(spec.tcp, timeout, context, name)

    has_tls = {"tcp": spec.tcp_use_tls, "grpc": spec.grpc_use_tls, "h2ping": spec.h2ping_use_tls}.get(check_type)
    if has_tls or check_type in _LIBRARY_MODULES:
        load_context = (lambda: environment.tls().load(spec, http2=check_type != "tcp")) if has_tls else None
        return _LateProbe(_LIBRARY_MODULES.get(check_type, __name__), create, load_context)
    match check_type:
        case "tcp":
            return TcpProbe(spec.tcp, timeout)
        case "udp":
            return UdpProbe(spec.udp, timeout)
        case "script":
            return ScriptProbe(args, timeout, str(configured), limit)
        case "os_service":
            return OsServiceProbe(spec.os_service, timeout)
        case _:
            raise AssertionError(f"check {spec.check_id!r} has the unknown type {check_type!r}")


def _find_output_limit(spec: CheckSpec, environment: CheckEnvironment) -> int:
    return min(spec.output_max_size or environment.output_limit, environment.output_limit)


def _create_alias(spec: CheckSpec, limit: int, publish: Publish, environment: CheckEnvironment) -> Runner:
    is_local = fold(spec.alias_node) in ("", fold(environment.node_name))
    alias = Alias(
        check_id=spec.check_id if is_local else "",
        target=spec.alias_service,
        publish=lambda status, output: publish(status, output[:limit]),
        name=spec.name,
        service_id=spec.service_id,
        may_read=environment.may_read_locally,
    )
    if is_local and environment.may_read_locally():
        return environment.local_aliases.create_runner(alias)
    return environment.remote_aliases.create_runner(alias, spec.alias_node or environment.node_name, spec.token)
