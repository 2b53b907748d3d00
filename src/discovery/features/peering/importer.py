"""The receiving half of a stream: it checks what a peer sends, and writes the changes to the log.

A peer is not trusted. It can change only its own catalog, list, trust bundle and addresses, and within the limits below and those
of `status.py`. If only some instances of a service are refused, the others are still imported. Otherwise one invalid instance
would keep all others at their old health.
"""

import asyncio
import re
from collections.abc import Callable, Generator
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, NoLeader
from discovery.base.identifiers import fold
from discovery.model import records
from discovery.model.commands import Command
from discovery.model.mesh.config_entries import HTTP_PROTOCOLS, WILDCARD
from discovery.model.mesh.peers import NEW_TOKEN_ADVICE
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import CheckServiceNode
from discovery.server.context import ServerContext
from discovery.state.containers.tables import Steps
from discovery.state.growth import Mark
from discovery.state.lookup import is_uuid
from discovery.state.store import StateStore
from discovery.tasks import Pauses, load_module, run_in_steps
from discovery.validation.services import validate_address
from discovery.validation.sizes import MAX_TEXT, describe_excess, measure_bytes
from discovery.wire.grpc import Status
from discovery.wire.protobuf import InvalidMessage

from . import schema as s
from . import wire
from .exporter import find_trust_domain, summarize_checks
from .state import State
from .state.imports import Imports, list_allowed
from .status import PeerStatus
from .token import require_addresses

MAX_PEER_BYTES: Final = 64 * 2**20
"""Limit for the stored nodes, instances and checks of one peer."""
MAX_SERVICE_BYTES: Final = 8 * 2**20
"""Limit for the instances of one service, which become one command."""
MAX_SERVICES: Final = 10_000
MAX_LIST_BYTES: Final = 2**20
MAX_BUNDLE_BYTES: Final = 128 * 1024
MAX_ADDRESSES: Final = 64
MAX_REMOVALS: Final = 2000
"""Number of instances that one log entry removes, unless one service has more. All reads wait while an entry is applied."""

_MAX_EARLY_BYTES: Final = 8 * 2**20
_PASSING_PROBLEM_SECONDS: Final = 60.0
"""Time for which a message is reported that no later message can correct, such as one for a service outside the list."""
_MAX_PORT: Final = 65535
_TRUST_DOMAIN: Final = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)+")
_MAX_HOST_LENGTH: Final = 255


