"""The etcd API of one server: connects the services with the listeners."""

import asyncio
import ipaddress
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.etcd_store.backend import Backend
from discovery.listeners.listener_set import ListenerSet
from discovery.listeners.options import Listener

from .calls import Router
from .connections import Connections
from .gateway.connection import HttpConnection
from .gateway.routing import Gateway
from .grpc.health import add_health_service
from .options import EtcdOptions
from .services.cluster import ClusterService
from .services.context import Context
from .services.election import ElectionService
from .services.kv import KvService
from .services.lease import LeaseService
from .services.lock import LockService
from .services.maintenance import MaintenanceService
from .services.queues import Queues
from .services.watch import WatchService

_CLIENTS_PER_METRICS_CONNECTION: Final = 8
"""The listeners for metrics have a smaller limit of their own, so that they still respond when the other one is reached."""


class EtcdServer:
    """Services and their listeners. Create it on the event loop."""

    def __init__(self, backend: Backend, options: EtcdOptions) -> None:
        context = self._context = Context(backend, options)
        router = Router()
        self._listeners = ListenerSet("etcd")
        self._gateway = Gateway(router, options)
        self._clients = Connections(router, options, partial(HttpConnection, self._gateway), self._find_refusal)
        self._monitors = self._create_monitors(options)
        self._had_authentication = context.has_authentication()
        if options.requires_identity:
            backend.subscribe(self._follow_authentication)
        self._add_services(context, router)

    def _add_services(self, context: Context, router: Router) -> None:
        add_health_service(router)
        KvService(context).add_to(router)
        LeaseService(context).add_to(router)
        ClusterService(context).add_to(router)
        MaintenanceService(context).add_to(router)
        watches = WatchService(context)
        watches.add_to(router)
        queues = Queues(context, watches.dispatcher)
        LockService(context, queues).add_to(router)
        ElectionService(context, queues).add_to(router)

    def _create_monitors(self, options: EtcdOptions) -> Connections:
        """Return the connections of the listeners for metrics, which have the same pages but no methods."""
        gateway = Gateway(Router(), options)
        gateway.pages = self._gateway.pages
        limited = replace(options, max_connections=options.max_connections // _CLIENTS_PER_METRICS_CONNECTION)
        return Connections(Router(), limited, partial(HttpConnection, gateway))

    def _find_refusal(self, transport: asyncio.Transport) -> str | None:
        context = self._context
        if not context.options.requires_identity or context.has_authentication() or transport.get_extra_info("peercert"):
            return None
        address = transport.get_extra_info("peername")
        if address and ipaddress.ip_address(address[0]).is_loopback:
            return None
        return 'ACLs deny by default, so other hosts need TLS with etcd.trusted_ca_file, or "etcdctl auth enable"'

    def _follow_authentication(self) -> None:
        """Close the connections that only authentication has allowed, when it is switched off."""
        had, self._had_authentication = self._had_authentication, self._context.has_authentication()
        if had and not self._had_authentication:
            self._clients.close_refused()

    async def listen(self, listener: Listener, *, only_metrics: bool) -> None:
        """Open a further listener. With `only_metrics`, it serves the pages but no methods. Raises `OSError`."""
        await self._listeners.open([listener], (self._monitors if only_metrics else self._clients).accept)

    async def stop(self) -> None:
        """Close the listeners, then the connections, and then stop the services."""
        self._listeners.close()
        await self._clients.close()
        await self._monitors.close()
        await self._context.close()
