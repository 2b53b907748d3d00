"""Size limits of requests that depend on what the catalog contains. `validation.sizes` has the limits of single fields.

A request may contain a value above a limit if the catalog already has that value. Otherwise an agent could no longer report the
status of a check that an earlier release has stored, and an operator could not deregister the check.

Some data of a registration is multiplied. Each check stores the tags of its service, and each instance is returned together with
its node and the node's checks. For example, 100 kB of node metadata on a node with 1,000 instances make 100 MB. `RepeatedData`
limits such products, even if one of the factors is already in the catalog.

The copies of tags are stored, so they are also in each snapshot and in the lists of all checks, which must not fail. Therefore
their total for one service has a limit too. The data of a node is repeated only in replies, so `CatalogReads` limits that total.
"""

from collections import Counter
from collections.abc import AsyncIterator, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from discovery.base.errors import TooLarge
from discovery.base.identifiers import fold
from discovery.model.records import SERVICE_MAINTENANCE_PREFIX, HealthCheck, NodeService
from discovery.model.rpc import requests as r
from discovery.replication.store_reader import StoreReader
from discovery.state.catalog.tables import Key, measure_tags
from discovery.state.catalog.writes import Catalog
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import run_in_steps
from discovery.validation.problems import Problem, Problems, refuse_added_in_steps
from discovery.validation.sizes import (
    FREE_COPIES,
    FREE_NODE_BYTES,
    MAX_COPIED_BYTES,
    MAX_LOOKUP_TEXT,
    MAX_REPEATED_BYTES,
    MAX_TEXT,
    Excess,
    find_excess,
    is_small,
    measure_bytes,
)

_MIN_ROW_BYTES: Final = 256
"""Minimum size that is counted for a change of a node or its checks. Even a tiny change touches all instances of the node."""
_FREE_INSTANCES: Final = 1
"""Maximum number of instances that a request may add to a node without counting the node's stored data for each of them.

So the limit of `RepeatedData` never keeps an agent from registering a single service on an existing node.
"""
_MAX_REREAD_BYTES: Final = 64 << 20
"""Maximum bytes that a transaction may return by reading the same objects repeatedly.

With the default settings, a transaction that reads keys over HTTP cannot reach this limit.
"""


async def check_sizes(reader: StoreReader, request: Any) -> None:
    """Raise `TooLarge` if a field of a request exceeds its limit."""
    is_lookup = isinstance(request, r.QueryOptions) or getattr(request, "op", "").startswith("delete")

    def refuse(stored: Iterable[Excess | None]) -> Steps[None]:
        found = find_excess(request, MAX_LOOKUP_TEXT if is_lookup else MAX_TEXT)
        return refuse_added_in_steps(_to_problems(found), _to_problems(stored))

    try:
        # A follower must be able to forward an ordinary request even while it installs a snapshot.
        await run_in_steps(refuse(()))
    except TooLarge:
        await reader.read_in_steps(lambda store: refuse(_find_stored_excess(store.catalog, request)))


@dataclass
class _Value:
    """Text, list or map as the key of a problem."""

    value: Any

    def __hash__(self) -> int:
        return len(self.value)


def _to_problems(found: Iterable[Excess | None]) -> Problems:
    return (None if each is None else Problem(each.error, _Value(each.value), error=TooLarge) for each in found)


def _find_stored_excess(catalog: Catalog, request: object) -> Iterator[Excess | None]:
    """Yield the values above the size limits that are already stored in the nodes, services and checks that a request names.

    The request may contain these values without being rejected.
    """
    seen: set[int] = set()
    for each in _list_registrations(request):
        node = fold(each.node)
        rows: list[msgspec.Struct | None] = [catalog.nodes.rows.get(node)]
        if each.service is not None:
            rows.append(catalog.services.rows.get((node, fold(each.service.id or each.service.service))))
        for check in _list_checks(each):
            rows += (
                catalog.checks.rows.get((node, fold(check.check_id))),
                catalog.services.rows.get((node, fold(check.service_id))),
            )
        for row in rows:
            if row is not None and id(row) not in seen:
                seen.add(id(row))
                yield from find_excess(row)
            yield None


