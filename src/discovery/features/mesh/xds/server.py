"""xDS streams of Envoy proxies. Each stream checks its token, and sends an update whenever one of its inputs changes.

The first request of a stream names its proxy. `sources.py` finds the registration, at this agent or in the catalog.

The gRPC port has a memory budget, and closes the largest connection when that is exceeded. A stream counts towards the budget
only with the memory that a client can cause at will: a stream that is not authorized yet, names that the agent does not know, and
additional streams for the same proxy. A proxy's own resources do not count. Otherwise a caller without a token could fill the
budget, and so make the port close the connection of a large proxy.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from discovery.acl.identity import Identity, TokenUnknown, is_lasting_refusal
from discovery.acl.permissions import SERVICE, Access
from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.features.mesh.envoy.inputs import MESH_GATEWAY, TERMINATING, Resources
from discovery.features.mesh.support import find_kind_refusal
from discovery.local.services import LocalState
from discovery.model.lookups import LookupCounter
from discovery.model.records import NodeService
from discovery.tasks import BackgroundTasks, Pauses
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status

from .collector import Build, Collector, get_service_name
from .messages import (
    LISTENERS,
    SECRETS,
    Request,
    Snapshot,
    decode_request,
    encode_resources,
    encode_response,
    measure_names,
    measure_snapshot,
    read_metadata,
)
from .queries import QuerySet, SharedQueries
from .reads import Caller, DnsRules
from .sources import CatalogSource, CatalogStreams, LocalSource, Source, counting
from .subscriptions import Subscriptions
from .turns import build_in_thread, charge_to_xds, wait_for_turn
from .uses import OpenUses

if TYPE_CHECKING:
    from .shedding import StreamShedder

_log = logging.getLogger("discovery.xds")
_limited_log = RateLimitedLog(_log, burst=10)

_FIRST_REQUEST_SECONDS: Final = 300.0
TOKEN_CHECK_SECONDS: Final = 60.0
"""Interval at which a stream checks its token again.

