"""xDS streams of gRPC clients that resolve `xds:///NAME` at the agent, and then call the instances without a proxy.

A client requests the listener NAME, then the clusters of its routes, and then their endpoints. It uses the variant "state of the
world" of xDS: each request lists all wanted names of a type, and a listener or cluster that a response omits is deleted. All
streams with the same token and name share one set of encoded resources.

When its stream fails, a client keeps using its last resources. So ending the stream cannot take instances away from it, and
errors are handled in three ways:

- If the client has no resources yet, the error ends the stream. The client's calls then fail with the text of that error.
- If a read is rejected later, the stream stays open, and sends resources without instances.
- If no server is reachable later, nothing changes.

Since a stream with a rejected token can stay open, all its memory counts towards the budget of the gRPC port. Queries outlive
their streams, so they have a limit of their own, of which each token gets a share.
"""

import asyncio
import logging
import math
import re
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.identity import TokenUnknown, is_lasting_refusal
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.dns.names import ServiceLookup, Zones, classify
from discovery.features.mesh.chains.records import ChainTarget
from discovery.features.mesh.envoy.inputs import Destination, Endpoint
from discovery.features.mesh.envoy.proxyless import build_closed_resources, build_cluster, build_resources, get_timeout_margin
from discovery.model.lookups import Use
from discovery.tasks import BackgroundTasks, Pauses
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.grpc.calls import Call
from discovery.validation.dns_names import parse_name
from discovery.wire.grpc import GrpcError, Status

from . import reads
from .budget import TargetBudget, TooManyTargets
from .messages import (
    CLUSTERS,
    ENDPOINTS,
    LISTENERS,
    Request,
    Resource,
    Snapshot,
    add_name,
    decode_full_request,
    encode_full_response,
    encode_resource,
    encode_resources,
    measure_names,
    measure_snapshot,
)
from .queries import Query, QuerySet
from .server import SESSION_BYTES, TOKEN_CHECK_SECONDS, XdsServer, decrement, receive_requests
from .sources import RETENTION_SECONDS
from .turns import build_in_thread
from .uses import OpenUses, describe_upstream

_log = RateLimitedLog(logging.getLogger("discovery.xds"), burst=10)

MAX_LISTENERS: Final = 100
"""Maximum number of names that one stream can resolve. Current clients open a stream for each name."""
_MAX_CLUSTERS: Final = 1000
_MAX_NAME_LENGTH: Final = 2048
_MAX_TOTAL_LENGTH: Final = 256 * 1024
"""Maximum total length of the names in one request."""
_MAX_QUERIES: Final = 30_000
"""Limit for the queries of all gRPC clients. A name needs two, and one for each target of its chain."""
_RESERVED_QUERIES: Final = 10_000
_SMALL_SHARE: Final = 100
"""A token with at least `_SMALL_SHARE` queries cannot use the reserved ones."""
_FORMER_CLUSTER: Final = encode_resource(CLUSTERS, build_cluster(""))
_NAME: Final = re.compile(r"[\w-]{1,128}(\.[\w-]{1,128}){0,9}\.?", re.ASCII)
_RETRY_SECONDS: Final = 1.0
_REFUSAL_SECONDS: Final = 5.0
"""Time between two checks of a rejected name. Nothing reports that an unknown token has been created."""
_UNNAMED_SECONDS: Final = 5.0
"""Time for which a stream may name no listener. A client that reconnects may ask for its clusters first."""
_WAITING_SECONDS: Final = 5.0
"""Time for which the calls of a new client wait for the servers, before they fail."""
_RECONNECT_SECONDS: Final = 30.0
"""Time after a reconnection in which a client keeps its instances even if none is healthy.

The agent may have restarted, and must first register and check them again.
"""


class _TooManyQueries(DiscoveryError):
    """Error for a query whose token has used up its share of the queries."""