def _list_registrations(request: object, *, only_stored: bool = False) -> Iterator[r.RegisterRequest]:
    """Yield the nodes, services and checks that a request names, in the form of registrations.

    With `only_stored`, skip those that a transaction reads, deletes or ignores.
    """
    if isinstance(request, r.RegisterRequest):
        yield request
    elif isinstance(request, r.RegisterManyRequest):
        yield from request.registrations
    elif isinstance(request, r.DeregisterRequest):
        yield r.RegisterRequest(
            node=request.node, service=NodeService(id=request.service_id), check=HealthCheck(check_id=request.check_id)
        )
    elif isinstance(request, r.TxnRequest):
        for op in request.ops:
            part = op.node or op.service or op.check
            if part is None or (only_stored and (op.kv is not None or part.verb not in ("set", "cas"))):
                continue
            if op.node is not None:
                node = op.node.node
                yield r.RegisterRequest(
                    id=node.id, node=node.node, address=node.address, tagged_addresses=node.tagged_addresses, node_meta=node.meta
                )
            if op.service is not None and (op.service is part or not only_stored):
                yield r.RegisterRequest(node=op.service.node, service=op.service.service, skip_node_update=True)
            if op.check is not None and (op.check is part or not only_stored):
                yield r.RegisterRequest(node=op.check.check.node, check=op.check.check, skip_node_update=True)


def _list_checks(request: r.RegisterRequest) -> list[HealthCheck]:
    return [check for check in (*(request.checks or ()), request.check) if check is not None]


def check_repeated_reads(store: StateStore, ops: Sequence[r.TxnOp]) -> None:
    """Raise `TooLarge` if a transaction would return the same large objects many times."""
    catalog = store.catalog
    keys = [op.kv.dir_ent.key for op in ops if op.kv is not None and op.kv.verb in ("get", "get-or-empty")]
    services = [(fold(each.node), fold(each.service.id)) for op in ops if (each := op.service) and each.verb == "get"]
    checks = [(fold(part.check.node), fold(part.check.check_id)) for op in ops if (part := op.check) and part.verb == "get"]
    tables: list[tuple[Mapping[Any, object], list[Any]]] = [
        (store.kv.rows, keys),
        (catalog.services.rows, services),
        (catalog.checks.rows, checks),
    ]
    repeats = [(rows.get(name), count - 1) for rows, names in tables for name, count in Counter(names).items() if count > 1]
    if not repeats:
        return
    # An earlier operation may write the object.
    written_bytes = max(map(measure_bytes, ops))
    if sum(count * max(measure_bytes(row), written_bytes) for row, count in repeats) > _MAX_REREAD_BYTES:
        raise TooLarge(f"Field Ops is too large: it gets the same objects again, and the limit is {_MAX_REREAD_BYTES} bytes")


class _Additions(NamedTuple):
    """Amount of data that a request adds to the catalog. `node_bytes` and `instances` are keyed by the case-folded node name."""

    tag_bytes: int
    copied_bytes: Counter[str]
    """Growth of `_count_copied_tags`, by the case-folded name of each service whose checks get more bytes of tags."""
    node_bytes: Counter[str]
    instances: Counter[str]