class Importer:
    """Imports of one stream. `acknowledge` sends a request to the peer."""

    def __init__(
        self, server: ServerContext, peering: s.Peering, status: PeerStatus, acknowledge: Callable[[wire.Request], None]
    ) -> None:
        self._server = server
        self._peering = peering
        self._status = status
        self._acknowledge = acknowledge
        self._reader = server.reader
        self._allowed: set[str] = set()
        """Services that the peer may send. Until its first list, they are those of the stored one."""
        self._early: list[wire.Response] = []
        """Sidecars that wait for the next list. Consul sends the sidecar of a new export before the list that names it."""
        self._early_bytes = 0

    async def start(self) -> None:
        """Read the stored list. Call it before `handle`."""
        names = await self._reader.read(lambda store: store.feature(State).list_imported(self._peering.name))
        self._allowed = await run_in_steps(list_allowed(names))

    async def handle(self, response: wire.Response) -> None:
        """Apply a response, and acknowledge it. Raises `DiscoveryError` if the log does not take a valid change."""
        name = response.resource_id
        size = len(response.content or b"") + len(response.resource_id) + len(response.nonce) + 1024
        is_early = response.type_url == wire.SERVICE and name.endswith(s.SIDECAR_SUFFIX) and fold(name) not in self._allowed
        if is_early and (response.content or self._early) and self._early_bytes + size <= _MAX_EARLY_BYTES:
            self._early.append(response)
            self._early_bytes += size
            # With `*`, Consul sends the sidecar of a discovery chain without instances, but does not list its name.
            text = f"the peer has sent {name!r:.100}, which is not in its list. Export that service by its name instead of *"
            self._status.set_problem("import", fold(name), text)
            return
        await self._apply(response)
        if response.type_url == wire.SERVICE_LIST:
            early = self._early
            self._early = []
            self._early_bytes = 0
            pauses = Pauses()
            for each in early:
                await self._apply(each)
                await pauses.pause_if_due()

    async def _apply(self, response: wire.Response) -> None:
        type_url = response.type_url
        name = response.resource_id
        problem = ""
        try:
            await self._import(response)
        except InvalidMessage as error:
            problem = f"the message is not valid: {error}"
        except InvalidRequest as error:
            problem = error.text
        text = problem and f"refused {wire.RESOURCE_IDS.get(type_url, name)!r:.100} from the peer: {problem}"
        if type_url in wire.RESOURCE_IDS:
            self._status.set_problem(type_url, "", text)
        elif type_url == wire.SERVICE and fold(name) in self._allowed:
            self._status.set_problem("import", fold(name), text)
        elif text:
            self._status.set_problem("unexpected", "", text, _PASSING_PROBLEM_SECONDS)
        # Consul ends a stream after a request for a type that it does not know.
        if type_url in wire.TYPE_URLS:
            refusal = (Status.INVALID_ARGUMENT.value, problem[:400]) if problem else None
            self._acknowledge(wire.Request(type_url, response.nonce[:64], error=refusal))

    async def _import(self, response: wire.Response) -> None:
        if response.type_url not in wire.TYPE_URLS:
            raise InvalidRequest(f"the type {response.type_url!r:.100} is unknown")
        if response.operation != wire.UPSERT or response.content is None or not response.nonce:
            raise InvalidRequest("expected the operation 1, a nonce, and a resource of the type that the response names")
        if response.type_url == wire.SERVICE:
            await self._import_service(response.resource_id, response.content)
        elif response.type_url == wire.SERVICE_LIST:
            await self._import_list(response.content)
        elif response.type_url == wire.TRUST_BUNDLE:
            await self._import_trust_bundle(response.content)
        else:
            await self._import_addresses(response.content)

    def _get_imports(self, store: StateStore) -> Imports:
        if store.feature(State).find_open(self._peering.id) is None:
            raise InvalidRequest("the peering has ended")
        return store.feature(State).imports.rows[self._peering.name]

    async def _write(self, command: Command[object], rows: int = 0) -> None:
        await self._status.spend(writes=1, size=measure_bytes(command), rows=rows)
        await self._server.propose(command)

    async def terminate(self) -> None:
        """Remove all imports, and mark the peering as ended by the peer. Raises `DiscoveryError`."""
        await self._remove_in_batches(set())
        await self._server.propose(s.PeeringEnd(self._peering.id))

    async def _remove_in_batches(self, kept: set[str]) -> None:
        """Remove the services that are not `kept`, except for a last batch, which the caller's next command removes."""
        batch: list[s.ServiceImport] = []
        count = 0
        for name, size in await self._reader.read(self._list_removed, kept):
            if count + size > MAX_REMOVALS:
                await asyncio.gather(*map(self._server.propose, batch))
                batch = []
                count = 0
            batch.append(s.ServiceImport(self._peering.id, name, []))
            count += size

    def _list_removed(self, store: StateStore, kept: set[str]) -> list[tuple[str, int]]:
        """Return the stored services that are not `kept`, each with its number of instances."""
        if store.feature(State).find_open(self._peering.id) is None:
            return []
        stored = self._get_imports(store).catalog.services.by_name
        return [(name, len(stored[name])) for name in stored if name not in kept]

    def _read_stored_names(self, store: StateStore) -> tuple[list[str], list[str]]:
        """Return the peer's stored list, and the services that have instances."""
        return store.feature(State).list_imported(self._peering.name), list(self._get_imports(store).catalog.services.by_name)

    async def _import_list(self, content: bytes) -> None:
        names, problem = await run_in_steps(read_names(content))
        allowed = await run_in_steps(list_allowed(names))
        listed, stored = await self._reader.read(self._read_stored_names)
        changed = set(names).symmetric_difference(listed)
        if changed or not allowed.issuperset(stored):
            await self._remove_in_batches(allowed)
            await self._write(s.ListImport(self._peering.id, names), len(changed))
        self._allowed = allowed
        for name in self._status.list_subjects("import"):
            if name not in self._allowed:
                self._status.set_problem("import", name, "")
        if problem:
            raise InvalidRequest(problem)

    async def _import_service(self, name: str, content: bytes) -> None:
        if fold(name) not in self._allowed:
            # Consul empties the sidecar of a service whose export it removes.
            if content:
                raise InvalidRequest("the service is not in the list of exported services")
            return
        command, rows, problem = await self._reader.read_in_steps(self._plan_service, name, content)
        if command is not None:
            await self._write(command, rows)
        if problem:
            raise InvalidRequest(problem)

    def _plan_service(self, store: StateStore, name: str, content: bytes) -> Steps[tuple[s.ServiceImport | None, int, str]]:
        """Return the command if anything changes, its cost in rows, and the reason why instances are left out."""
        imports = self._get_imports(store)
        instances, problem = yield from select_valid(name, content)
        known = [each for each in instances if imports.catalog.find_service(each.node.node, each.service.id)]
        if self._server.replica.space.is_low and len(known) < len(instances):
            instances = known
            problem = "new instances are left out, because the importing leader has too little disk space"
        elif not self._server.replica.watermark.allows(Mark.FIRST) and len(known) < len(instances):
            instances = known
            problem = "new instances are left out, because the importing servers are low on memory"
        # At the limit, the known instances still get their updates, if these fit.
        for attempt in (instances, known, []):
            growth = yield from imports.predict(name, attempt)
            if growth is None:
                break
            if growth <= 0 or imports.size_bytes + growth <= MAX_PEER_BYTES:
                rows = yield from imports.count_on_changed_nodes(attempt)
                return s.ServiceImport(self._peering.id, name, attempt), rows, problem
            problem = f"instances are left out, because one peer may store at most {MAX_PEER_BYTES} bytes. Export fewer services"
        return None, 0, problem

    async def _import_trust_bundle(self, content: bytes) -> None:
        if len(content) > MAX_BUNDLE_BYTES:
            raise InvalidRequest(f"the trust bundle has {len(content)} bytes, expected at most {MAX_BUNDLE_BYTES}")
        domain, roots, _ = wire.decode_trust_bundle(content)
        if len(domain) > _MAX_HOST_LENGTH or not _TRUST_DOMAIN.fullmatch(domain := fold(domain)):
            raise InvalidRequest(f"the trust domain {domain!r:.100} is not a host name")
        peering = self._peering
        await load_module("discovery.features.peering.roots")
        from discovery.features.peering.roots import normalize_roots

        if not (own_domain := await self._reader.read(find_trust_domain)):
            raise NoLeader("the certificate authority of this cluster is not initialized yet")
        if domain == fold(own_domain):
            raise InvalidRequest("both clusters have the same trust domain, so their services cannot be told apart")
        if peering.is_dialer and not fold(peering.peer_server_name).endswith(f".peering.{domain}"):
            raise InvalidRequest(f"the trust domain {domain!r:.100} is not the one of the token. {NEW_TOKEN_ADVICE}")
        bundle = s.TrustBundle(peer_name=peering.name, trust_domain=domain, root_pems=normalize_roots(roots))
        if not await self._reader.read(self._has_bundle, bundle):
            await self._write(s.TrustBundleImport(peering.id, domain, bundle.root_pems))

    def _has_bundle(self, store: StateStore, bundle: s.TrustBundle) -> bool:
        state = store.feature(State)
        peering = state.find_open(self._peering.id) or self._peering
        return bundle == state.trust_bundles.rows.get(peering.name) and bundle.root_pems == peering.peer_ca_pems

    async def _import_addresses(self, content: bytes) -> None:
        addresses = wire.decode_list(content)
        if not self._peering.is_dialer:
            raise InvalidRequest("only the dialer needs the addresses of servers")
        if not 0 < len(addresses) <= MAX_ADDRESSES or any(len(each) > _MAX_HOST_LENGTH for each in addresses):
            raise InvalidRequest(f"expected 1 to {MAX_ADDRESSES} addresses of at most {_MAX_HOST_LENGTH} characters")
        require_addresses(addresses)
        stored = await self._reader.read(lambda store: store.feature(State).find_open(self._peering.id)) or self._peering
        if sorted(addresses) != sorted(stored.peer_server_addresses or ()):
            await self._write(s.AddressImport(self._peering.id, addresses))


