"""The receiving half of a stream: it checks what a peer sends, and writes the changes to the log.

A peer is not trusted. It can change only its own catalog, list, trust bundle and addresses, and within the limits below and those
of `status.py`. If only some instances of a service are rejected, the others are still imported. Otherwise one invalid instance
would keep all others at their old health.

Each message about a service replaces the previous one, so only the latest is imported. The stream is read on while messages wait,
and the services take turns. The latest message is also kept while it may be needed again, because Consul does not repeat it:

- A sidecar can be imported only while its service is listed. Consul sends it once, before or after any such list.
- Instances that were left out while the imports could not grow are imported when they can.
"""

import asyncio
import hashlib
import itertools
import re
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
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
from discovery.state.catalog.tables import Key
from discovery.state.catalog.writes import select_weights, service_topic
from discovery.state.containers.tables import Steps
from discovery.state.growth import Watermark
from discovery.state.lookup import is_uuid
from discovery.state.store import StateStore
from discovery.tasks import Pauses, load_module, run_in_steps, runtime
from discovery.validation.services import validate_address
from discovery.validation.sizes import MAX_TEXT, describe_excess, measure_bytes
from discovery.wire.grpc import Status
from discovery.wire.protobuf import InvalidMessage

from . import schema as s
from . import wire
from .admission import NOT_SENT, Admission, Offer, Receipt
from .exporter import find_trust_domain, summarize_checks
from .schema import SIDECAR_SUFFIX
from .state import State
from .state.imports import Imports, charge_instance, charge_node, list_allowed
from .status import PeerStatus
from .token import require_addresses

MAX_PEER_BYTES: Final = 256 * 2**20
"""Limit for the memory of one peer's catalog."""
MAX_SERVICE_BYTES: Final = 8 * 2**20
"""Limit for the encoded instances of one service, which become one command."""
MAX_SERVICES: Final = 10_000
MAX_LIST_BYTES: Final = 2**20
MAX_BUNDLE_BYTES: Final = 128 * 1024
MAX_ADDRESSES: Final = 64
MAX_REMOVALS: Final = 2000
"""Number of instances that one log entry removes, unless one service has more. All reads wait while an entry is applied."""
MAX_KEPT_BYTES: Final = 32 * 2**20
"""Limit for the messages that the leader keeps for one peer. Above it, the stream is not read until they are imported."""

