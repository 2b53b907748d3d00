"""The two gRPC methods that peers call on a server.

A dialer asks for the server name `server.DATACENTER.peering.TRUST_DOMAIN` at the TLS port. It needs no client certificate, so its
connection reaches only these two methods, and shares no limits with the connections of proxies. As in Consul, the other
connections of the gRPC ports have the two methods too.
"""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from discovery.base.limits import ClientQuota
from discovery.base.rate_limit import ClientRateLimit
from discovery.daemon import open_files
from discovery.daemon.features import AgentContext
from discovery.server.context import ServerContext
from discovery.server.request_limits import wait_for_client
from discovery.state.store import StateStore
from discovery.tasks import load_module
from discovery.transport.grpc.calls import Call, NamedRouter, Route, Router
from discovery.transport.grpc.options import GrpcOptions
from discovery.transport.grpc.server import Connections
from discovery.transport.listeners.tls_listener import NamedService
from discovery.transport.tls_handshake import HandshakeRefused
from discovery.wire.grpc import GrpcError, Status

from .schema import EXCHANGE_SECRET_PATH, MAX_MESSAGE_BYTES, PEERING, STREAM_RESOURCES_PATH

if TYPE_CHECKING:
    from .certificate import ServerCertificate
    from .leader import Streams

MAX_FIRST_BYTES: Final = 16 * 1024
"""Maximum size of a request before the caller has proved its secret."""
CALLS_PER_SECOND: Final = 50
"""Maximum rate of new calls from one address, which may be that of a load balancer."""
_CERTIFICATE_SECONDS: Final = 4.0
"""Maximum time for which a handshake waits for the certificate. A dialer may connect right after the first token."""
_OPTIONS: Final = GrpcOptions(
    name="peering",
    refusal_text="invalid permissions to the specified endpoint",
    max_calls=8,
    max_unread_bytes=2 * MAX_FIRST_BYTES,
)


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    server = agent.server
    options = agent.options
    assert server is not None
    routes = _create_routes(server)
    agent.grpc.routes |= routes
    if options.ports.grpc_tls > 0:
        (router := Router()).routes |= routes
        quota = ClientQuota(open_files.get_limit() // 16, options.limits.grpc_max_conns_per_client)
        name = re.compile(re.escape(f"server.{options.datacenter}.peering.").encode() + rb"[!-~]{1,200}\.consul")
        certificate = _LateCertificate(agent, server)
        agent.start_task(certificate.run)
        connections = Connections(router, _OPTIONS, quota, find_refusal=lambda _: None)
        agent.grpc.named = NamedRouter(NamedService(name, certificate.get_context, connections.accept), connections.abort)
    yield


def _create_routes(server: ServerContext) -> dict[str, Route]:
    rate_limit = ClientRateLimit(CALLS_PER_SECOND)

    async def admit(call: Call) -> Streams:
        """Return the server's `Streams`, when the rate limit allows the call."""
        if not await wait_for_client(rate_limit, call.client):
            raise GrpcError(Status.RESOURCE_EXHAUSTED, "too many calls from this address, try again later")
        await load_module("discovery.features.peering.rpc")
        from .rpc import install

        return await server.load_feature(install)

    async def exchange_secret(request: bytes, call: Call) -> bytes:
        return await (await admit(call)).exchange_secret(request, call)

    async def accept(call: Call) -> None:
        await (await admit(call)).accept(call)

    router = Router()
    router.add_unary(EXCHANGE_SECRET_PATH, exchange_secret)
    router.add_bidi_stream(STREAM_RESOURCES_PATH, accept)
    limits = (MAX_FIRST_BYTES, MAX_MESSAGE_BYTES)
    return {path: Route(path, route.kind, route.start, request_limits=limits) for path, route in router.routes.items()}


class _LateCertificate:
    """Wrapper that imports and starts the `ServerCertificate` when the cluster has its first peering."""

    def __init__(self, agent: AgentContext, server: ServerContext) -> None:
        self._agent = agent
        self._server = server
        self._is_needed = asyncio.Event()
        self._is_loaded = asyncio.Event()
        self._certificate: ServerCertificate | None = None
        server.reader.follow(self._notice_peering)

    def _notice_peering(self, store: StateStore) -> None:
        if PEERING.name in store.used_capabilities:
            self._is_needed.set()

    async def run(self) -> None:
        await self._is_needed.wait()
        if self._certificate is None:
            await load_module("discovery.features.peering.certificate")
            from discovery.features.peering.certificate import ServerCertificate

            self._certificate = ServerCertificate(self._server, lambda: self._agent.options)
            self._is_loaded.set()
        await self._certificate.run()

    async def get_context(self) -> ssl.SSLContext:
        try:
            async with asyncio.timeout(_CERTIFICATE_SECONDS):
                await self._is_loaded.wait()
                assert self._certificate is not None
                return await self._certificate.get_context()
        except TimeoutError:
            reason = "none has been signed yet" if self._is_needed.is_set() else "this cluster has no peering"
            raise HandshakeRefused(f"the client expects the certificate for peers, but {reason}") from None