def _acquire_query(counts: Counter[str], accessor: str) -> Callable[[], None]:
    """Count a new query for a token, and return the function to call when the query ends. Raises `_TooManyQueries`.

    A token may start a query as long as it has fewer queries than remain free. So it can use half of what other tokens have left.
    """
    free = _MAX_QUERIES - counts.total()
    if free <= 0:
        raise _TooManyQueries(f"the gRPC clients of this agent have reached the limit of {_MAX_QUERIES} queries, share tokens")
    if counts[accessor] >= (share := max(free - _RESERVED_QUERIES, _SMALL_SHARE)):
        raise _TooManyQueries(f"the token has reached its share of {share} queries at this agent, resolve fewer names with it")
    counts[accessor] += 1
    return partial(decrement, counts, accessor)


class _Resolution(NamedTuple):
    """Encoded resources of a name. `empty` has the clusters without an instance."""

    snapshot: Snapshot
    empty: frozenset[str] = frozenset()
    problems: frozenset[str] = frozenset()
    uses: tuple[tuple[Use, bool], ...] = ()
    """Targets of the chain, each with whether it has instances."""


def parse_lookup(name: str, domain: str, alt_domain: str = "") -> ServiceLookup:
    """Return what a name selects: a service, or its DNS name with or without a domain. Raises `InvalidRequest`."""
    labels = name.removesuffix(".").split(".")
    zones = Zones(parse_name(domain), parse_name(alt_domain))
    if _NAME.fullmatch(name):
        if len(labels) == 1:
            return ServiceLookup(labels[0])
        full = tuple(label.encode() for label in labels)
        lookup = classify(full if zones.find(full) else (*full, *zones.primary), zones)
        if isinstance(lookup, ServiceLookup) and not (lookup.connect or lookup.ingress or lookup.peer):
            # DNS disregards the letter case, but the rules of a token do not.
            spelling = next((label for label in reversed(labels) if label.lower() == lookup.service), lookup.service)
            return replace(lookup, service=spelling)
    raise InvalidRequest(f"cannot resolve {name[:100]!r}, expected xds:///SERVICE or xds:///[TAG.]SERVICE.service[.DATACENTER]")


async def _resolve(
    queries: QuerySet,
    previous: _Resolution | None,
    caller: reads.Caller,
    name: str,
    rules: reads.DnsRules,
    reads_nodes: bool,
    timeout_margin: float,
) -> _Resolution | None:
    """Return the resources of a name, or None while they are unknown. Raises `DiscoveryError` if that is due to an error."""
    lookup = parse_lookup(name, *rules.domains)
    sized = queries.watch(reads.read_chain, caller, lookup.service, reads.Overrides(lookup.datacenter)).get()
    if sized is None:
        return None
    chain = sized.chain

    def watch_instances(target: ChainTarget) -> Query[list[Endpoint]]:
        own = replace(lookup, service=target.service, datacenter=target.datacenter)
        return reads.watch_if_known(
            queries, caller, target.datacenter, lambda: queries.watch(reads.read_instances, caller, own, target.subset, rules)
        )

    targets = {key: watch_instances(target) for key, target in chain.targets.items() if not target.peer}
    endpoints: dict[str, list[Endpoint] | None] = {key: targets[key].value if key in targets else [] for key in chain.targets}
    primaries = [targets.get(node.resolver.target) for node in chain.nodes.values() if node.resolver]
    # A failover target must not get calls only because it has replied first.
    if previous is None and any(query and query.value is None and query.error is None for query in primaries):
        return None
    problems = {f"query failed, will retry: {error}" for error in queries.list_errors()}
    problems |= {f"{key} is not used: a service of a cluster peer needs a proxy" for key in chain.targets.keys() - targets.keys()}
    destination = Destination(chain, endpoints)
    resolution = await build_in_thread(_build, name, destination, timeout_margin, previous)
    if resolution.empty and not reads_nodes:
        problems.add("no healthy instance is visible; the token needs service:read on the services, and node:read on their nodes")
    problems |= resolution.problems
    for problem in sorted(problems - (previous.problems if previous else set())):
        _log.warning("name for gRPC clients is not fully resolved", name=name, reason=problem)
    if previous is None and not resolution.snapshot[ENDPOINTS]:
        for query in targets.values():
            query.get()
        return None
    uses = tuple(
        (describe_upstream(caller.datacenter, each.service, each.datacenter, "", tag=lookup.tag), bool(endpoints[key]))
        for key, each in chain.targets.items()
        if key in targets
    )
    return resolution._replace(problems=frozenset(problems), uses=uses)