_RETRY_SECONDS: Final = 2.0
_DECODED_RATIO: Final = 16
"""Usual ratio of the memory of an instance to its encoded size. An instance with a higher one counts as larger."""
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
        self._kept: dict[str, wire.Response] = {}
        """Latest message about each service, by its name in lower case, if it is due or may become due again."""
        self._kept_bytes = 0
        self._counter = itertools.count(1)
        self._kept_numbers: dict[str, int] = {}
        self._imported_numbers: dict[str, int] = {}
        """Positions in the stream of each service's kept message, and of its last imported one."""
        self._due: dict[str, str] = {}
        """Services whose messages wait for their turn, each with the nonce to acknowledge, if there is one."""
        self._postponed: dict[str, int] = {}
        """Partly imported services, each with the free bytes that were too few. They are due when that figure changes."""
        self._paused_until: dict[str, float] = {}
        """Monotonic time before which a service gets no turn, so that it leaves a part of the peer's budget to the others."""
        self._receipts: dict[Key, Receipt] = {}
        self._indexes: dict[str, int] = {}
        """Index of each service after its last import. While that stays, an instance with a known digest is not decoded."""
        self._has_work = asyncio.Event()
        self._lock = asyncio.Lock()
        """Lock for planning and writing one change."""

    async def start(self) -> None:
        """Read the stored list. Call it before `handle`."""
        names = await self._reader.read(lambda store: store.feature(State).list_imported(self._peering.name))
        self._allowed = await run_in_steps(list_allowed(names))

    def _explain_no_growth(self) -> str:
        """Return why the imports may not grow now, or an empty text if they may."""
        replica = self._server.replica
        if replica.space.is_low:
            return "the importing leader has too little disk space"
        return "" if replica.admission.allows(Watermark.FIRST) else "the importing servers are low on memory"

    def _measure_free_bytes(self, store: StateStore) -> int:
        """Return the bytes by which the peer's catalog may grow now."""
        imports = store.feature(State).imports.rows.get(self._peering.name)
        return 0 if imports is None or self._explain_no_growth() else max(0, MAX_PEER_BYTES - imports.size_bytes)

    async def handle(self, response: wire.Response) -> None:
        """Apply a response, or queue it for `run`. Raises `DiscoveryError` if the log does not take a valid change."""
        name = fold(response.resource_id)
        is_service = response.type_url == wire.SERVICE and _is_upsert(response)
        if not is_service or not (name in self._allowed or name.endswith(SIDECAR_SUFFIX)):
            async with self._lock:
                self._answer(response.type_url, response.nonce, await self._apply(response))
            return
        self._drop(name)
        if name in self._allowed:
            if replaced := self._due.get(name):
                self._answer(wire.SERVICE, replaced)
            self._due[name] = response.nonce
            self._has_work.set()
        else:
            self._answer(wire.SERVICE, response.nonce)
            if not response.content:
                return
        self._kept[name] = response
        self._kept_numbers[name] = next(self._counter)
        self._kept_bytes += _measure_kept(response)
        while self._kept_bytes > MAX_KEPT_BYTES:
            await self._shorten_queue()

    def _drop(self, name: str) -> None:
        """Forget the message about a service. A message that replaces it takes over its turn."""
        self._postponed.pop(name, None)
        if response := self._kept.pop(name, None):
            self._kept_bytes -= _measure_kept(response)
            del self._kept_numbers[name]

    async def _shorten_queue(self) -> None:
        async with self._lock:
            if self._due:
                await self._take_turn(next(iter(self._due)))
            elif self._kept_bytes > MAX_KEPT_BYTES:
                self._drop(next(iter(self._kept)))

    async def run(self) -> None:
        """Import the queued services until the task is cancelled. Raises `DiscoveryError`."""
        try:
            await self._take_turns()
        finally:
            # The session is part of a reference cycle, so it would keep the messages until a full garbage collection.
            for table in (self._due, self._postponed, self._kept, self._receipts, self._indexes):
                table.clear()
            self._kept_numbers.clear()
            self._imported_numbers.clear()
            self._kept_bytes = 0

    async def _take_turns(self) -> None:
        pauses = Pauses()
        retry_at = 0.0
        while True:
            await pauses.pause_if_due()
            async with self._lock:
                self._has_work.clear()
                is_retry_due = self._postponed and runtime.monotonic() >= retry_at
                if is_retry_due and (free_bytes := await self._reader.read(self._measure_free_bytes)):
                    self._due |= {name: "" for name, former in self._postponed.items() if former != free_bytes}
                    retry_at = runtime.monotonic() + _RETRY_SECONDS
                now = runtime.monotonic()
                self._paused_until = {name: end for name, end in self._paused_until.items() if end > now}
                if (ready := next((name for name in self._due if name not in self._paused_until), None)) is not None:
                    await self._take_turn(ready)
                    continue
            delays = [self._paused_until[name] - now for name in self._due] + [_RETRY_SECONDS] * bool(self._postponed)
            with suppress(TimeoutError):
                async with asyncio.timeout(min(delays, default=None)):
                    await self._has_work.wait()

    async def _take_turn(self, name: str) -> None:
        nonce = self._due.pop(name)
        response = self._kept[name]
        self._postponed.pop(name, None)
        problem = await self._apply(response)
        if nonce:
            self._answer(wire.SERVICE, nonce, problem)
        is_needed = name in self._postponed or (name.endswith(SIDECAR_SUFFIX) and response.content)
        if name in self._due:
            self._postponed.pop(name, None)
        elif not is_needed:
            self._drop(name)

    async def _apply(self, response: wire.Response) -> str:
        """Import a response, and return the reason why all or a part of it is rejected."""
        type_url = response.type_url
        name = response.resource_id
        problem = ""
        try:
            await self._import(response)
        except InvalidMessage as error:
            problem = f"the message is not valid: {error}"
        except InvalidRequest as error:
            problem = error.text
        text = problem and f"rejected {wire.RESOURCE_IDS.get(type_url, name)!r:.100} from the peer: {problem}"
        if type_url in wire.RESOURCE_IDS:
            self._status.set_problem(type_url, "", text)
        elif type_url == wire.SERVICE and fold(name) in self._allowed:
            self._status.set_problem("import", fold(name), text)
        elif text:
            self._status.set_problem("unexpected", "", text, _PASSING_PROBLEM_SECONDS)
        return problem

    def _answer(self, type_url: str, nonce: str, problem: str = "") -> None:
        # Consul ends a stream after a request for a type that it does not know.
        if type_url in wire.TYPE_URLS:
            refusal = (Status.INVALID_ARGUMENT.value, problem[:400]) if problem else None
            self._acknowledge(wire.Request(type_url, nonce[:64], error=refusal))

    async def _import(self, response: wire.Response) -> None:
        if response.type_url not in wire.TYPE_URLS:
            raise InvalidRequest(f"the type {response.type_url!r:.100} is unknown")
        if not _is_upsert(response) or response.content is None:
            raise InvalidRequest("expected the operation 1, a nonce, and a resource of the type that the response names")
        if response.type_url == wire.SERVICE:
            await self._import_service(response.resource_id, response.content)
            return
        await self._status.charge_import(len(response.content))
        if response.type_url == wire.SERVICE_LIST:
            await self._import_list(response.content)
        elif response.type_url == wire.TRUST_BUNDLE:
            await self._import_trust_bundle(response.content)
        else:
            await self._import_addresses(response.content)

    def _get_imports(self, store: StateStore) -> Imports:
        if store.feature(State).find_open(self._peering.id) is None:
            raise InvalidRequest("the peering has ended")
        return store.feature(State).imports.rows[self._peering.name]

    async def _write(self, command: Command[object], rows: int = 0) -> float:
        """Write a command within the peer's budget, and return the result of `PeerStatus.charge_import`."""
        cost = await self._status.charge_import(measure_bytes(command), writes=1, rows=rows)
        await self._server.propose(command)
        return cost

    async def terminate(self) -> None:
        """Remove all imports, and mark the peering as ended by the peer. Raises `DiscoveryError`."""
        async with self._lock:
            await self._server.propose(s.PeeringEnd(self._peering.id))

    async def _remove_in_batches(self, kept: set[str]) -> None:
        """Remove the services that are not `kept`, except for a last batch, which the caller's next command removes."""
        batch: list[s.ServiceImport] = []
        count = 0
        for name, size in await self._reader.read_in_steps(self._list_removed, kept):
            if count + size > MAX_REMOVALS:
                await asyncio.gather(*map(self._server.propose, batch))
                batch = []
                count = 0
            batch.append(s.ServiceImport(self._peering.id, name, []))
            count += size

    def _list_removed(self, store: StateStore, kept: set[str]) -> Steps[list[tuple[str, int]]]:
        """Return the stored services that are not `kept`, each with its number of instances, and forget their receipts."""
        stored = self._get_imports(store).catalog.services.by_name
        removed = [(name, len(stored[name])) for name in stored if name not in kept]
        for name, _ in removed:
            for key in stored[name]:
                self._receipts.pop(key, None)
            yield
        return removed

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
        for name in list(self._kept):
            if name not in allowed:
                if nonce := self._due.pop(name, ""):
                    self._answer(wire.SERVICE, nonce)
                self._postponed.pop(name, None)
                if not name.endswith(SIDECAR_SUFFIX):
                    self._drop(name)
            elif name not in self._allowed:
                self._due[name] = ""
                self._has_work.set()
        self._allowed = allowed
        self._indexes = {name: index for name, index in self._indexes.items() if name in allowed}
        self._imported_numbers = {name: number for name, number in self._imported_numbers.items() if name in allowed}
        for name in self._status.list_subjects("import"):
            if name not in self._allowed:
                self._status.set_problem("import", name, "")
        if problem:
            raise InvalidRequest(problem)

    async def _import_service(self, name: str, content: bytes) -> None:
        if fold(name) not in self._allowed:
            if content:
                raise InvalidRequest("the service is not in the list of exported services")
            return
        number = self._kept_numbers[fold(name)]
        cost = await self._status.charge_import(len(content))
        obstacle = self._explain_no_growth()
        free_bytes = await self._reader.read(self._measure_free_bytes)
        plan, problem = await self._reader.read_in_steps(self._plan_service, name, content, free_bytes, number)
        cost += await self._status.charge_import(0, rows=plan.rows)
        if plan.has_changes:
            cost += await self._write(s.ServiceImport(self._peering.id, name, [each for each, _ in plan.accepted.values()]))
        for key in plan.stored.keys() - plan.accepted.keys():
            self._receipts.pop(key, None)
        self._receipts |= {key: receipt for key, (_, receipt) in plan.accepted.items()}
        name = fold(name)
        self._imported_numbers[name] = number
        self._indexes[name] = await self._reader.read(self._get_index, name)
        if cost:
            self._paused_until[name] = runtime.monotonic() + 2 * cost
        if not plan.is_complete:
            self._postponed[name] = 0 if plan.awaits_others else free_bytes
            reason = obstacle or f"a peer may use at most {MAX_PEER_BYTES} bytes, and its services must agree about their nodes"
            problem = f"new instances or metadata are left out, because {reason}"
        if problem:
            raise InvalidRequest(problem)

    def _get_index(self, store: StateStore, name: str) -> int:
        return self._get_imports(store).topics.get_index(service_topic(fold(name)))

    def _plan_service(
        self, store: StateStore, name: str, content: bytes, free_bytes: int, number: int
    ) -> Steps[tuple[Admission, str]]:
        """Return the decision about a message, and the reason why invalid instances are left out."""

        def is_newer(service: str) -> bool:
            return self._imported_numbers.get(fold(service), 0) > number

        is_current = self._indexes.get(fold(name)) == self._get_index(store, name)
        plan = Admission(self._get_imports(store), name, free_bytes, self._receipts, is_newer)
        yield from plan.read_stored()
        receipts = ((key, self._receipts.get(key, NOT_SENT)) for key in plan.stored if is_current)
        known = {receipt.digest: (key, (plan.stored[key], receipt)) for key, receipt in receipts}
        offers, problem = yield from select_valid(name, content, known)
        yield from plan.decide(offers)
        return plan, problem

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
            raise NoLeader("the CA of this cluster is not initialized yet")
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


