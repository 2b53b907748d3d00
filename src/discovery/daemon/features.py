"""What the agent offers to its features, and the loop that starts them.

If a feature `is_enabled`, the agent imports its module `agent.py` and calls these functions of it, in this order:

| function                     | required | called                                                                       |
|------------------------------|----------|------------------------------------------------------------------------------|
| `check_directories(options)` | no       | before anything is written to the data directory, never in development mode  |
| `prepare(agent)`             | no       | before the Raft log is opened; only `options` and `metrics` exist            |
| `run(agent)`                 | yes      | before the gRPC and HTTP listeners open; an asynchronous context manager     |

Each may raise `StartFailed`.
"""

import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Protocol

from discovery.acl.settings import AccessOptions, TokenSlots
from discovery.config.options import Options
from discovery.dns.server import DnsServer
from discovery.http.server import HttpServer
from discovery.local.anti_entropy import Syncer
from discovery.local.services import LocalState
from discovery.model.feature import Feature
from discovery.model.lookups import LookupCounter
from discovery.model.rpc.delegate import Delegate
from discovery.tasks import BackgroundTasks, load_module
from discovery.telemetry import Logs, Metrics
from discovery.transport.grpc.calls import Router

from .certificates import Certificates
from .errors import StartFailed
from .gossip.agent_gossip import GossipPools
from .gossip.user_events import UserEvents
from .mode import AgentMode

if TYPE_CHECKING:
    from discovery.server.context import ServerContext


class AgentContext(Protocol):
    """Parts of the running agent that its features and its HTTP API may use."""

    options: Options
    """Current options. After a reload, all values are the new ones, even those that take effect only after a restart."""
    node_id: str
    is_standby: bool
    """Whether a Consul agent still owns this node during a migration.

    If so, this agent must neither run checks nor change services.
    """
    is_leaving: bool
    """Whether the agent has begun to leave or to stop. Its services may be missing from the catalog."""
    delegate: Delegate
    """Executes RPC methods for the agent itself."""
    server: ServerContext | None
    """None on a client agent."""
    mode: AgentMode
    gossip: GossipPools
    local: LocalState
    syncer: Syncer
    events: UserEvents
    http: HttpServer
    dns: DnsServer
    grpc: Router
    """Methods of the gRPC ports. A feature adds its own in `run`."""
    certificates: Certificates
    tokens: TokenSlots
    access: AccessOptions
    logs: Logs
    metrics: Metrics
    rng: random.Random
    tasks: BackgroundTasks
    """Tasks that are cancelled before any part of the agent stops."""
    before_terminate: list[Callable[[], Awaitable[None]]]
    """Functions that are awaited after a stop signal, while the agent still works, if it stops without leaving the cluster.

    Each function must limit its own duration.
    """
    readiness_checks: list[Callable[[], str]]
    """Functions that each return why a feature is not ready, or an empty text if it is ready."""
    feature_stats: dict[str, Callable[[], dict[str, str]]]
    """Functions that return further sections of `Stats` in `/v1/agent/self`, by name. An empty section is left out."""
    lookups: LookupCounter | None
    """Counts the lookups of proxies and configured watches. A feature may set it, together with those of `http` and `dns`."""

    async def announce_restart(self) -> None:
        """Ask the leader to keep this node's services and sessions for a grace period. The agent must stop afterwards."""

    def start_task(self, work: Callable[[], Awaitable[object]]) -> None:
        """Add a task to `tasks` that runs `work` once the listeners are open, and again if it fails."""

    def is_configured(self, key: str) -> bool:
        """Return whether a file or a flag sets a key, such as `backup.retain`."""

    def on_reload(self, callback: Callable[[], object]) -> None:
        """Call `callback` whenever a reload has replaced `options`."""

    async def set_token(self, slot: str, secret: str) -> None:
        """Replace a token of this agent. Raises `DiscoveryError`."""

    def describe_loaded_config(self) -> dict[str, object]:
        """Return the `Checksums` of the files that were loaded last, and in `NeedsRestart` the keys that are not applied.

        `EmptyTemplates` has the warnings about address templates that found nothing at the start.
        """

    def list_keys_awaiting_restart(self) -> list[str]:
        """Return the configuration keys that have changed since the start, and that only a restart applies."""

    def list_tokens_from_api(self) -> list[str]:
        """Return the keys of `acl.tokens` for which this agent uses a token that was set over the API."""

    async def reload(self) -> None:
        """Read the configuration again. Raises `RequestFailed`."""

    async def leave(self) -> None:
        """Leave the cluster gracefully, and end the process."""

    def start_leaving(self) -> None:
        """Call `leave` in a task."""


class EnabledFeatures:
    """The features that run in an agent. All methods raise `StartFailed`."""

    def __init__(self, features: Iterable[Feature]) -> None:
        self._disabled = list(features)
        self._loaded: list[tuple[Feature, ModuleType]] = []
        """Enabled features that have been imported but not started yet, each with its module `agent.py`."""
        self._running = AsyncExitStack()

    async def load(self, options: Options, *, is_reload: bool = False) -> None:
        """Import the features that `options` enable."""
        for feature in list(self._disabled):
            if feature.is_enabled and feature.is_enabled(options) and (feature.starts_on_reload or not is_reload):
                with _explaining_missing_library(feature):
                    module = await load_module(f"{feature.package}.agent")
                # Another reload may have enabled it meanwhile.
                if feature in self._disabled:
                    self._disabled.remove(feature)
                    self._loaded.append((feature, module))

    def prepare(self, agent: AgentContext) -> None:
        for _, module in self._loaded:
            if hasattr(module, "prepare"):
                module.prepare(agent)

    async def start(self, agent: AgentContext) -> None:
        """Start the features that `load` has imported. They run until `stop` is called."""
        while self._loaded:
            feature, module = self._loaded.pop(0)
            with _explaining_missing_library(feature):
                await self._running.enter_async_context(module.run(agent))

    async def stop(self) -> None:
        await self._running.aclose()


def import_enabled_features(features: Iterable[Feature], options: Options) -> list[ModuleType]:
    """Return the modules `agent.py` of the features that `options` enable. Raises `StartFailed` for a missing library."""
    modules = []
    for feature in features:
        if feature.is_enabled and feature.is_enabled(options):
            with _explaining_missing_library(feature):
                modules.append(import_module(f"{feature.package}.agent"))
    return modules


@contextmanager
def _explaining_missing_library(feature: Feature) -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        raise StartFailed(feature.describe_missing_library(error)) from None