class RepeatedData:
    """Limit for registration data that is multiplied, such as a node's metadata, which is returned with each of its instances.

    Requests that were accepted but are not applied yet count as if they were stored.
    """

    def __init__(self) -> None:
        self._pending: list[_Additions] = []

    @asynccontextmanager
    async def admit(self, reader: StoreReader, request: object) -> AsyncIterator[None]:
        """Check a registration or transaction against the limit, and count its data while the `with` block writes it.

        Raises `TooLarge`.
        """
        added = await reader.read_in_steps(self._check, request)
        self._pending.append(added)
        try:
            yield
        finally:
            self._pending.remove(added)

    def _check(self, store: StateStore, request: object) -> Steps[_Additions]:
        catalog = store.catalog
        added = yield from _measure_additions(catalog, request)
        nodes = () if is_small(request) else added.node_bytes | added.instances
        total = added.tag_bytes + sum(self._count_for_node(catalog, node, added) for node in nodes)
        if total > MAX_REPEATED_BYTES:
            raise TooLarge(
                f"Registration is too large: it repeats {total} bytes, and the limit is {MAX_REPEATED_BYTES}. Each check repeats"
                " the Tags of its service, and each instance repeats its Node with the Checks of the node. Use fewer of them."
            )
        for service in +added.copied_bytes:
            copied = _count_copied_tags(catalog, service) + sum(each.copied_bytes[service] for each in (added, *self._pending))
            if copied > MAX_COPIED_BYTES:
                raise TooLarge(
                    f'Registration is too large: with it, the checks of service "{service}" repeat {copied} bytes of Tags,'
                    f" and the limit is {MAX_COPIED_BYTES}. Use fewer checks, or shorter Tags."
                )
        return added

    def _count_for_node(self, catalog: Catalog, node: str, added: _Additions) -> int:
        """Return how many bytes a request adds by repeating a node's data in each instance on the node.

        That is the node's new data times all its instances, plus its existing data times the new instances.
        """
        total = 0
        if (new_bytes := added.node_bytes[node] - FREE_NODE_BYTES) > 0:
            instances = len(catalog.services.by_node[node]) + sum(each.instances[node] for each in (added, *self._pending))
            total += new_bytes * instances
        if added.instances[node] > _FREE_INSTANCES:
            checks = [catalog.checks.rows[key] for key in catalog.checks.by_instance[node, ""]]
            other_bytes = measure_bytes((catalog.nodes.rows.get(node), checks))
            other_bytes += sum(each.node_bytes[node] for each in self._pending)
            total += max(0, other_bytes - FREE_NODE_BYTES) * added.instances[node]
        return total


def _count_copied_tags(catalog: Catalog, service: str) -> int:
    """Return the bytes of tags in the checks of a service, minus the free copies. The result may be negative."""
    return catalog.checks.tag_bytes[service] - FREE_COPIES * catalog.services.tag_bytes[service]


def _measure_additions(catalog: Catalog, request: object) -> Generator[None, None, _Additions]:
    tag_bytes = 0
    copied_bytes: Counter[str] = Counter()
    free_bytes: Counter[str] = Counter()
    node_bytes: Counter[str] = Counter()
    instances: Counter[str] = Counter()
    services: dict[Key, NodeService] = {}
    latest: dict[tuple[str, str | None], object] = {}

    def add_version(node: str, check_id: str | None, version: object, stored: object) -> None:
        # A bulk request may repeat the node with each instance. Only a change touches the other instances.
        if latest.get((node, check_id)) != version:
            latest[node, check_id] = version
            node_bytes[node] += max(measure_bytes(version) - measure_bytes(stored), _MIN_ROW_BYTES)

    for each in _list_registrations(request, only_stored=True):
        node = fold(each.node)
        if not each.skip_node_update:
            fields = (each.id, each.node, each.address, each.datacenter, each.tagged_addresses, each.node_meta, each.locality)
            add_version(node, None, fields, catalog.nodes.rows.get(node))
        if each.service is not None:
            key = (node, fold(each.service.id or each.service.service))
            previous = services.get(key) or catalog.services.rows.get(key)
            instances[node] += previous is None
            services[key] = each.service
            for version, sign in ((each.service, 1), (previous, -1)):
                if version is not None:
                    free_bytes[fold(version.service)] += sign * FREE_COPIES * measure_tags(version.tags)
        for check in _list_checks(each):
            key = (node, fold(check.service_id))
            stored = catalog.checks.rows.get((node, fold(check.check_id or check.name)))
            if not check.service_id:
                add_version(node, check.check_id, check, stored)
            elif (service := services.get(key) or catalog.services.rows.get(key)) is not None:
                name = fold(service.service)
                growth = measure_tags(service.tags)
                tag_bytes += len(name) + growth
                if stored is not None and stored.service_id and fold(stored.service_name) == name:
                    growth -= measure_tags(stored.service_tags)
                # An instance can always report its status, and enter maintenance mode.
                if growth > 0 and check.check_id != SERVICE_MAINTENANCE_PREFIX + check.service_id:
                    copied_bytes[name] += growth
            yield
        yield
    for name in copied_bytes:
        copied_bytes[name] -= free_bytes[name]
    return _Additions(tag_bytes, copied_bytes, node_bytes, instances)
