"""Listeners of a proxy: one for other proxies, and one for each upstream. Closing a listener leaves its connections open."""

import asyncio
import logging
import os
import random
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from discovery.api_client.client import Client
from discovery.features.mesh.ca.identity import ServiceIdentity, parse_uri, service_host
from discovery.features.mesh.proxy_values import HOST_NAME
from discovery.tasks import BackgroundTasks
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .certificates import Certificates
from .instances import Instance, Instances
from .intentions import Intentions
from .protections import Protections
from .settings import Address, Inbound, Upstream
from .streams import Stream, TlsStream

_log = logging.getLogger("discovery.cli")
_limited_log = RateLimitedLog(_log, burst=10)

_MAX_ATTEMPTS: Final = 3
_BIND_RETRY_SECONDS: Final = 2.0


class InboundListener:
    """Listener that forwards authorized connections of other proxies to the local service."""

    def __init__(self, settings: Inbound, certificates: Certificates, intentions: Intentions, protections: Protections) -> None:
        self._settings = settings
        self._certificates = certificates
        self._intentions = intentions
        self._protections = protections
        self._open: set[Stream] = set()
        self._tasks = BackgroundTasks()

    async def run(self, on_listening: Callable[[], object]) -> None:
        await self._intentions.loaded.wait()
        async with _listen(self._settings.bind, self._create_stream):
            _log.info("listening for other proxies", extra=fields(address=self._settings.bind, service=self._settings.service))
            on_listening()
            await asyncio.Future()

    def _create_stream(self) -> TlsStream:
        return TlsStream(self._certificates.server_context, lambda client: self._tasks.spawn(self._serve(client)))

    async def _serve(self, client: TlsStream) -> None:
        try:
            if await self._authorize(client) and _admit(client, self._open, self._protections.inbound_limit, self._certificates):
                service = Stream()
                async with asyncio.timeout(self._settings.connect_seconds):
                    await service.connect(self._settings.service)
                client.link(service)
        except OSError as error:
            _limited_log.error("local service is unreachable", address=self._settings.service, error=_describe(error))
        finally:
            client.close_unless_linked()

    async def _authorize(self, client: TlsStream) -> bool:
        try:
            async with asyncio.timeout(self._settings.handshake_seconds):
                uri = await client.read_peer_uri()
        except ConnectionResetError:
            # Every TCP check ends like this.
            return False
        except OSError as error:
            _limited_log.warning("TLS handshake of a client failed", error=_describe(error))
            return False
        is_allowed = self._certificates.is_service(uri) and self._intentions.admit(client, uri)
        if not is_allowed:
            _limited_log.warning("connection denied by intentions", source=uri)
        return is_allowed


class UpstreamListener:
    """Listener that forwards connections of the local service to random instances of an upstream."""

    def __init__(self, settings: Upstream, certificates: Certificates, client: Client, protections: Protections) -> None:
        self._settings = settings
        self._certificates = certificates
        self._protections = protections
        self._open: set[Stream] = set()
        self._instances = Instances(client, settings)
        self._tasks = BackgroundTasks()

    async def run(self) -> None:
        async with _listen(self._settings.bind, lambda: Stream(lambda client: self._tasks.spawn(self._serve(client)))):
            _log.info("listening for an upstream", extra=fields(address=self._settings.bind, upstream=self._settings.name))
            await self._instances.watch()
            await asyncio.Future()

    async def _serve(self, client: Stream) -> None:
        try:
            if not _admit(client, self._open, self._protections.get_upstream_limit(self._settings.name), self._certificates):
                return
            for instance in await self._choose_instances():
                try:
                    await self._connect(client, instance)
                    return
                except OSError as error:
                    values = {"upstream": self._settings.name, "address": instance.address, "error": _describe(error)}
                    _limited_log.warning("connection to an instance failed", **values)
        finally:
            client.close_unless_linked()

    async def _choose_instances(self) -> list[Instance]:
        try:
            instances = await self._instances.find()
        except TimeoutError:
            _limited_log.warning("the agent has not returned the instances of an upstream yet", upstream=self._settings.name)
            return []
        if not instances:
            _limited_log.warning(
                "upstream has no healthy instance; check its sidecars, and that the token has service:read and node:read",
                upstream=self._settings.name,
            )
        # Each instance comes first with a probability that is proportional to its weight.
        return sorted(instances, key=lambda each: random.expovariate(each.weight))[:_MAX_ATTEMPTS]

    async def _connect(self, client: Stream, instance: Instance) -> None:
        expected = self._certificates.build_uri(instance.service, instance.datacenter)
        server = TlsStream(self._certificates.client_context, server_name=_find_server_name(expected))
        async with asyncio.timeout(self._settings.connect_seconds):
            await server.connect(instance.address)
            try:
                uri = await server.read_peer_uri()
                if uri != expected:
                    raise OSError(f"the certificate is for {uri or 'no service'}, expected {expected}")
                client.link(server)
            finally:
                server.close_unless_linked()


def _find_server_name(uri: str) -> bytes | None:
    """Return the name by which a terminating gateway selects the service with this URI, if it is a valid host name."""
    identity = parse_uri(uri)
    if not isinstance(identity, ServiceIdentity):
        return None
    host = service_host(identity.trust_domain, identity.datacenter, identity.service)
    return host.encode() if HOST_NAME.fullmatch(host) and not host.startswith(".") else None


def _admit(client: Stream, open_streams: set[Stream], limit: int | None, certificates: Certificates) -> bool:
    is_admitted = certificates.is_current and client.join(open_streams, limit)
    if not is_admitted:
        reason = (
            f"the limit of {limit} open connections is reached" if limit and certificates.is_current else "see the last error"
        )
        _limited_log.warning("connection not admitted", reason=reason)
    return is_admitted


@asynccontextmanager
async def _listen(address: Address, create_stream: Callable[[], Stream]) -> AsyncIterator[None]:
    """Listen on `address` during the `with` block.

    If the address is not available, retry instead of failing, so that one occupied port does not stop the other listeners.
    """
    while True:
        try:
            server = await _create_server(address, create_stream)
            break
        except (OSError, ValueError) as error:
            _log.error("cannot listen, will retry", extra=fields(address=address, error=error, retry_seconds=_BIND_RETRY_SECONDS))
            await asyncio.sleep(_BIND_RETRY_SECONDS)
    try:
        yield
    finally:
        server.close()


async def _create_server(address: Address, create_stream: Callable[[], Stream]) -> asyncio.Server:
    loop = asyncio.get_running_loop()
    if not address.path:
        return await loop.create_server(create_stream, address.host, address.port, backlog=socket.SOMAXCONN)
    server = await loop.create_unix_server(create_stream, address.path, backlog=socket.SOMAXCONN, start_serving=False)
    if address.mode is not None:
        os.chmod(address.path, address.mode)
    await server.start_serving()
    return server


def _describe(error: OSError) -> str:
    """Return the text of an error. A timeout of asyncio has none."""
    return str(error) or "timeout"
