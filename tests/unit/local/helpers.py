"""Shared test helpers: an event loop with virtual time, and an in-memory catalog that implements `Delegate`."""

import asyncio
import random
import selectors
from collections.abc import AsyncIterable, Callable, Coroutine
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

from discovery.acl.settings import TokenSlots
from discovery.base.errors import DiscoveryError
from discovery.local.anti_entropy import Syncer
from discovery.local.diff import NodeIdentity
from discovery.local.services import LocalState
from discovery.local.settings import Settings
from discovery.model.agent import Permit, permit_all
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import DirEntry, HealthCheck, Node, NodeService, Record
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, LeaderContact, WatchedReply
from discovery.model.rpc.requests import (
    DeregisterRequest,
    Empty,
    IndexedDirEntries,
    IndexedHealthChecks,
    IndexedNodeServiceList,
    IndexedNodeServices,
    KeyRequest,
    KVSRequest,
    NodeServiceList,
    NodeServices,
    NodeSpecificRequest,
    RegisterRequest,
)
from discovery.syntax.duration import Duration
from discovery.tasks import runtime
from discovery.telemetry import Metrics

NODE = "node1"
TTL = Duration.from_seconds(600)


class _Selector(selectors.DefaultSelector):
    """Selector that does not wait: the time jumps to the next timer."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready and timeout is None:
            raise AssertionError("deadlock: all tasks wait, and there is no timer")
        if not ready and timeout is not None:
            self.now += max(0.0, timeout)
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """Event loop with virtual time. It does not support sockets and processes, and does the work of threads itself."""

    def __init__(self) -> None:
        self._virtual = _Selector()
        super().__init__(self._virtual)

    def time(self) -> float:
        return self._virtual.now

    def use_cpu(self, seconds: float) -> None:
        """Advance the time within the current callback."""
        self._virtual.now += seconds

    def run_in_executor[*Ts, T](self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        async def call() -> T:
            return func(*args)

        return self.create_task(call())


def simulate[T](scenario: Coroutine[Any, Any, T]) -> T:
    """Run `scenario` in virtual time."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner, patch.object(runtime, "monotonic", runner.get_loop().time):
        return runner.run(scenario)


async def run_ready_tasks() -> None:
    """Run everything that is ready, without advancing the time."""
    for _ in range(50):
        await asyncio.sleep(0)


def now() -> float:
    return asyncio.get_running_loop().time()


class Catalog:
    """Delegate with the catalog of one node in dictionaries. It records all calls.

    `refuse` returns the error for a call, or None to execute it.
    """

    def __init__(self) -> None:
        self.node: Node | None = None
        self.services: dict[str, NodeService] = {}
        self.checks: dict[str, HealthCheck] = {}
        self.keys: dict[str, DirEntry] = {}
        self.calls: list[tuple[float, str, Record]] = []
        self.refuse: Callable[[str, Record], DiscoveryError | None] = lambda method, request: None

    async def call(self, method: str, request: Any) -> Any:
        self.calls.append((now(), method, request))
        await asyncio.sleep(0)
        if (error := self.refuse(method, request)) is not None:
            raise error
        if isinstance(request, RegisterRequest):
            return self._register(request)
        if isinstance(request, DeregisterRequest):
            return self._deregister(request)
        if isinstance(request, KVSRequest):
            self.keys.pop(request.dir_ent.key, None)
            return True
        if isinstance(request, KeyRequest):
            return IndexedDirEntries(entries=[entry for key, entry in self.keys.items() if key.startswith(request.key)])
        assert isinstance(request, NodeSpecificRequest)
        if method == methods.CATALOG_NODE_SERVICE_LIST:
            return IndexedNodeServiceList(node_services=NodeServiceList(self.node, list(self.services.values())))
        if method == methods.CATALOG_NODE_SERVICES:
            return IndexedNodeServices(node_services=NodeServices(self.node, dict(self.services)))
        return IndexedHealthChecks(health_checks=list(self.checks.values()), index=1)

    def _register(self, request: RegisterRequest) -> Empty:
        if self.node is None or not request.skip_node_update:
            self.node = Node(
                request.id, request.node, request.address, request.datacenter, request.tagged_addresses, request.node_meta, 7, 7
            )
        if request.service is not None:
            self.services[request.service.id] = msgspec.structs.replace(request.service, create_index=8, modify_index=8)
        for check in [request.check] if request.check else request.checks or []:
            service = self.services.get(check.service_id)
            self.checks[check.check_id] = msgspec.structs.replace(
                check,
                service_name=service.service if service else "",
                service_tags=service.tags if service else [],
                create_index=9,
                modify_index=9,
            )
        return Empty()

    def _deregister(self, request: DeregisterRequest) -> Empty:
        if request.check_id:
            self.checks.pop(request.check_id, None)
        if request.service_id:
            self.services.pop(request.service_id, None)
            self.checks = {key: check for key, check in self.checks.items() if check.service_id != request.service_id}
        return Empty()

    def writes(self) -> list[Record]:
        return [request for _, method, request in self.calls if method in (methods.CATALOG_REGISTER, methods.CATALOG_DEREGISTER)]

    def clear_calls(self) -> None:
        self.calls.clear()

    async def call_watched(self, method: str, request: Any) -> WatchedReply[Any]:
        raise NotImplementedError

    def read_now(self, method: str, request: Any, *, watched: bool) -> None:
        """Return None: all replies take time."""

    def holds_lease(self) -> bool:
        return False

    def leader_contact(self) -> LeaderContact | None:
        return None

    async def confirm_consistency(self) -> bool:
        return False

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        raise NotImplementedError

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        raise NotImplementedError


