"""Creation of the runner for a check definition."""

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.acl.settings import TokenSlots
from discovery.model.definitions import CheckSpec
from discovery.model.delegate import Delegate
from discovery.model.identifiers import fold
from discovery.tasks import is_loaded, load_module

from ..definitions import get_check_type
from ..entries import Runner
from ..sidecar import LISTENING_CHECK_NAME
from .alias import Checks, LocalAlias, RemoteAlias
from .damping import Damping
from .http import SESSION_MODULE, HttpClient
from .periodic import Periodic, Schedule
from .result import Probe, Publish, Result, Spawn, critical
from .tls import TlsContexts
from .ttl import TtlCheck

_SIDECAR_PAUSES: Final = (0.5, 0.5, 1.0, 1.0, 2.0, 2.0)
"""Seconds between the first runs of a sidecar's default check. The sidecar gets no connections until it passes."""
_LAZY_MODULES: Final = {
    "http": SESSION_MODULE,
    "docker": "aiohttp",
    "grpc": f"{__package__}.http2",
    "h2ping": f"{__package__}.http2",
}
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
    may_read_locally: Callable[[], bool] = lambda: True
    """Returns whether an alias may read its service on this agent. Otherwise it reads the catalog with its own token."""


class _LoadingProbe:
    """Probe that needs a module which is slow to import. The import does not count towards its timeout."""

    def __init__(self, module: str, probe: Probe) -> None:
        self.module = module
        self._probe = probe

    async def preload(self) -> None:
        """Import the module. If that fails, `run` tries again and reports the error."""
        with contextlib.suppress(ImportError, OSError):
            await load_module(self.module)

    async def run(self) -> Result:
        try:
            await load_module(self.module)
        except (ImportError, OSError) as error:
            return critical(f"the agent cannot load {self.module}: {error}")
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
    if isinstance(probe, _LoadingProbe) and not is_loaded(probe.module):
        # The import then overlaps the random delay of the first run.
        environment.spawn(probe.preload())
    is_sidecar_check = spec.name == LISTENING_CHECK_NAME and not spec.initial_delay
    schedule = Schedule(spec.interval.seconds, spec.initial_delay.seconds, _SIDECAR_PAUSES if is_sidecar_check else ())
    damping = Damping(spec, asyncio.get_running_loop().time)
    return Periodic(probe, schedule, damping.filter, publish, environment.rng, environment.spawn)


def create_probe(spec: CheckSpec, environment: CheckEnvironment) -> Probe:
    """Return the probe of a check that has an interval."""
    from .probes import create_probe_of_type

    check_type = get_check_type(spec)
    probe = create_probe_of_type(check_type, spec, _find_output_limit(spec, environment), environment.http, environment.tls)
    return _LoadingProbe(_LAZY_MODULES[check_type], probe) if check_type in _LAZY_MODULES else probe


def _find_output_limit(spec: CheckSpec, environment: CheckEnvironment) -> int:
    return min(spec.output_max_size or environment.output_limit, environment.output_limit)


def _create_alias(spec: CheckSpec, limit: int, publish: Publish, environment: CheckEnvironment) -> Runner:
    is_local = fold(spec.alias_node) in ("", fold(environment.node_name))
    if is_local and environment.may_read_locally():
        return LocalAlias(spec.alias_service, spec.check_id, environment.checks, limit, publish, environment.may_read_locally)
    return RemoteAlias(
        spec.alias_service,
        spec.alias_node or environment.node_name,
        own_id=spec.check_id if is_local else "",
        datacenter=environment.datacenter,
        token=lambda: spec.token or environment.tokens.default,
        delegate=environment.delegate,
        publish=lambda status, output: publish(status, output[:limit]),
        rng=environment.rng,
        spawn=environment.spawn,
    )
