"""State of one delta xDS stream: which resources the proxy wants, which it has, and what to send next.

A proxy subscribes to resources by type and name. The agent sends only those that have changed. Each response has a *nonce*, and
the proxy's next request for that type repeats the nonce to accept or reject the response. Only one response of each type is
pending at a time. A *snapshot* is the set of all resources that the proxy should have.

The order matters, because a route to a missing cluster fails its requests. So clusters, endpoints and secrets are sent before
listeners and routes, and old clusters are removed last.

A proxy that rejects a resource keeps its previous version, which may allow more than the new one. So the agent then *closes* the
resource: it removes it, or replaces a route table by one that rejects all requests. For example:

1. The agent sends the listeners `a` and `b`. The proxy rejects the response, but its error does not identify the listener.
2. The agent sends each listener alone. The proxy accepts `a`, and rejects `b`.
3. The agent removes `b`, and sends it again only when its content changes.

Source: Envoy's documentation, "xDS REST and gRPC protocol", sections on incremental xDS and on eventual consistency.
"""

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Final

from discovery.features.mesh.envoy.mesh_gateway import EXPORTED
from discovery.features.mesh.envoy.sidecar import PUBLIC_LISTENER
from discovery.features.mesh.envoy.tls import LEAF, ROOTS

from .messages import (
    CLOSED_ROUTES,
    CLUSTERS,
    ENDPOINTS,
    LISTENERS,
    ROUTES,
    SECRETS,
    TYPES,
    Request,
    Resource,
    Response,
    Snapshot,
    check_name_count,
    encode_closed_routes,
    measure_names,
)

_ALL: Final = "*"
_MANY_ROUTES: Final = 50
"""Number of changed route tables at which they are sent in one response. Sending each alone would then take too long."""
_MAX_CLOSED_ROUTES: Final = 500
"""Number of unknown route tables that one response closes. The others follow after its acknowledgement."""
_NEEDED_TYPE: Final = {CLUSTERS: ENDPOINTS, LISTENERS: ROUTES}