IDENTITY = NodeIdentity(
    name=NODE,
    id="6f1c2d3e-0000-4000-8000-000000000001",
    address="127.0.0.1",
    datacenter="dc1",
    tagged_addresses={"lan": "127.0.0.1"},
    meta={"consul-network-segment": ""},
)


class WallClock:
    """WallClock clock that the test sets."""

    def __init__(self) -> None:
        self.now = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now


class OpenLocalState(LocalState):
    """`LocalState` that allows every change, unless a test passes a permission check."""

    def add_service(self, spec: ServiceSpec, *, replace_existing_checks: bool = False, permit: Permit = permit_all) -> list[str]:
        return super().add_service(spec, replace_existing_checks=replace_existing_checks, permit=permit)

    def add_check(self, spec: CheckSpec, *, permit: Permit = permit_all) -> list[str]:
        return super().add_check(spec, permit=permit)

    def update_ttl(
        self,
        check_id: str,
        status: str,
        output: str,
        *,
        may_write: Callable[[HealthCheck], bool] = lambda _: True,
        token: str = "",
    ) -> bool:
        return super().update_ttl(check_id, status, output, may_write=may_write, token=token)


def create_local_state(
    delegate: Catalog | None = None,
    *,
    data_dir: Path | None = None,
    wall_clock: WallClock | None = None,
    seed: int = 1,
    **settings: Any,
) -> OpenLocalState:
    return OpenLocalState(
        Settings(node_name=NODE, **settings),
        delegate or Catalog(),
        data_dir=data_dir,
        rng=random.Random(seed),
        wall_clock=wall_clock or WallClock(),
    )


def create_syncer(local: LocalState, catalog: Catalog, *, nodes: int = 3, seed: int = 1, **options: Any) -> Syncer:
    defaults: dict[str, Any] = {"tokens": TokenSlots(), "check_update_interval": 300.0, "find_removal_refusal": lambda _: None}
    return Syncer(
        local,
        catalog,
        IDENTITY,
        cluster_size=lambda: nodes,
        metrics=Metrics(),
        rng=random.Random(seed),
        **(defaults | options),
    )


class Agent:
    """Local state with a syncer that has finished its first full sync."""

    def __init__(self, catalog: Catalog, **options: Any) -> None:
        self.catalog = catalog
        self.local = create_local_state(catalog)
        self.local.start([], [])
        self.syncer: Syncer = create_syncer(self.local, catalog, **options)

    async def __aenter__(self) -> Agent:
        self.syncer.start()
        await run_ready_tasks()
        self.catalog.clear_calls()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.syncer.stop()
        await self.local.close()


def read_files(directory: Path) -> dict[str, str]:
    """Return the content of all registration files, by path."""
    found = {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}
    return {path: text for path, text in found.items() if not path.startswith("checks/alive/")}


def start_local_state(directory: Path | None, wall_clock: WallClock | None = None, **options: Any) -> OpenLocalState:
    local = create_local_state(data_dir=directory, wall_clock=wall_clock, **options)
    local.start([], [])
    return local


def statuses(local: LocalState) -> dict[str, tuple[str, str]]:
    return {key: (check.status, check.output) for key, check in local.checks().items()}
