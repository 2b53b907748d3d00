"""The etcd API of one server: connects the services with the listeners."""

import asyncio
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.features.etcd.state.backend import Backend
from discovery.telemetry import Metrics
from discovery.transport.grpc.calls import Router
from discovery.transport.grpc.health import add_health_service
from discovery.transport.grpc.server import Connections
from discovery.transport.listeners.listener_set import ListenerSet
from discovery.transport.listeners.options import Listener

from .access.guard import Guard
from .access.learners import restrict_learner
from .gateway.connection import HttpConnection
from .gateway.replies import PageHandler
from .gateway.routing import Gateway
from .monitoring.health import Health
from .monitoring.metrics import MetricsPage
from .options import EtcdOptions
from .services.auth import AuthService
from .services.cluster import ClusterService
from .services.context import Context
from .services.election import LockAndElectionService
from .services.kv import KvService
from .services.lease import LeaseService
from .services.maintenance import MaintenanceService
from .services.queues import Queues
from .services.snapshots import SnapshotService
from .services.watch import WatchService

_MAX_MONITORING_CONNECTIONS: Final = 128


class EtcdServer:
    """Services and their listeners. Create it on the event loop."""

    def __init__(self, backend: Backend, options: EtcdOptions, metrics: Metrics) -> None:
        context = self._context = Context(backend, options)
        router = Router()
        guard = Guard(context, on_disabled=lambda: self._clients.close_anonymous())
        self._listeners = ListenerSet("etcd")
        gateway = Gateway(router if options.has_gateway else Router(), options)
        self._clients: Connections = Connections(
            router, options.for_grpc(), options.create_quota(), partial(HttpConnection, gateway), find_refusal=guard.find_refusal
        )
        watches = WatchService(context)
        health = Health(backend)
        self._add_services(context, router, watches)
        restrict_learner(router, backend)
        guard.protect(router)
        gateway.pages = health.list_pages() | {"/metrics": MetricsPage(context, router, watches, health, metrics).serve}
        self._monitoring = _create_monitoring_connections(gateway.pages, options)

    def _add_services(self, context: Context, router: Router, watches: WatchService) -> None:
        add_health_service(router)
        AuthService(context).add_to(router)
        KvService(context).add_to(router)
        LeaseService(context).add_to(router)
        ClusterService(context).add_to(router)
        MaintenanceService(context).add_to(router)
        SnapshotService(context).add_to(router)
        watches.add_to(router)
        LockAndElectionService(context, Queues(context, watches.dispatcher)).add_to(router)

    async def listen(self, listener: Listener) -> None:
        """Open a further listener. Raises `OSError`."""
        await self._listeners.open([listener], self._clients.accept)

    async def listen_for_monitoring(self, listener: Listener) -> None:
        """Open a listener that serves only health and metrics, to all hosts. Raises `OSError`."""
        await self._listeners.open([listener], self._monitoring.accept)

    async def stop(self) -> None:
        """Close the listeners, then the connections, and then stop the services."""
        await self._listeners.close()
        await asyncio.gather(self._clients.close(), self._monitoring.close())
        await self._context.close()


def _create_monitoring_connections(pages: dict[str, PageHandler], options: EtcdOptions) -> Connections:
    """Return connections without gRPC methods. They have their own limit, so probes still work when the client port is full."""
    router = Router()
    limits = replace(options, max_connections=_MAX_MONITORING_CONNECTIONS, max_request_bytes=0)
    gateway = Gateway(router, limits)
    gateway.pages = pages
    return Connections(
        router, limits.for_grpc(), limits.create_quota(), partial(HttpConnection, gateway), find_refusal=lambda _: None
    )