def _is_upsert(response: wire.Response) -> bool:
    return response.operation == wire.UPSERT and response.content is not None and bool(response.nonce)


def _measure_kept(response: wire.Response) -> int:
    """Return the most memory that a kept message takes. A character has up to four bytes, and the name is stored twice."""
    return len(response.content or b"") + 4 * (2 * len(response.resource_id) + len(response.nonce)) + 512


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


def select_valid(name: str, content: bytes, known: Mapping[bytes, tuple[Key, Offer]]) -> Steps[tuple[dict[Key, Offer], str]]:
    """Return the valid instances in a message for the service `name`, and the reason why others are left out.

    `known` has the stored instances by digest. Raises `InvalidMessage` if the message is not a list of instances.
    """
    found: dict[Key, Offer] = {}
    size = 0
    problem = ""
    for count, data in enumerate(wire.split_list(content), 1):
        if count > wire.MAX_INSTANCES:
            return found, f"instances are left out, because one service may have at most {wire.MAX_INSTANCES}"
        yield
        digest = hashlib.sha256(data).digest()
        try:
            key, offer = known.get(digest) or _decode(name, data, digest)
        except (InvalidMessage, InvalidRequest) as error:
            problem = problem or f"an instance is left out: {error}"
            continue
        if (size := size + offer[1].size_bytes) > MAX_SERVICE_BYTES:
            return found, f"instances are left out, because one service may have at most {MAX_SERVICE_BYTES} bytes"
        found[key] = offer
    return found, problem


