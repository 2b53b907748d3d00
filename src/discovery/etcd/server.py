"""The etcd API of one server: connects the services with the listeners."""

from functools import partial

from discovery.etcd_store.backend import Backend
from discovery.listeners.listener_set import ListenerSet
from discovery.listeners.options import Listener

from .access.guard import Guard
from .calls import Router
from .connections import Connections
from .gateway.connection import HttpConnection
from .gateway.routing import Gateway
from .grpc.health import add_health_service
from .options import EtcdOptions
from .services.auth import AuthService
from .services.cluster import ClusterService
from .services.context import Context
from .services.election import ElectionService
from .services.kv import KvService
from .services.lease import LeaseService
from .services.lock import LockService
from .services.maintenance import MaintenanceService
from .services.queues import Queues
from .services.watch import WatchService


class EtcdServer:
    """Services and their listeners. Create it on the event loop."""

    def __init__(self, backend: Backend, options: EtcdOptions) -> None:
        context = self._context = Context(backend, options)
        router = Router()
        guard = Guard(context, on_disabled=lambda: self._clients.close_refused())
        self._listeners = ListenerSet("etcd")
        gateway = Gateway(router, options)
        self._clients: Connections = Connections(router, options, partial(HttpConnection, gateway), guard.find_refusal)
        self._add_services(context, router)
        guard.protect(router)

    def _add_services(self, context: Context, router: Router) -> None:
        add_health_service(router)
        AuthService(context).add_to(router)
        KvService(context).add_to(router)
        LeaseService(context).add_to(router)
        ClusterService(context).add_to(router)
        MaintenanceService(context).add_to(router)
        watches = WatchService(context)
        watches.add_to(router)
        queues = Queues(context, watches.dispatcher)
        LockService(context, queues).add_to(router)
        ElectionService(context, queues).add_to(router)

    async def listen(self, listener: Listener) -> None:
        """Open a further listener. Raises `OSError`."""
        await self._listeners.open([listener], self._clients.accept)

    async def stop(self) -> None:
        """Close the listeners, then the connections, and then stop the services."""
        self._listeners.close()
        await self._clients.close()
        await self._context.close()
