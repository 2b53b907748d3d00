"""Creation of the runner for a check definition."""

import asyncio
import random
import ssl
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.acl.settings import TokenSlots
from discovery.lazy_imports import load_module
from discovery.model.definitions import CheckSpec
from discovery.model.delegate import Delegate
from discovery.model.duration import Duration

from ..definitions import get_check_type, is_script
from ..entries import Runner
from ..sidecar import LISTENING_CHECK_NAME
from .alias import Checks, LocalAlias, RemoteAlias
from .damping import Damping
from .docker import DockerProbe
from .grpc import GrpcProbe
from .h2ping import H2PingProbe
from .http import HttpClient, HttpProbe
from .os_service import OsServiceProbe
from .periodic import Periodic, Schedule
from .result import Probe, Publish, Result, Spawn, critical
from .script import ScriptProbe
from .tcp import TcpProbe
from .tls import TlsContexts
from .ttl import TtlCheck
from .udp import UdpProbe

_TIMEOUT: Final = Duration.from_seconds(10)
_SCRIPT_TIMEOUT: Final = Duration.from_seconds(30)
_SIDECAR_PAUSES: Final = (0.5, 0.5, 1.0, 1.0, 2.0, 2.0)
"""Seconds between the first runs of a sidecar's default check. The sidecar gets no connections until it passes."""
_LAZY_MODULES: Final = {"http": "aiohttp", "docker": "aiohttp", "grpc": f"{__package__}.http2", "h2ping": f"{__package__}.http2"}
"""Modules that probes import when they run, by check type."""


class CheckEnvironment(msgspec.Struct):
    """Shared objects and settings of all checks. `delegate` reads the catalog for aliases of other nodes."""

    node_name: str
    datacenter: str
    output_limit: int
    checks: Checks
    delegate: Delegate
    tokens: TokenSlots
    rng: random.Random
    http: HttpClient
    tls: Callable[[], TlsContexts]
    """Returns the current TLS contexts, which a reload replaces."""
    spawn: Spawn


class _TlsProbe:
    """Probe over TLS. It is created again when a reload has replaced the TLS contexts since its last run."""

    def __init__(
        self, create: Callable[[ssl.SSLContext], Probe], spec: CheckSpec, tls: Callable[[], TlsContexts], *, http2: bool = False
    ) -> None:
        """Raise `RequestFailed` if there is no usable context."""
        self._create = create
        self._spec = spec
        self._tls = tls
        self._http2 = http2
        self._context = tls().context(spec, http2=http2)
        self._probe = create(self._context)

    async def run(self) -> Result:
        context = self._tls().context(self._spec, http2=self._http2)
        if context is not self._context:
            self._context, self._probe = context, self._create(context)
        return await self._probe.run()


class _LoadingProbe:
    """Probe that needs a module which is slow to import. The import does not count towards its timeout."""

    def __init__(self, module: str, probe: Probe) -> None:
        self._module = module
        self._probe = probe

    async def run(self) -> Result:
        try:
            await load_module(self._module)
        except (ImportError, OSError) as error:
            return critical(f"the agent cannot load {self._module}: {error}")
        return await self._probe.run()


def create_runner(spec: CheckSpec, output: str, publish: Publish, environment: CheckEnvironment) -> Runner:
    """Return the runner for `spec`. `output` is the last known output of the check."""
    check_type = get_check_type(spec)
    limit = _find_output_limit(spec, environment)
    if check_type == "ttl":
        return TtlCheck(spec.ttl.seconds, limit, publish, output)
    if check_type == "alias":
        return _create_alias(spec, limit, publish, environment)
    probe = create_probe(spec, environment)
    is_sidecar_check = spec.name == LISTENING_CHECK_NAME and not spec.initial_delay
    schedule = Schedule(spec.interval.seconds, spec.initial_delay.seconds, _SIDECAR_PAUSES if is_sidecar_check else ())
    damping = Damping(spec, asyncio.get_running_loop().time)
    return Periodic(probe, schedule, damping.filter, publish, environment.rng, environment.spawn)


def create_probe(spec: CheckSpec, environment: CheckEnvironment) -> Probe:
    """Return the probe of a check that has an interval."""
    check_type = get_check_type(spec)
    probe = _create_probe_of_type(check_type, spec, _find_output_limit(spec, environment), environment)
    return _LoadingProbe(_LAZY_MODULES[check_type], probe) if check_type in _LAZY_MODULES else probe


def _find_output_limit(spec: CheckSpec, environment: CheckEnvironment) -> int:
    return min(spec.output_max_size or environment.output_limit, environment.output_limit)


def _create_alias(spec: CheckSpec, limit: int, publish: Publish, environment: CheckEnvironment) -> Runner:
    if spec.alias_node in ("", environment.node_name):
        return LocalAlias(spec.alias_service, spec.check_id, environment.checks, limit, publish)
    return RemoteAlias(
        spec.alias_service,
        spec.alias_node,
        datacenter=environment.datacenter,
        token=lambda: spec.token or environment.tokens.default,
        delegate=environment.delegate,
        publish=publish,
        rng=environment.rng,
        spawn=environment.spawn,
    )


def _create_probe_of_type(check_type: str, spec: CheckSpec, limit: int, environment: CheckEnvironment) -> Probe:
    configured = spec.timeout if spec.timeout > 0 else _SCRIPT_TIMEOUT if is_script(spec) else _TIMEOUT
    timeout, args = configured.seconds, spec.args or spec.script_args or []
    match check_type:
        case "http":
            # Plain HTTP may be redirected to HTTPS.
            return _TlsProbe(lambda context: HttpProbe(spec, environment.http, timeout, limit, context), spec, environment.tls)
        case "tcp" if spec.tcp_use_tls:
            return _TlsProbe(lambda context: TcpProbe(spec.tcp, timeout, context, spec.tls_server_name), spec, environment.tls)
        case "tcp":
            return TcpProbe(spec.tcp, timeout)
        case "udp":
            return UdpProbe(spec.udp, timeout)
        case "grpc" if spec.grpc_use_tls:
            return _TlsProbe(
                lambda context: GrpcProbe(spec.grpc, timeout, context, spec.tls_server_name), spec, environment.tls, http2=True
            )
        case "grpc":
            return GrpcProbe(spec.grpc, timeout, None)
        case "h2ping" if spec.h2ping_use_tls:
            return _TlsProbe(
                lambda context: H2PingProbe(spec.h2ping, timeout, context, spec.tls_server_name),
                spec,
                environment.tls,
                http2=True,
            )
        case "h2ping":
            return H2PingProbe(spec.h2ping, timeout, None)
        case "docker":
            return DockerProbe(spec.docker_container_id, args, timeout, limit)
        case "script":
            return ScriptProbe(args, timeout, str(configured), limit)
        case "os_service":
            return OsServiceProbe(spec.os_service, timeout)
        case _:
            raise AssertionError(f"check {spec.check_id!r} has the unknown type {check_type!r}")
