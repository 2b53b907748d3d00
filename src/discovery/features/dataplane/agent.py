"""Methods of a server's gRPC ports. See "consul-dataplane" in docs/kubernetes/consul-k8s.md."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from discovery.daemon.features import AgentContext
from discovery.server.request_limits import PortLimits, RequestLimits
from discovery.tasks import load_module
from discovery.transport.grpc.calls import Call

from .calls import Handler, add_method

if TYPE_CHECKING:
    from .methods import Handlers


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    server = agent.server
    shared_limits = agent.mode.request_limit
    assert server is not None
    assert isinstance(shared_limits, RequestLimits)
    limits = PortLimits(shared_limits, agent.options.limits.client_request_rate, is_server=lambda _: False)
    handlers: Handlers | None = None

    def lazy(select: Callable[[Handlers], Handler]) -> Handler:
        """Return a handler that loads the real one on first use, so that an idle server does not import protobuf."""

        async def handle(request: bytes, call: Call) -> bytes | None:
            nonlocal handlers
            await load_module("discovery.features.dataplane.methods")
            from . import methods

            handlers = handlers or methods.Handlers(agent, server)
            return await select(handlers)(request, call)

        return handle

    add = partial(add_method, agent.grpc)
    add("acl.ACLService/Login", lazy(lambda h: h.log_in), limits, is_write=True, audit=agent.http.audit)
    add("acl.ACLService/Logout", lazy(lambda h: h.log_out), limits, is_write=True, audit=agent.http.audit)
    add("dataplane.DataplaneService/GetSupportedDataplaneFeatures", lazy(lambda h: h.list_features), limits)
    add("dataplane.DataplaneService/GetEnvoyBootstrapParams", lazy(lambda h: h.get_bootstrap_params), limits)
    add("serverdiscovery.ServerDiscoveryService/WatchServers", lazy(lambda h: h.watch_servers), limits, kind="server_stream")
    # As at the DNS port, lookups have their own limits instead of the request rates.
    add("dns.DNSService/Query", lazy(lambda h: h.query_dns), None)
    yield