def read_names(content: bytes) -> Generator[None, None, tuple[list[str], str]]:
    """Return the sorted valid names in a list of services, and the reason why others are left out.

    Raises `InvalidMessage` and `InvalidRequest`.
    """
    if len(content) > MAX_LIST_BYTES:
        raise InvalidRequest(f"the list has {len(content)} bytes, expected at most {MAX_LIST_BYTES}")
    names: set[str] = set()
    problem = ""
    for count, name in enumerate(map(wire.decode_text, wire.split_list(content)), 1):
        if count > MAX_SERVICES:
            raise InvalidRequest(f"the list has more than {MAX_SERVICES} services. Export fewer of them")
        if name in ("", WILDCARD) or len(name) > MAX_TEXT:
            problem = f"a name is left out, because it is empty, {WILDCARD}, or longer than {MAX_TEXT} characters"
        else:
            names.add(name)
        yield
    return sorted(names), problem


def select_valid(name: str, content: bytes) -> Generator[None, None, tuple[list[CheckServiceNode], str]]:
    """Return the valid instances in a message for the service `name`, and the reason why others are left out.

    Raises `InvalidMessage` if the message is not a list of instances.
    """
    found: dict[tuple[str, str], CheckServiceNode] = {}
    size = 0
    problem = ""
    for count, data in enumerate(wire.split_list(content), 1):
        if count > wire.MAX_INSTANCES:
            return list(found.values()), f"instances are left out, because one service may have at most {wire.MAX_INSTANCES}"
        yield
        try:
            instance = _validate(name, wire.decode_instance(data))
        except (InvalidMessage, InvalidRequest) as error:
            problem = problem or f"an instance is left out: {error}"
            continue
        # The catalog copies the tags into the check.
        if (size := size + measure_bytes((instance, instance.service.tags))) > MAX_SERVICE_BYTES:
            return list(found.values()), f"instances are left out, because one service may have at most {MAX_SERVICE_BYTES} bytes"
        found[fold(instance.node.node), fold(instance.service.id)] = instance
    return list(found.values()), problem