class _Subscription:
    """State of the stream for one type of resource.

    `names` are those that the proxy wants, and `versions` what was sent to it.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.versions: dict[str, str] = {}
        self.pending_nonce = ""
        """Nonce of the response that the proxy has neither accepted nor rejected yet."""
        self.has_response = False
        self.last_response: Response | None = None
        self.rejected: dict[str, Resource] = {}
        self.replaced: dict[str, Resource] = {}
        """Rejected resources that have a fallback, which the proxy gets instead."""
        self.suspects: set[str] = set()
        """Resources of a rejected response. Each is sent again alone, because the error does not identify the invalid one."""

    def record_rejection(self, response: Response) -> None:
        if not response.resources:
            return
        # The proxy may have applied no part of the response.
        self.versions |= dict.fromkeys(response.removed, "")
        if len(response.resources) > 1:
            self.suspects.update(response.resources)
            self.versions |= dict.fromkeys(response.resources, "")
        elif all(each.fallback for each in response.resources.values()):
            self.replaced |= response.resources
        else:
            # The rejection of a closed route table must not replace that of the table for which it stands.
            self.rejected = {**response.resources, **self.rejected}

    def apply_fallbacks(self, resources: Mapping[str, Resource]) -> Mapping[str, Resource]:
        """Return the resources with the fallback of each rejected one, until that one changes."""
        self.replaced = {name: old for name, old in self.replaced.items() if resources.get(name) == old}
        return {**resources, **{name: old.fallback for name, old in self.replaced.items() if old.fallback}}

    def list_names(self) -> set[str]:
        """Return all names that this object keeps."""
        last = (self.last_response.resources, self.last_response.removed) if self.last_response else ()
        return self.names.union(self.versions, self.suspects, *last)

    def select_changed(self, resources: Mapping[str, Resource]) -> dict[str, Resource]:
        return {
            name: resource
            for name, resource in resources.items()
            if (_ALL in self.names or name in self.names) and self.versions.get(name) != resource.version
        }


class Subscriptions:
    """Subscriptions of a proxy to all types of resources."""

    def __init__(self) -> None:
        self._by_type = {kind: _Subscription() for kind in TYPES}
        self._nonces = map(str, count(1))

    def apply(self, request: Request) -> None:
        """Record a request. Ignore unknown types. Raises `GrpcError`."""
        subscription = self._by_type.get(request.type)
        if subscription is None:
            return
        for name in (*request.subscribe, *request.unsubscribe):
            subscription.versions.pop(name, None)
        subscription.names = subscription.names.difference(request.unsubscribe).union(request.subscribe)
        subscription.suspects.difference_update(request.unsubscribe)
        check_name_count(len(subscription.names))
        # Endpoints and routes are always sent again: a cluster or listener may still wait for them since the previous stream.
        if not subscription.has_response and request.initial_versions and request.type not in _NEEDED_TYPE.values():
            subscription.versions = dict(request.initial_versions)
        if not subscription.has_response and not subscription.names and request.type in _NEEDED_TYPE:
            subscription.names.add(_ALL)
        if request.nonce == subscription.pending_nonce:
            if request.error is not None and request.nonce and subscription.last_response is not None:
                subscription.record_rejection(subscription.last_response)
            subscription.pending_nonce = ""

    def measure_unknown(self, snapshot: Snapshot) -> int:
        """Return the estimated memory for the names that the proxy has sent, but that the snapshot does not have."""
        return sum(measure_names(each.list_names().difference(snapshot.get(kind, ()))) for kind, each in self._by_type.items())

    def take_responses(self, snapshot: Snapshot, *, is_complete: bool) -> Iterator[Response]:
        """Yield the responses that are due, and record them as sent.

        Unless `is_complete`, some upstreams are not known yet, so those that the snapshot does not have are not removed from the
        proxy.
        """
        listeners = self._by_type[LISTENERS].apply_fallbacks(snapshot[LISTENERS])
        snapshot = self._close_rejected({**snapshot, LISTENERS: listeners})
        for kind in TYPES:
            subscription = self._by_type[kind]
            if subscription.pending_nonce or not subscription.names:
                continue
            changed = subscription.select_changed(snapshot[kind])
            if kind in (LISTENERS, ROUTES) and self._is_pending(CLUSTERS, ENDPOINTS, SECRETS):
                # Requests would fail until their clusters are ready. Intentions must not wait for an upstream.
                changed = {name: resource for name, resource in changed.items() if name.startswith(PUBLIC_LISTENER)}
            if kind == ROUTES and 1 < len(changed) < _MANY_ROUTES:
                # Envoy does not apply the rest of a response after an invalid route table.
                changed = dict([next(iter(changed.items()))])
            if suspect := next((name for name in changed if name in subscription.suspects), None):
                subscription.suspects.remove(suspect)
                changed = {suspect: changed[suspect]}
            removed = self._list_obsolete(snapshot, kind, is_complete=is_complete) if kind == LISTENERS else []
            # Envoy does not finish its start without a response for clusters and listeners, even an empty one.
            if changed or removed or (kind in _NEEDED_TYPE and not subscription.has_response):
                yield self._record(kind, changed, removed)
        # Envoy unsubscribes from the other types by itself. Clusters are removed last, when no route refers to them any more.
        if not self._is_pending(*TYPES) and (removed := self._list_obsolete(snapshot, CLUSTERS, is_complete=is_complete)):
            yield self._record(CLUSTERS, {}, removed)

    def _close_rejected(self, snapshot: Snapshot) -> Snapshot:
        """Return the snapshot without what the proxy has rejected, until that changes.

        The proxy would otherwise continue with the previous version, and so with previous intentions, TLS settings or roots.
        """
        for kind, subscription in self._by_type.items():
            subscription.rejected = {name: old for name, old in subscription.rejected.items() if snapshot[kind].get(name) == old}
        # Without any other secret, only the filter chains that use it refuse their connections.
        is_missing_secret = self._by_type[SECRETS].rejected.keys() & {LEAF, ROOTS}
        listeners = snapshot[LISTENERS] if is_missing_secret else self._by_type[LISTENERS].rejected
        # Connections that are open outlive their listener, and use its routes.
        routes = {*self._by_type[ROUTES].rejected, *(name for listener in listeners.values() for name in listener.needs)}
        tables = self._by_type[ROUTES]
        unknown = (name for name in tables.names - snapshot[ROUTES].keys() if name.startswith((PUBLIC_LISTENER, f"{EXPORTED}:")))
        routes.update(sorted(name for name in unknown if tables.versions.get(name) != CLOSED_ROUTES.version)[:_MAX_CLOSED_ROUTES])
        result = (
            {**snapshot, ROUTES: {**snapshot[ROUTES], **{name: encode_closed_routes(name) for name in routes}}}
            if routes
            else snapshot
        )
        for kind, closed in ((LISTENERS, listeners), (CLUSTERS, self._by_type[CLUSTERS].rejected)):
            if closed:
                result = {**result, kind: {name: item for name, item in snapshot[kind].items() if name not in closed}}
        return result

    def _is_pending(self, *kinds: str) -> bool:
        return any(self._by_type[kind].pending_nonce for kind in kinds)

    def _list_obsolete(self, snapshot: Snapshot, kind: str, *, is_complete: bool) -> list[str]:
        subscription = self._by_type[kind]
        names = sorted(subscription.versions.keys() - snapshot[kind].keys())
        return [name for name in names if is_complete or name in subscription.rejected or name.startswith(PUBLIC_LISTENER)]

    def _record(self, kind: str, changed: Mapping[str, Resource], removed: list[str]) -> Response:
        subscription = self._by_type[kind]
        for name in removed:
            del subscription.versions[name]
        for name, resource in changed.items():
            subscription.versions[name] = resource.version
            # A changed cluster waits for its endpoints again, and a changed listener for its routes.
            for needed in resource.needs:
                self._by_type[_NEEDED_TYPE[kind]].versions.pop(needed, None)
        subscription.pending_nonce = next(self._nonces)
        subscription.has_response = True
        subscription.last_response = Response(kind, subscription.pending_nonce, changed, removed)
        return subscription.last_response
