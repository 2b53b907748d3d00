"""Sources of the registration of a stream's proxy: the services of this agent, or the catalog.

A proxy without an agent, such as one of `consul-dataplane`, connects to a server and names its node in `node.metadata.node_name`.
If that is another node than the server's own, the registration comes from the catalog. A client agent ignores the name, as in
Consul (`agent/proxycfg-sources`). Both sources return the registration as it was written. The collector merges the central
settings into it, and watches them.

The two sources differ in what a proxy can do when its agent fails. A local proxy has no other agent, so its stream continues with
old data. A proxy from the catalog can move to another server, and the status `RESOURCE_EXHAUSTED` makes `consul-dataplane` do so.
Envoy keeps its configuration meanwhile. A server therefore uses that status for each problem that another server may not have.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Final, Protocol

from discovery.acl.identity import Identity
from discovery.acl.permissions import SERVICE, Access
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.features.mesh.envoy.inputs import CheckPaths
from discovery.local.services import LocalState
from discovery.model.records import NodeService
from discovery.tasks import OrderedSet, Pauses
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status

from .collector import get_service_name

# Client agents load this module too, so only the methods that run on a server import its packages.
if TYPE_CHECKING:
    from discovery.server.context import ServerContext

_log = RateLimitedLog(logging.getLogger("discovery.xds"), burst=10)

RETENTION_SECONDS: Final = 300.0
"""Time for which the queries of a closed stream continue, so that its proxy can restart while no server is reachable."""
_LOCAL_WAIT_SECONDS: Final = 300.0
_CATALOG_WAIT_SECONDS: Final = 10.0
"""Times for which a stream waits until its proxy is registered. Envoy then opens another stream."""
_ADMISSION_SECONDS: Final = 5.0
"""Time for which a new stream waits until the server is current. That is enough for an election."""
_OUTDATED_SECONDS: Final = 30.0
"""Time after which a lagging server closes its streams."""
_CHECK_SECONDS: Final = 1.0
"""Pause between two checks that a server with streams is current."""
_REPLY_SECONDS: Final = 2.0
"""Time in which the leader must confirm that."""
_RETRY_SECONDS: Final = 0.25

type Identify = Callable[[], Awaitable[Identity]]
"""Function that checks the token of a stream. Raises `GrpcError`."""


class Source(Protocol):
    """Registration of the proxy of one stream."""

    key: tuple[str, str]
    """Node and ID, which are equal for all streams of a proxy."""
    retention_seconds: float
    generation: int
    """Number that streams must have in common to share queries. It is set by `open`."""

    @property
    def token(self) -> str: ...

    def open(self, identify: Identify) -> AbstractAsyncContextManager[NodeService]:
        """Wait for the registration, and admit the stream until the context ends. Raises `GrpcError`.

        The caller must still check that the token may write the proxy's service.
        """

    async def find(self) -> NodeService | None:
        """Return the current registration, or None if there is none."""

    async def wait_for_change(self) -> None:
        """Return when the results of `find` or `find_checks` may have changed."""

    def find_checks(self, service: NodeService) -> CheckPaths:
        """Return the listeners for `Expose.Checks`."""


class LocalSource:
    """Implementation of `Source` for a service of this agent."""

    retention_seconds = RETENTION_SECONDS
    generation = 0

    def __init__(self, local: LocalState, access: AccessOptions, address: str, stream: Call, proxy_id: str) -> None:
        self.key = ("", proxy_id)
        self._local = local
        self._access = access
        self._address = address
        self._stream = stream
        self._id = proxy_id

    @property
    def token(self) -> str:
        return self._stream.metadata.token or self._access.tokens.default

    @asynccontextmanager
    async def open(self, identify: Identify) -> AsyncIterator[NodeService]:
        await identify()
        service = await _wait_for_proxy(self, _LOCAL_WAIT_SECONDS, lambda _: True)
        if service is None:
            raise GrpcError(Status.NOT_FOUND, "the proxy is not registered with this agent, register it or correct node.id")
        yield service

    async def find(self) -> NodeService | None:
        return self._local.registration(self._id)

    async def wait_for_change(self) -> None:
        await self._local.wait_for_service_change(self._id)

    def find_checks(self, service: NodeService) -> CheckPaths:
        if not (self._local.has_central_config or service.proxy.expose.checks):
            return CheckPaths(problem="of the defaults has no effect, set enable_central_service_config on the agent")
        return CheckPaths(self._local.list_exposed_checks(service.id), self._address)


class CatalogStreams:
    """Streams of a server for proxies from the catalog. It limits their number, and ends them if the server falls behind.

    `get_limit` returns `limits.xds_max_streams`. `start_task` runs a function until the agent stops.
    """

    def __init__(
        self,
        server: ServerContext,
        get_limit: Callable[[], int],
        is_leaving: Callable[[], bool],
        start_task: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        self.server = server
        self.generation = 1
        """Number that rises whenever the server is found not to be current.

        A query may have an old value for a while after the server has recovered, so later streams must not share it.
        """
        self._get_limit = get_limit
        self._is_leaving = is_leaving
        self._streams: OrderedSet[Call] = OrderedSet()
        self._has_streams = asyncio.Event()
        self._shares = Counter[Hashable]()
        self._current_at = 0.0
        """Start of the latest check that has succeeded."""
        self._retry_lock = asyncio.Lock()
        start_task(self._end_streams_when_outdated)

    async def wait_until_current(self) -> None:
        """Wait until the state has all writes that ended before this call. Raises `GrpcError`."""
        self._require_place()
        started = asyncio.get_running_loop().time()
        with suppress(TimeoutError):
            async with asyncio.timeout(_ADMISSION_SECONDS):
                if not await self._check_current():
                    # One stream retries for all. Callers need no token to wait here, and must not delay an election.
                    async with self._retry_lock:
                        while self._current_at <= started:
                            await self.server.replica.leadership.wait_for_change(_RETRY_SECONDS)
                            await self._check_current()
                return
        raise self._describe_outdated()

    @contextmanager
    def hold_place(self, stream: Call) -> Iterator[None]:
        """Count a stream in the limit of the server. Raises `GrpcError`."""
        self._require_place()
        self._streams.add(stream)
        self._has_streams.set()
        try:
            yield
        finally:
            self._streams.discard(stream)

    @contextmanager
    def hold_share(self, owner: str, key: str) -> Iterator[None]:
        """Count a stream in a share of three quarters of the places. `owner` describes it in errors. Raises `GrpcError`."""
        limit = max(1, self._get_limit() * 3 // 4)
        if self.server.identities.enabled and self._shares[owner, key] >= limit:
            raise _send_away(f"has {limit} streams for {owner}, which is three quarters of limits.xds_max_streams")
        with counting(self._shares, (owner, key)):
            yield

    def _require_place(self) -> None:
        if self._is_leaving():
            raise _send_away("is stopping")
        if len(self._streams) >= (limit := self._get_limit()):
            raise _send_away(f"has reached its limit of {limit} streams (limits.xds_max_streams)")

    async def _check_current(self) -> bool:
        """Return whether the leader confirms that the state is current. Concurrent calls share one request."""
        from discovery.replication.condition import Condition

        started = asyncio.get_running_loop().time()
        is_current = False
        with suppress(TimeoutError, DiscoveryError):
            async with asyncio.timeout(_REPLY_SECONDS):
                is_current = await self.server.dispatcher.confirm_consistency()
        is_current &= self.server.replica.freshness.condition is Condition.CURRENT
        if is_current:
            self._current_at = max(self._current_at, started)
        else:
            self.generation += 1
        return is_current

    def _describe_outdated(self) -> GrpcError:
        reason = self.server.replica.freshness.condition.reason or "no leader confirms its state"
        return _send_away(f"may have old intentions, because {reason}")

    async def _end_streams_when_outdated(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            if not self._streams:
                self._has_streams.clear()
                await self._has_streams.wait()
            await asyncio.sleep(_CHECK_SECONDS)
            if self._is_leaving():
                await self._end_streams(_send_away("is stopping"))
            elif not await self._check_current() and clock() - self._current_at > _OUTDATED_SECONDS:
                await self._end_streams(self._describe_outdated())

    async def _end_streams(self, error: GrpcError) -> None:
        _log.warning("xDS streams of proxies without an agent are ended", streams=len(self._streams), reason=str(error))
        pauses = Pauses()
        for stream in list(self._streams):
            stream.fail(error)
            await pauses.pause_if_due()


class CatalogSource:
    """Implementation of `Source` for a service in the catalog. It reads the store of this server."""

    retention_seconds = 0.0
    """No new stream is admitted without a leader, so retained queries would be of no use."""

    def __init__(self, streams: CatalogStreams, stream: Call, node: str, proxy_id: str) -> None:
        self.key = (fold(node), fold(proxy_id))
        self.generation = 0
        self._streams = streams
        self._server = streams.server
        self._stream = stream

    @property
    def token(self) -> str:
        """The caller's own token. The server's default token is not for the proxies of other machines."""
        return self._stream.metadata.token

    @asynccontextmanager
    async def open(self, identify: Identify) -> AsyncIterator[NodeService]:
        streams = self._streams
        try:
            # An old state may be missing the token too, and `UNAUTHENTICATED` would not make the proxy move.
            await streams.wait_until_current()
            identity = await identify()
            if not identity.authorizer.allows_any(Access.WRITE, [SERVICE]):
                raise GrpcError(
                    Status.PERMISSION_DENIED, "Permission denied: the token does not have 'service:write' on any service"
                )
            # Each login creates another token, but with the same permissions.
            with streams.hold_share("tokens with these permissions", identity.authorizer.actual.key):
                service = await self._wait_for_writable(identity)
                with streams.hold_place(self._stream), streams.hold_share("this service", fold(get_service_name(service))):
                    self.generation = streams.generation
                    yield service
        except DiscoveryError as error:
            raise _send_away(f"cannot read its state: {error.text}") from None
        except GrpcError as error:
            if error.status is Status.UNAVAILABLE:
                raise _send_away(f"cannot check the token: {error}") from None
            raise

    async def _wait_for_writable(self, identity: Identity) -> NodeService:
        """Return the registration. A missing proxy and a forbidden one cause the same error after the same time."""

        def is_writable(service: NodeService) -> bool:
            return identity.authorizer.allows(SERVICE, Access.WRITE, get_service_name(service))

        if service := await _wait_for_proxy(self, _CATALOG_WAIT_SECONDS, is_writable):
            return service
        missing = "the catalog has no such proxy (node.id) on this node (node.metadata.node_name)"
        if identity.authorizer.allows_all(SERVICE, Access.WRITE):
            raise GrpcError(Status.NOT_FOUND, f"{missing}, register it or correct these names")
        if service := await self.find():
            # This records the name for `discovery acl denials`.
            with suppress(DiscoveryError):
                identity.require_stored(SERVICE, Access.WRITE, get_service_name(service))
        raise GrpcError(Status.PERMISSION_DENIED, f"{missing}, or the token does not have 'service:write' on its service")

    async def find(self) -> NodeService | None:
        return await self._server.reader.read(lambda store: store.catalog.find_service(*self.key))

    async def wait_for_change(self) -> None:
        from discovery.state.catalog.writes import instance_topic

        await self._server.reader.wait_for_change([instance_topic(self.key)])

    def find_checks(self, _service: NodeService) -> CheckPaths:
        return CheckPaths(problem="has no effect without an agent, use Expose.Paths")


async def _wait_for_proxy(source: Source, seconds: float, is_wanted: Callable[[NodeService], bool]) -> NodeService | None:
    """Return the registration as soon as it is wanted, or None after `seconds`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while (service := await source.find()) is None or not is_wanted(service):
                if service is None:
                    _log.info("proxy is not registered, its xDS stream waits", proxy=source.key[1][:200])
                await source.wait_for_change()
            return service
    return None


def _send_away(problem: str) -> GrpcError:
    return GrpcError(Status.RESOURCE_EXHAUSTED, f"this server {problem}; use another server")


@contextmanager
def counting(counts: Counter[Hashable], key: Hashable) -> Iterator[None]:
    """Add 1 to a count until the context ends."""
    counts[key] += 1
    try:
        yield
    finally:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