No watch reports that a token has expired, or that it has changed in the primary datacenter without being replicated.
"""
SESSION_BYTES: Final = 16 * 1024
"""Estimated memory of the tasks and tables of a stream."""
_LOADING_SECONDS: Final = 3.0
"""Time for which a new stream waits for slow upstreams, before it sends the other resources."""
_GATEWAY_LOADING_SECONDS: Final = 20.0
_MAX_PAUSE_SECONDS: Final = 1.0


class XdsServer(NamedTuple):
    """Objects that all streams share."""

    caller: Caller
    local: LocalState
    catalog: CatalogStreams | None
    """None on a client agent."""
    identities: Identities
    access: AccessOptions
    advertise_address: str
    dns: Callable[[], DnsRules]
    is_leaving: Callable[[], bool]
    queries: SharedQueries
    query_counts: Counter[str]
    """Number of queries that gRPC clients have started, by the accessor of their token."""
    stream_counts: Counter[Hashable]
    """Number of authorized streams, by the node and ID of their proxy."""
    lookups: LookupCounter | None
    shedder: StreamShedder | None
    """None on a client agent."""


async def serve(server: XdsServer, stream: Call) -> None:
    """Serve a call of `DeltaAggregatedResources`. Raises `GrpcError`."""
    try:
        await _Session(server, stream).run()
    except GrpcError as error:
        _limited_log.warning("xDS stream rejected", error=str(error))
        raise


async def receive_requests(stream: Call, handle: Callable[[bytes], None]) -> None:
    """Pass each request to `handle`. A client that does not read its responses cannot cause further ones."""
    pauses = Pauses()
    while (message := await stream.receive()) is not None:
        handle(message)
        # An idle stream must not keep its last request.
        del message
        await stream.drain()
        await pauses.pause_if_due()


def decrement(counts: Counter[str], key: str) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]


class _Session:
    """Stream of one proxy."""

    def __init__(self, server: XdsServer, stream: Call) -> None:
        self._server = server
        self._stream = stream
        self._queries = QuerySet(server.queries)
        self._uses = None if server.lookups is None else OpenUses(server.lookups, stream.client)
        self._subscriptions = Subscriptions()
        self._snapshot: Snapshot = {}
        self._is_complete = False
        self._loading_ends = 0.0
        """Time until which the first update waits for the results of new queries. It is 0 once that update has been sent."""
        self._problems: set[str] = set()
        self._is_duplicate = False
        self._own_bytes = SESSION_BYTES
        """Memory that counts in the budget besides the names."""

    async def run(self) -> None:
        self._count_memory()
        self._source = await self._select_source()
        async with self._source.open(self._identify) as self._service:
            await self._authorize(self._service)
            _log.debug("proxy connected", extra=fields(proxy=self._service.id))
            self._is_duplicate = self._source.key in self._server.stream_counts
            with counting(self._server.stream_counts, self._source.key):
                await self._run_loops()

    async def _run_loops(self) -> None:
        tasks = BackgroundTasks()
        retention_seconds = self._source.retention_seconds
        try:
            loops = (self._watch_registration(), receive_requests(self._stream, self._handle), self._update_on_changes())
            started = [tasks.spawn(charge_to_xds(loop), expected=(DiscoveryError, GrpcError)) for loop in loops]
            await next(asyncio.as_completed(started))
        except GrpcError as error:
            if error.status is Status.UNAUTHENTICATED:
                # The queries have the deleted token, so they could only fail.
                retention_seconds = 0
            raise
        finally:
            try:
                await tasks.cancel_all()
                await wait_for_turn()
            finally:
                self._queries.close(retention_seconds)
                if self._uses is not None:
                    self._uses.close()

    def _count_memory(self) -> None:
        self._stream.hold(self._own_bytes + self._subscriptions.measure_unknown(self._snapshot))

    # --- Registration and token ---------------------------------------------------------------------------------------

    async def _select_source(self) -> Source:
        """Record the first request, and return the source of the proxy that it names."""
        server = self._server
        try:
            async with asyncio.timeout(_FIRST_REQUEST_SECONDS):
                request = decode_request(await self._stream.receive() or b"")
        except TimeoutError:
            raise GrpcError(Status.DEADLINE_EXCEEDED, "the stream has no request, expected one with node.id") from None
        if not request.proxy_id:
            raise GrpcError(Status.INVALID_ARGUMENT, "node.id is empty, expected the service ID of the proxy")
        node = read_metadata(request.metadata, "node_name") if server.catalog else ""
        self._subscriptions.apply(request)
        self._own_bytes += measure_names([request.proxy_id, node])
        self._count_memory()
        if server.catalog and node and fold(node) != fold(server.caller.node):
            return CatalogSource(server.catalog, self._stream, node, request.proxy_id)
        return LocalSource(server.local, server.access, server.advertise_address, self._stream, request.proxy_id)

    async def _watch_registration(self) -> None:
        while True:
            await self._source.wait_for_change()
            self._queries.changed.set()

    async def _identify(self, writable_service: str = "") -> Identity:
        try:
            identity = await self._server.identities.resolve(self._source.token)
            if writable_service:
                identity.require_stored(SERVICE, Access.WRITE, writable_service)
        except TokenUnknown as error:
            raise GrpcError(Status.UNAUTHENTICATED, error.text) from None
        except DiscoveryError as error:
            raise GrpcError(Status.PERMISSION_DENIED if is_lasting_refusal(error) else Status.UNAVAILABLE, error.text) from None
        return identity

    async def _authorize(self, service: NodeService) -> Identity:
        identity = await self._identify(get_service_name(service))
        if refusal := find_kind_refusal(service.kind):
            raise GrpcError(Status.INVALID_ARGUMENT, f"{service.id}: {refusal}")
        return identity

    # --- Requests and responses ---------------------------------------------------------------------------------------

    def _handle(self, message: bytes) -> None:
        request = decode_request(message)
        if request.error is not None:
            self._log_rejection(request)
        self._subscriptions.apply(request)
        self._send_responses()

    def _log_rejection(self, request: Request) -> None:
        # Envoy's error may quote the resource.
        error = "see the log of the proxy" if request.type == SECRETS else str(request.error)[:2000]
        has_logs = request.type == LISTENERS and any(each.fallback for each in self._snapshot.get(LISTENERS, {}).values())
        _limited_log.error(
            "proxy rejected its configuration, the listener is sent without access logs, and closed if that fails too"
            if has_logs
            else "proxy rejected its configuration, the affected traffic is rejected",
            proxy=self._service.id,
            type=request.type[:100],
            error=error,
        )

    def _send_responses(self) -> None:
        if self._snapshot:
            for response in self._subscriptions.take_responses(self._snapshot, is_complete=self._is_complete):
                self._stream.send(encode_response(response))
        self._count_memory()

    # --- Updates ------------------------------------------------------------------------------------------------------

    async def _update_on_changes(self) -> None:
        loop = asyncio.get_running_loop()
        changed = self._queries.changed
        caller: Caller | None = None
        while True:
            await wait_for_turn()
            has_changed = changed.is_set()
            previous = caller
            changed.clear()
            # A proxy that is deregistered but still runs must continue to receive intentions.
            self._service = await self._source.find() or self._service
            identity = await self._authorize(self._service)
            token = self._source.token
            generation = self._source.generation
            caller = self._server.caller._replace(token=token, permissions=identity.authorizer.key, generation=generation)
            if caller != previous:
                self._loading_ends = loop.time() + (_GATEWAY_LOADING_SECONDS if self._has_one_listener else _LOADING_SECONDS)
            unsubscribe = self._server.identities.on_change(token, changed.set)
            try:
                if has_changed or self._loading_ends:
                    started = loop.time()
                    await self._update(caller, identity, may_wait=started < self._loading_ends)
                    # A proxy with many upstreams would otherwise occupy the agent while their instances keep changing.
                    await asyncio.sleep(min(2 * (loop.time() - started), _MAX_PAUSE_SECONDS))
                idle_seconds = TOKEN_CHECK_SECONDS if self._server.identities.enabled else None
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LOADING_SECONDS if self._loading_ends else idle_seconds):
                        await changed.wait()
            finally:
                unsubscribe()

    @property
    def _has_one_listener(self) -> bool:
        """Whether all services share a listener, so that an update without one of them ends its connections."""
        return self._service.kind in (TERMINATING, MESH_GATEWAY)

    async def _update(self, caller: Caller, identity: Identity, *, may_wait: bool) -> None:
        if self._server.shedder is not None and not self._stream.has_responded:
            self._server.shedder.require_memory()
        self._queries.mark_unused()
        collector = Collector(self._queries, caller, identity.authorizer, self._service, access=self._server.access)
        if self._uses is not None:
            collector.uses = {}
        build = await collector.collect(self._server.dns().domains, self._source.find_checks(self._service))
        if self._uses is not None and collector.uses is not None:
            is_complete = build is not None and collector.is_complete
            self._uses.update(
                collector.uses, identity.known_accessor, is_loading=self._queries.is_loading(), is_complete=is_complete
            )
        problems = {*collector.problems, *(f"query failed, will retry: {error}" for error in self._queries.list_errors())}
        if build is not None and not (may_wait and self._is_loading(collector)):
            self._queries.release_unused()
            self._snapshot, found = await build_in_thread(_encode, build, self._snapshot)
            self._is_complete = collector.is_complete or not self._snapshot[LISTENERS]
            self._loading_ends = 0.0
            self._own_bytes = SESSION_BYTES + measure_snapshot(self._snapshot) if self._is_duplicate else 0
            self._send_responses()
            problems.update(found)
        for problem in sorted(problems - self._problems):
            _log.warning("proxy is not fully configured", extra=fields(proxy=self._service.id, reason=problem))
        self._problems = problems

    def _is_loading(self, collector: Collector) -> bool:
        is_reading = self._queries.is_loading() or collector.budget.has_waiting
        return is_reading or (self._has_one_listener and not collector.is_complete)


def _encode(build: Build, previous: Snapshot) -> tuple[Snapshot, list[str]]:
    """Return the encoded resources and their problems."""
    try:
        resources = build()
    except ValueError as error:
        # With its previous resources, the proxy would also continue with its previous intentions.
        resources = Resources(problems=[f"all traffic is rejected: {error}"])
    return encode_resources(resources, previous), resources.problems