def _decode(name: str, data: bytes, digest: bytes) -> tuple[Key, Offer]:
    instance = _validate(name, wire.decode_instance(data))
    key = (fold(instance.node.node), fold(instance.service.id))
    memory = charge_node(instance.node) + charge_instance(key, instance.service)
    # The catalog copies the tags into the check.
    size = max(measure_bytes((instance, instance.service.tags)), memory // _DECODED_RATIO)
    return key, (instance, Receipt(size, digest))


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
    numbers += [each.port for each in service.ports or ()]
    if max(numbers) > _MAX_PORT:
        raise InvalidRequest(f"a port or a weight of {service.id!r:.100} is not between 0 and {_MAX_PORT}")
    service = replace(service, weights=select_weights(weights))
    if not service.kind:
        service = replace(service, proxy=records.NO_PROXY, connect=records.NO_CONNECT)
    elif service.kind != CONNECT_PROXY or fold(service.proxy.destination_service_name) + SIDECAR_SUFFIX != fold(name):
        raise InvalidRequest(f"{service.id!r:.100} is neither a plain instance nor the sidecar that its name stands for")
    elif not _is_usable(service.connect.peer_meta):
        raise InvalidRequest(f"the sidecar {service.id!r:.100} does not have a valid server name, identity or protocol")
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
