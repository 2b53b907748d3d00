"""State of one delta xDS stream: what the proxy wants, what it has, and what to send next.

Source: Envoy's documentation, "xDS REST and gRPC protocol", sections on incremental xDS and on eventual consistency.
"""

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Final

from discovery.envoy_config.sidecar import PUBLIC_LISTENER

from .messages import (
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
)

_ALL: Final = "*"
_NEEDED_TYPE: Final = {CLUSTERS: ENDPOINTS, LISTENERS: ROUTES}


class _Subscription:
    """State of one type. `versions` includes rejected resources, so that they are not sent again until they change."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.versions: dict[str, str] = {}
        self.pending_nonce = ""
        """Nonce of the response that the proxy has neither accepted nor rejected yet."""
        self.has_response = False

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
        check_name_count(len(subscription.names))
        # Endpoints and routes are always sent again: a cluster or listener may still wait for them since the previous stream.
        if not subscription.has_response and request.initial_versions and request.type not in _NEEDED_TYPE.values():
            subscription.versions = dict(request.initial_versions)
        if not subscription.has_response and not subscription.names and request.type in _NEEDED_TYPE:
            subscription.names.add(_ALL)
        if request.nonce == subscription.pending_nonce:
            subscription.pending_nonce = ""

    def take_responses(self, snapshot: Snapshot, *, is_complete: bool) -> Iterator[Response]:
        """Yield the responses that are due, and record them as sent. An incomplete snapshot removes nothing."""
        for kind in TYPES:
            subscription = self._by_type[kind]
            if subscription.pending_nonce or not subscription.names:
                continue
            changed = subscription.select_changed(snapshot[kind])
            if kind in (LISTENERS, ROUTES) and self._is_pending(CLUSTERS, ENDPOINTS, SECRETS):
                # Requests would fail until their clusters are ready. Intentions must not wait for an upstream.
                changed = {name: resource for name, resource in changed.items() if name.startswith(PUBLIC_LISTENER)}
            if kind == ROUTES and len(changed) > 1:
                # Envoy does not apply the rest of a response after an invalid route table.
                changed = dict([next(iter(changed.items()))])
            removed = self._list_obsolete(snapshot, kind) if kind == LISTENERS and is_complete else []
            # Envoy does not finish its start without a response for clusters and listeners, even an empty one.
            if changed or removed or (kind in _NEEDED_TYPE and not subscription.has_response):
                yield self._record(kind, changed, removed)
        # Envoy unsubscribes from the other types by itself. Clusters are removed last, when no route refers to them any more.
        if is_complete and not self._is_pending(*TYPES) and (removed := self._list_obsolete(snapshot, CLUSTERS)):
            yield self._record(CLUSTERS, {}, removed)

    def _is_pending(self, *kinds: str) -> bool:
        return any(self._by_type[kind].pending_nonce for kind in kinds)

    def _list_obsolete(self, snapshot: Snapshot, kind: str) -> list[str]:
        return sorted(self._by_type[kind].versions.keys() - snapshot[kind].keys())

    def _record(self, kind: str, changed: Mapping[str, Resource], removed: list[str]) -> Response:
        subscription = self._by_type[kind]
        for name in removed:
            del subscription.versions[name]
        for name, resource in changed.items():
            subscription.versions[name] = resource.version
            # A changed cluster waits for its endpoints again, and a changed listener for its routes.
            for needed in resource.needs:
                self._by_type[_NEEDED_TYPE[kind]].versions.pop(needed, None)
        subscription.pending_nonce, subscription.has_response = next(self._nonces), True
        return Response(kind, subscription.pending_nonce, changed, removed)
