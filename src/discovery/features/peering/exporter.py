"""The sending half of a stream: what a peer learns about this cluster.

Each *resource* is one message: the list of services, one service, the trust bundle, or the addresses of the servers. A watch on
the store marks a resource as outdated. It is read and encoded only when the stream can take it, so a slow peer gets fewer
updates, and costs only one mark for each resource.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.mesh.ca import identity
from discovery.features.mesh.chains.records import ChainOverrides
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.connect_ca import ROOTS
from discovery.model import records
from discovery.model.mesh.config_entries import HTTP_PROTOCOLS, ConfigEntry
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.mesh.virtual_ips import VIRTUAL_TAG
from discovery.model.query_results import Topic
from discovery.model.records import CheckServiceNode
from discovery.model.selection.exclusive import STANDBY
from discovery.model.selection.instances import PANIC_KEY
from discovery.server.context import ServerContext
from discovery.state.catalog.writes import service_topic
from discovery.state.config_entries import CONFIG_ENTRIES
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.state.watches import Watch
from discovery.tasks import Pauses, runtime
from discovery.wire.health_events import encode_instance

from . import wire
from .schema import MAX_MESSAGE_BYTES, SIDECAR_SUFFIX, Peering
from .state import Exports, State
from .status import PeerStatus

ROUND_SECONDS: Final = 0.05
"""Minimum pause after the outdated resources were sent. It combines the changes that follow each other closely."""
RETRY_SECONDS: Final = 30.0
"""Time after which a resource that the peer has rejected is sent again."""
_MAX_ROUND_SECONDS: Final = 2.0
_MAX_CONTENT_BYTES: Final = MAX_MESSAGE_BYTES - 2**17

type Resource = tuple[str, str]
"""Type URL and ID."""
_LIST, _BUNDLE, _ADDRESSES = ((url, name) for url, name in wire.RESOURCE_IDS.items())


def summarize_checks(node: records.Node, service: records.NodeService, checks: Sequence[records.HealthCheck]) -> CheckServiceNode:
    """Return an instance with one check that has the worst status of `checks`, or without a check if there are none.

    Maintenance and unknown statuses count as critical. Consul sends `maintenance`, which its own DNS takes for healthy.
    """
    statuses = {records.CRITICAL if records.is_maintenance(check.check_id) else check.status for check in checks}
    status = records.WARNING if records.WARNING in statuses else records.PASSING
    overall = records.HealthCheck(
        node=node.node,
        check_id=f"{service.id}:overall-check",
        name=records.OVERALL_CHECK,
        status=status if statuses <= {records.PASSING, records.WARNING} else records.CRITICAL,
        # The importer's panic threshold must not return an instance in maintenance.
        notes=records.MAINTENANCE if any(map(records.shows_maintenance, checks)) else "",
        service_id=service.id,
        service_name=service.service,
    )
    return CheckServiceNode(node, service, [overall] if checks else [])


def _hide_details(instance: CheckServiceNode) -> CheckServiceNode:
    """Return an instance without indexes, settings of the mesh, and the definitions and outputs of checks."""
    own = instance.service
    # The protocol has no mark for an exclusive name. A peer of any release omits a critical instance, unless it panics.
    checks = instance.checks + ([records.HealthCheck(status=records.CRITICAL)] if instance.exclusive == STANDBY else [])
    meta = {key: value for key, value in own.meta.items() if key != PANIC_KEY} if instance.exclusive and own.meta else own.meta
    service = records.NodeService(
        id=own.id,
        service=own.service,
        tags=own.tags,
        address=own.address,
        tagged_addresses={tag: each for tag, each in (own.tagged_addresses or {}).items() if tag != VIRTUAL_TAG},
        meta=meta,
        port=own.port,
        weights=own.weights,
        enable_tag_override=own.enable_tag_override,
        socket_path=own.socket_path,
        locality=own.locality,
        ports=own.ports,
        ai=own.ai,
    )
    return summarize_checks(replace(instance.node, create_index=0, modify_index=0), service, checks)


def _build_proxy(name: str, meta: records.PeerMeta, number: int, gateway: CheckServiceNode) -> CheckServiceNode:
    """Return a mesh gateway in the form of a sidecar of the service `name`."""
    own = gateway.service
    service = records.NodeService(
        kind=CONNECT_PROXY,
        id=f"{name}{SIDECAR_SUFFIX}-instance-{number}",
        service=name + SIDECAR_SUFFIX,
        address=own.address,
        tagged_addresses=own.tagged_addresses,
        port=own.port,
        weights=own.weights,
        socket_path=own.socket_path,
        proxy=records.Proxy(destination_service_name=name, destination_service_id=f"{name}-instance-{number}"),
        connect=records.Connect(peer_meta=meta),
    )
    return summarize_checks(gateway.node, service, gateway.checks)


class Exporter:
    """Exports of one stream. `drain` waits until the stream can take a message."""

    def __init__(
        self,
        server: ServerContext,
        peering: Peering,
        status: PeerStatus,
        send: Callable[[wire.Response], None],
        drain: Callable[[], Awaitable[None]],
    ) -> None:
        self._server = server
        self._reader = server.reader
        self._peer_name = peering.name
        self._status = status
        self._send = send
        self._drain = drain
        self._subscribed: set[str] = set()
        self._outdated: dict[Resource, None] = {}
        self._has_work = asyncio.Event()
        self._watches: dict[Resource, Watch] = {}
        self._entry: ConfigEntry | None = None
        """The `exported-services` entry from which the last list was built."""
        self._sent: dict[Resource, tuple[str, bytes]] = {}
        """Nonce and digest of the last response for each resource."""
        self._by_nonce: dict[str, Resource] = {}
        self._retry_at: dict[Resource, float] = {}
        self._count = 0
        self._services: dict[Resource, None] = {}
        """Resources of the listed services, and of their sidecars."""
        self._names: set[str] = set()
        """Listed names, in lower case."""
        self._sidecars: dict[str, str] = {}
        """Mesh service for which each sidecar stands, by the sidecar's name in lower case."""
        self._gateways: list[CheckServiceNode] = []

    def handle(self, request: wire.Request) -> None:
        """Process a subscription or an acknowledgement."""
        if request.type_url not in self._subscribed:
            self._subscribed.add(request.type_url)
            # A peer accepts only the services of the list, so it gets the list in any case.
            self._mark({wire.TRUST_BUNDLE: _BUNDLE, wire.SERVER_ADDRESSES: _ADDRESSES}.get(request.type_url, _LIST))
        elif resource := self._by_nonce.pop(request.nonce, None):
            text = "" if request.error is None else f"the peer rejects {resource[1]!r:.100}: {request.error[1]}"
            self._status.set_problem("refused", resource[1], text)
            if text:
                self._retry_at.setdefault(resource, runtime.monotonic() + RETRY_SECONDS)

    def retry_refused(self) -> None:
        """Mark the rejected resources that are due. The peer may have space for them now. Call it every few seconds."""
        now = runtime.monotonic()
        for resource in [resource for resource, due in self._retry_at.items() if due <= now]:
            self._forget_response(resource)
            self._mark(resource)

    async def run(self) -> None:
        """Send outdated resources until the task is cancelled. Raises `DiscoveryError`, and the errors of `drain`."""
        try:
            while True:
                await self._has_work.wait()
                self._has_work.clear()
                started = runtime.monotonic()
                pauses = Pauses()
                if _LIST in self._outdated:
                    await self._update(_LIST)
                for resource in [each for each in self._outdated if each != _LIST]:
                    await pauses.pause_if_due()
                    await self._update(resource)
                # Large services that change all the time must not keep the leader busy.
                await asyncio.sleep(min(ROUND_SECONDS + 3 * (runtime.monotonic() - started), _MAX_ROUND_SECONDS))
        finally:
            for watch in self._watches.values():
                watch.cancel()

    def _mark(self, resource: Resource) -> None:
        self._outdated[resource] = None
        self._has_work.set()

    def _watch(self, resource: Resource, topics: Iterable[Topic]) -> None:
        if old := self._watches.get(resource):
            old.cancel()
        self._watches[resource] = watch = self._reader.watches.watch(tuple(topics))
        watch.on_fire(partial(self._mark, resource))

    def _forget_response(self, resource: Resource) -> None:
        self._retry_at.pop(resource, None)
        self._by_nonce.pop(self._sent.pop(resource, ("", b""))[0], None)

    async def _update(self, resource: Resource) -> None:
        await self._drain()
        # The operator may have removed the export while this round was waiting for the peer.
        while resource != _LIST and self._names and await self._reader.read(_find_entry) is not self._entry:
            self._outdated[_LIST] = None
            await self._update(_LIST)
        if resource not in self._outdated:
            return
        del self._outdated[resource]
        if resource == _LIST:
            await self._update_list()
        elif resource == _BUNDLE:
            await self._reader.read(self._send_trust_bundle)
        elif resource == _ADDRESSES:
            addresses = await self._reader.read(lambda store: store.feature(State).list_server_addresses())
            self._watch(resource, addresses.topics)
            if addresses.value:
                self._respond(resource, wire.encode_list(sorted(addresses.value)))
        else:
            await self._update_service(resource)

    def _respond(self, resource: Resource, content: bytes, version: int = 0) -> None:
        """Send a resource, unless the peer has this content and version."""
        digest = hashlib.sha256(content).digest() + str(version).encode()
        if self._sent.get(resource, ("", b""))[1] != digest:
            self._forget_response(resource)
            self._count += 1
            nonce = f"{self._count:08x}"
            self._sent[resource] = (nonce, digest)
            self._by_nonce[nonce] = resource
            self._send(wire.Response(*resource, content, nonce))

    def _send_trust_bundle(self, store: StateStore) -> None:
        roots = store.feature(MeshState).connect_ca.roots()
        self._watch(_BUNDLE, roots.topics)
        if roots.value and (domain := find_trust_domain(store)):
            self._respond(_BUNDLE, wire.encode_trust_bundle(domain, (root.root_cert for root in roots.value)))

    def _watch_exports(self, store: StateStore) -> tuple[Exports, list[CheckServiceNode]]:
        """Return the exports and the mesh gateways that they need, and watch both."""
        exports = store.feature(State).list_exports(self._peer_name)
        gateways = store.catalog_reads.gateways("mesh-gateway") if exports.value.mesh_services else None
        self._watch(_LIST, (*exports.topics, *(gateways.topics if gateways else ())))
        self._entry = _find_entry(store)
        return exports.value, gateways.value if gateways else []

    async def _update_list(self) -> None:
        exports, gateways = await self._reader.read(self._watch_exports)
        names = exports.names
        self._respond(_LIST, wire.encode_list(names))

        old_gateways = self._gateways
        self._gateways = list(map(_hide_details, gateways))
        listed = {fold(name): name for name in names}
        sidecars = {fold(name) + SIDECAR_SUFFIX: name for name in exports.mesh_services}
        changed = (listed.keys() ^ self._names) | {key for key, _ in sidecars.items() ^ self._sidecars.items()}
        if old_gateways != self._gateways:
            changed |= sidecars.keys()
        old = self._services
        withdrawn = self._sidecars.keys() - sidecars.keys() - listed.keys()
        pauses = Pauses()
        self._services = {}
        self._names = set(listed)
        self._sidecars = sidecars
        # A service outside the mesh gets an empty sidecar, which removes the one that an earlier stream may have sent.
        for name in names if wire.SERVICE in self._subscribed else ():
            sidecar = listed.get(fold(name) + SIDECAR_SUFFIX, name + SIDECAR_SUFFIX)
            for resource in ((wire.SERVICE, name), (wire.SERVICE, sidecar)):
                self._services[resource] = None
                if resource not in old or fold(resource[1]) in changed:
                    self._mark(resource)
            await pauses.pause_if_due()
        for resource in [each for each in old if each not in self._services]:
            if watch := self._watches.pop(resource, None):
                watch.cancel()
            # The importer keeps the sidecar of an unlisted service, and would use it when the service is listed again.
            if fold(resource[1]) in withdrawn:
                self._respond(resource, b"")
            self._outdated.pop(resource, None)
            self._forget_response(resource)
            for source in ("export", "refused"):
                self._status.set_problem(source, resource[1], "")
            await pauses.pause_if_due()

    async def _update_service(self, resource: Resource) -> None:
        """Send the instances with one name. It is that of a listed service, of a sidecar, or of both."""
        name = resource[1]
        problem = ""
        is_listed = fold(name) in self._names
        mesh_name = self._sidecars.get(fold(name), "")
        topics: list[Topic] = [service_topic(fold(name))] if is_listed else []
        if mesh_name:
            topics += (CONFIG_ENTRIES, ROOTS)
        if topics:
            self._watch(resource, topics)
        try:
            instances = await self._reader.read(self._read_proxies, mesh_name) if mesh_name and self._gateways else []
        except InvalidRequest as error:
            instances = []
            problem = f"the service {name!r:.100} is exported without instances: {error.text}"
        if is_listed:
            instances += await self._reader.read_in_steps(_read_instances, name)
        encoded: list[bytes] = []
        size = 0
        pauses = Pauses()
        for instance in instances:
            data = encode_instance(instance if instance.service.kind else _hide_details(instance))
            if (size := size + len(data) + 8) > _MAX_CONTENT_BYTES or len(encoded) == wire.MAX_INSTANCES:
                problem = f"only {len(encoded)} of the {len(instances)} instances of {name!r:.100} fit into a message to the peer"
                break
            encoded.append(data)
            await pauses.pause_if_due()
        self._status.set_problem("export", name, problem)
        # A change that was undone may have reached the peer with another service: the name of an instance, or a field of a node.
        version = max((max(each.service.modify_index, each.node.modify_index) for each in instances), default=0)
        self._respond(resource, wire.encode_list(encoded), version)

    def _read_proxies(self, store: StateStore, name: str) -> list[CheckServiceNode]:
        mesh = store.feature(MeshState)
        domain = find_trust_domain(store)
        datacenter = self._server.options.datacenter
        chain = mesh.chains.compile(name, datacenter, ChainOverrides(), domain).value
        targets = [target for _, target in sorted(chain.targets.items()) if not target.peer]
        if not domain or any(target.service == records.CONSUL_SERVICE for target in targets):
            return []
        # For HTTP the gateway ends TLS. For TCP the caller sees the certificate of the target. Both are listed in any case, so
        # that calls continue while the protocol changes.
        identities = [identity.service_uri(domain, datacenter, name), identity.gateway_uri(domain, datacenter)]
        if chain.protocol not in HTTP_PROTOCOLS:
            identities += (identity.service_uri(domain, target.datacenter, target.service) for target in targets)
        host = identity.exported_host(domain, self._peer_name, name)
        meta = records.PeerMeta([host], list(dict.fromkeys(identities)), chain.protocol)
        return [_build_proxy(name, meta, number, gateway) for number, gateway in enumerate(self._gateways)]


def _find_entry(store: StateStore) -> ConfigEntry | None:
    return store.config_entries.find("exported-services", "default")


def find_trust_domain(store: StateStore) -> str:
    ca = store.feature(MeshState).connect_ca.ca().value
    return identity.trust_domain(ca.cluster_id) if ca else ""


def _read_instances(store: StateStore, name: str) -> Steps[list[CheckServiceNode]]:
    instances: list[CheckServiceNode] = []
    if store.service_is_large(name):
        for chunk in store.catalog_reads.large_service(name).value:
            instances += chunk
            yield
    elif name:
        instances = store.catalog_reads.check_service_nodes(name).value
    return [instance for instance in instances if not instance.service.kind]