def _validate(name: str, instance: CheckServiceNode) -> CheckServiceNode:
    """Return an instance in the form in which it is stored. Raises `InvalidRequest`."""
    node = instance.node
    service = instance.service
    # Sizes come first, so that no other check has to process megabytes of text.
    if problem := describe_excess(node) or describe_excess(service) or validate_address(service.address):
        raise InvalidRequest(problem)
    if fold(service.service) != fold(name):
        raise InvalidRequest(f"it belongs to the service {service.service!r:.100}")
    if not node.node or not service.id:
        raise InvalidRequest("it has no node or no ID")
    weights = service.weights or records.DEFAULT_WEIGHTS
    numbers = [service.port, weights.passing, weights.warning, *(each.port for each in (service.tagged_addresses or {}).values())]
    if max(numbers) > _MAX_PORT:
        raise InvalidRequest(f"a port or a weight of {service.id!r:.100} is not between 0 and {_MAX_PORT}")
    if not service.kind:
        service = replace(service, proxy=records.NO_PROXY, connect=records.NO_CONNECT)
    elif service.kind != CONNECT_PROXY or fold(service.proxy.destination_service_name) + s.SIDECAR_SUFFIX != fold(name):
        raise InvalidRequest(f"{service.id!r:.100} is neither a plain instance nor the sidecar that its name stands for")
    elif not _is_usable(service.connect.peer_meta):
        raise InvalidRequest(f"the sidecar {service.id!r:.100} lacks a valid server name, identity or protocol")
    return summarize_checks(node if is_uuid(node.id) else replace(node, id=""), service, instance.checks)


def _is_usable(meta: records.PeerMeta | None) -> bool:
    """Return whether Envoy accepts a cluster with these values."""
    return (
        meta is not None
        and bool(meta.sni and meta.spiffe_id)
        and all(0 < len(host.encode()) <= _MAX_HOST_LENGTH and host.isprintable() for host in meta.sni or ())
        and all(uri.startswith("spiffe://") and uri.isprintable() for uri in meta.spiffe_id or ())
        and meta.protocol in ("", "tcp", *HTTP_PROTOCOLS)
    )