def _build(name: str, destination: Destination, timeout_margin: float, previous: _Resolution | None) -> _Resolution:
    try:
        resources = build_resources(name, destination, timeout_margin)
    except ValueError as error:
        resources = build_closed_resources(name)
        resources.problems.append(f"all calls fail: {error}")
    snapshot = encode_resources(resources, previous.snapshot if previous else {})
    empty = frozenset(cluster for cluster, content in resources.endpoints.items() if not content.get("endpoints"))
    return _Resolution(snapshot, empty, frozenset(resources.problems))


class _Subscription:
    """State of one type. `versions` has the wanted names, each with the version that this stream has sent, or an empty text."""

    def __init__(self) -> None:
        self.versions: dict[str, str] = {}
        self.pending_nonce = ""


async def serve(server: XdsServer, stream: Call) -> None:
    """Serve a call of `StreamAggregatedResources`. Raises `GrpcError`."""
    try:
        await _Session(server, stream).run()
    except GrpcError as error:
        _log.warning("xDS stream of a gRPC client rejected", client=stream.client, error=str(error))
        raise


class _Session:
    """Stream of one client."""

    def __init__(self, server: XdsServer, stream: Call) -> None:
        self._server = server
        self._stream = stream
        self._queries = QuerySet(server.queries)
        self._uses = None if server.lookups is None else OpenUses(server.lookups, stream.client)
        self._accessor = ""
        self._subscriptions = {kind: _Subscription() for kind in (LISTENERS, CLUSTERS, ENDPOINTS)}
        self._resolutions: dict[str, _Resolution] = {}
        self._errors: dict[str, DiscoveryError] = {}
        self._nonces = map(str, count(1))
        self._own_token = stream.metadata.token
        self._timeout_margin = 0.0
        self._has_resources = False
        self._keeps_instances_until = 0.0
        self._waits_until = asyncio.get_running_loop().time() + _WAITING_SECONDS
        self._needs_listener_at = asyncio.get_running_loop().time() + _UNNAMED_SECONDS
        self._has_request = False
        self._own_bytes = SESSION_BYTES
        """Memory that counts in the budget besides the names."""

    async def run(self) -> None:
        self._count_memory()
        tasks = BackgroundTasks()
        try:
            loops = (receive_requests(self._stream, self._handle), self._update_on_changes())
            await next(asyncio.as_completed([tasks.spawn(loop, expected=(GrpcError,)) for loop in loops]))
        finally:
            self._queries.close(RETENTION_SECONDS if self._resolutions else 0)
            if self._uses is not None:
                self._uses.close()
            await tasks.cancel_all()

    def _count_memory(self) -> None:
        names = sum(measure_names(each.versions) for each in self._subscriptions.values())
        self._stream.hold(self._own_bytes + names + len(self._own_token))

    def _handle(self, message: bytes) -> None:
        self._apply(decode_full_request(message))
        self._count_memory()
        self._send_responses()

    def _apply(self, request: Request) -> None:
        self._own_token = self._own_token or request.token
        if len(self._own_token) > _MAX_NAME_LENGTH:
            raise GrpcError(Status.INVALID_ARGUMENT, f"the token is too long, expected at most {_MAX_NAME_LENGTH} characters")
        if not self._has_request:
            self._has_request = True
            self._queries.changed.set()
        # Only the first request of a stream must describe the client.
        self._timeout_margin = self._timeout_margin or get_timeout_margin(request.user_agent)
        if (subscription := self._subscriptions.get(request.type)) is None:
            return
        if len(request.subscribe) > (limit := MAX_LISTENERS if request.type == LISTENERS else _MAX_CLUSTERS):
            raise GrpcError(
                Status.RESOURCE_EXHAUSTED, f"the client names {len(request.subscribe)} resources, expected at most {limit}"
            )
        if any(len(name) > _MAX_NAME_LENGTH for name in request.subscribe):
            raise GrpcError(Status.INVALID_ARGUMENT, f"a name is too long, expected at most {_MAX_NAME_LENGTH} characters")
        if (length := sum(map(len, request.subscribe))) > _MAX_TOTAL_LENGTH:
            text = f"the names of the resources have {length} characters, expected at most {_MAX_TOTAL_LENGTH}"
            raise GrpcError(Status.RESOURCE_EXHAUSTED, text)
        if request.error is not None:
            _log.error(
                "gRPC client rejected an update, and continues without it", client=self._stream.client, error=request.error[:2000]
            )
        if request.has_resources and not self._has_resources:
            self._has_resources = True
            self._keeps_instances_until = asyncio.get_running_loop().time() + _RECONNECT_SECONDS
        if request.type == LISTENERS and subscription.versions.keys() != set(request.subscribe):
            self._needs_listener_at = math.inf if request.subscribe else asyncio.get_running_loop().time() + _UNNAMED_SECONDS
            self._queries.changed.set()
        subscription.versions = {name: subscription.versions.get(name, "") for name in request.subscribe}
        if request.nonce == subscription.pending_nonce:
            subscription.pending_nonce = ""

    def _send_responses(self) -> None:
        # An agent that leaves takes its instances out of the catalog, although they continue to run.
        if self._server.is_leaving():
            return
        names = self._subscriptions[LISTENERS].versions
        resolutions = [self._resolutions[name] for name in names if name in self._resolutions]
        for kind, subscription in self._subscriptions.items():
            if subscription.pending_nonce or not resolutions or (kind != ENDPOINTS and len(resolutions) < len(names)):
                continue
            if resources := self._select_due(kind, subscription.versions, resolutions):
                subscription.versions |= {name: resource.version for name, resource in resources.items()}
                subscription.pending_nonce = next(self._nonces)
                self._has_resources = True
                self._stream.send(encode_full_response(kind, subscription.pending_nonce, resources.values()))

    def _select_due(self, kind: str, versions: Mapping[str, str], resolutions: list[_Resolution]) -> dict[str, Resource]:
        known = {name: resource for resolution in resolutions for name, resource in resolution.snapshot[kind].items()}
        changed = {name: known[name] for name, version in versions.items() if name in known and known[name].version != version}
        if kind == ENDPOINTS:
            if asyncio.get_running_loop().time() >= self._keeps_instances_until:
                return changed
            return {
                name: each for name, each in changed.items() if versions[name] or not any(name in r.empty for r in resolutions)
            }
        if not changed and all(versions.values()):
            return {}
        # Calls still use a cluster that the routes have left, until the client no longer asks for it.
        return {name: known.get(name) or add_name(_FORMER_CLUSTER, name) for name in versions}

    async def _update_on_changes(self) -> None:
        changed = self._queries.changed
        identities = self._server.identities
        await self._wait_for_change()
        while True:
            changed.clear()
            token = self._own_token or self._server.access.tokens.default
            unsubscribe = identities.on_change(token, changed.set)
            try:
                await self._update(token)
                self._send_responses()
                await self._wait_for_change()
            finally:
                unsubscribe()

    async def _wait_for_change(self) -> None:
        """Wait until an update is due. Raises `GrpcError` if the stream has named no listener for too long."""
        clock = asyncio.get_running_loop().time
        seconds = _REFUSAL_SECONDS if self._errors else TOKEN_CHECK_SECONDS
        if any(_get_status(error) == Status.UNAVAILABLE for error in self._errors.values()):
            seconds = _RETRY_SECONDS
        if clock() < self._keeps_instances_until:
            seconds = min(seconds, max(self._keeps_instances_until - clock(), _RETRY_SECONDS))
        with suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, self._needs_listener_at - clock())):
                await self._queries.changed.wait()
        if clock() >= self._needs_listener_at:
            raise GrpcError(
                Status.INVALID_ARGUMENT, f"the client names no listener, expected one within {_UNNAMED_SECONDS:.0f} s"
            )

    async def _update(self, token: str) -> None:
        try:
            errors = await self._read(token)
        except _TooManyQueries as refusal:
            self._queries.close()
            raise GrpcError(Status.RESOURCE_EXHAUSTED, refusal.text) from None
        names = self._subscriptions[LISTENERS].versions
        self._resolutions = {name: self._resolutions[name] for name in names if name in self._resolutions}
        if errors and not self._has_resources and errors.keys() == names.keys():
            error = next(iter(errors.values()))
            if _get_status(error) != Status.UNAVAILABLE or asyncio.get_running_loop().time() >= self._waits_until:
                raise GrpcError(_get_status(error), error.text)
        pauses = Pauses()
        for name, error in errors.items():
            if str(error) == str(self._errors.get(name)):
                continue
            await pauses.pause_if_due()
            if _get_status(error) != Status.UNAVAILABLE:
                self._resolutions[name] = _Resolution(encode_resources(build_closed_resources(name), {}))
            _log.warning("name for a gRPC client is not resolved", client=self._stream.client, name=name[:100], error=error.text)
        self._errors = errors
        # The resources of the other names belong to their queries.
        refused = {name for name, error in errors.items() if _get_status(error) != Status.UNAVAILABLE}
        closed = sum(measure_snapshot(self._resolutions[name].snapshot) for name in refused & self._resolutions.keys())
        is_served = bool(self._resolutions.keys() - refused)
        self._own_bytes = closed + measure_names([error.text for error in errors.values()]) + (0 if is_served else SESSION_BYTES)
        self._count_memory()

    async def _read(self, token: str) -> dict[str, DiscoveryError]:
        """Take the latest resources of each name. Return the errors of those that have none. Raises `_TooManyQueries`."""
        server = self._server
        errors = {}
        try:
            identity = await server.identities.resolve(token)
        except DiscoveryError as error:
            if is_lasting_refusal(error):
                self._queries.close()
                if self._uses is not None:
                    self._uses.close()
                if not self._has_resources:
                    raise GrpcError(_get_status(error), error.text) from None
            elif self._uses is not None:
                self._update_uses(self._uses)
            return dict.fromkeys(self._subscriptions[LISTENERS].versions, error.with_traceback(None))
        authorizer = identity.authorizer
        rules = server.dns()
        caller = server.caller._replace(token=token, permissions=authorizer.key)
        names = self._subscriptions[LISTENERS].versions
        self._queries.acquire = partial(_acquire_query, server.query_counts, identity.accessor_id)
        self._queries.mark_unused()
        budget = TargetBudget(self._queries, caller)
        for name in names:
            # The servers check this too. But all clients share the limit for queries, so a rejected name must not start one.
            try:
                lookup = parse_lookup(name, *rules.domains)
                identity.require(SERVICE, Access.READ, lookup.service)
            except DiscoveryError as error:
                errors[name] = error.with_traceback(None)
                continue
            try:
                chain = budget.watch_chain(lookup.service, reads.Overrides(lookup.datacenter))
            except TooManyTargets as error:
                errors[name] = InvalidRequest(str(error))
                continue
            if chain is None or chain.is_loading:
                continue
            reads_nodes = authorizer.allows_all(NODE, Access.READ)
            query = self._queries.derive(_resolve, caller, name, rules, reads_nodes, self._timeout_margin)
            if isinstance(query.error, _TooManyQueries):
                raise _TooManyQueries(query.error.text)
            if query.value is not None:
                self._resolutions[name] = query.value
            elif query.error is not None:
                errors[name] = query.error
        self._queries.release_unused()
        if self._uses is not None:
            self._accessor = identity.known_accessor
            self._update_uses(self._uses)
        return errors

    def _update_uses(self, open_uses: OpenUses) -> None:
        """Count each name that the client asks for, even if it cannot be resolved, and the targets to which it leads."""
        uses: dict[Use, bool] = {}
        for name in self._subscriptions[LISTENERS].versions:
            with suppress(InvalidRequest):
                lookup = parse_lookup(name, *self._server.dns().domains)
                asked = describe_upstream(self._server.caller.datacenter, lookup.service, lookup.datacenter, "", tag=lookup.tag)
                for use, found in ((asked, False), *(self._resolutions[name].uses if name in self._resolutions else ())):
                    uses[use] = found or uses.get(use, False)
        open_uses.update(uses, self._accessor, is_loading=self._queries.is_loading(), is_complete=True)


def _get_status(error: DiscoveryError) -> Status:
    if is_lasting_refusal(error):
        return Status.UNAUTHENTICATED if isinstance(error, TokenUnknown) else Status.PERMISSION_DENIED
    return Status.INVALID_ARGUMENT if isinstance(error, InvalidRequest) else Status.UNAVAILABLE
