"""Tables of the catalog with their indexes and counters."""

from collections import Counter
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from discovery.base.identifiers import fold, normalize_host
from discovery.model.mesh.service_kinds import GATEWAYS
from discovery.model.records import PASSING, HealthCheck, Node, NodeService
from discovery.model.selection.exclusive import asks_for_exclusive
from discovery.state.containers.ordered_map import OrderedMap
from discovery.state.containers.suffix_index import SuffixIndex
from discovery.state.containers.tables import Changes, Index, SortedIndex, Table
from discovery.state.session import is_session_check
from discovery.validation.sizes import measure_bytes

from .services import connect_name

Key = tuple[str, str]
"""Key of an instance or a check: the node name, and the service id or check id, both in lower case."""


class NodeTable(Table[str, Node]):
    """Table of nodes. The key is the node's name in lower case. A sorted index finds nodes by their id in lower case."""

    def __init__(self, changes: Changes) -> None:
        self._names_by_id: OrderedMap[tuple[str] | dict[str, None]] = OrderedMap()
        """A cluster peer can give one id to any number of nodes, so several names are a dict that is changed in place."""
        self.by_suffix: SuffixIndex[Node] = SuffixIndex(lambda node: node.node)
        self._by_address: SortedIndex[str, str, Node] = SortedIndex(lambda _key, node: (_normalize_address(node.address),))
        super().__init__(changes, self.by_suffix, self._by_address)

    def _set_row(self, key: str, old: Node | None, new: Node | None) -> None:
        super()._set_row(key, old, new)
        old_id = fold(old.id) if old is not None else ""
        new_id = fold(new.id) if new is not None else ""
        if old_id == new_id:
            return
        if old_id:
            self._remove_name(old_id, key)
        if new_id:
            self._add_name(new_id, key)

    def _add_name(self, node_id: str, name: str) -> None:
        names = self._names_by_id.rows.get(node_id)
        if isinstance(names, dict):
            names[name] = None
        else:
            self._names_by_id.put(node_id, (name,) if names is None else dict.fromkeys((*names, name)))

    def _remove_name(self, node_id: str, name: str) -> None:
        names = self._names_by_id.rows[node_id]
        if isinstance(names, dict) and len(names) > 1:
            del names[name]
        else:
            self._names_by_id.remove(node_id)

    def list_at(self, address: str) -> Sequence[str]:
        """Return the sorted keys of the nodes with this address, in any spelling."""
        return self._by_address[_normalize_address(address)]

    def find_by_id(self, node_id: str) -> Node | None:
        names = self._names_by_id.rows.get(fold(node_id)) if node_id else None
        return self.rows[min(names)] if names else None

    def find_by_id_prefix(self, prefix: str) -> Node | None:
        """Return the node whose id starts with `prefix` (in lower case). Return None if no id or several ids match."""
        ids = self._names_by_id.keys_under(prefix)
        first = next(ids, None)
        second = next(ids, None)
        return self.find_by_id(first) if first is not None and second is None else None


def _normalize_address(text: str) -> str:
    # DNS takes an address with brackets or a zone for a host name.
    return normalize_host(text) if ":" in text and set(text).isdisjoint("[]%") else text


class ServiceTable(Table[Key, NodeService]):
    """Service instances, with the names and tags of all services."""

    def __init__(self, changes: Changes) -> None:
        self.by_node: SortedIndex[str, Key, NodeService] = SortedIndex(lambda key, _service: (key[0],), by_key=True)
        self.by_name: SortedIndex[str, Key, NodeService] = SortedIndex(lambda _key, service: (fold(service.service),))
        self.by_connect_name: Index[str, Key, NodeService] = Index(_connect_names)
        self.by_upstream: Index[str, Key, NodeService] = Index(_upstream_names)
        """Index that finds the proxies with a given upstream. The key is the upstream's name in lower case."""
        self.by_gateway_kind: Index[str, Key, NodeService] = Index(
            lambda _key, service: (service.kind,) if service.kind in GATEWAYS else ()
        )
        self.by_address: SortedIndex[str, Key, NodeService] = SortedIndex(
            lambda _key, service: (service.address,) if service.address else (), is_large=True
        )
        """Instances that have an address of their own."""
        self.by_exclusive_name: Index[str, Key, NodeService] = Index(
            lambda _key, service: (fold(service.service),) if asks_for_exclusive(service) else ()
        )
        """Instances that ask for an exclusive name."""
        self.tag_counts: dict[str, dict[str | None, int]] = {}
        """Number of instances by service name (case-sensitive) and tag. The count under the tag None is the service's total."""
        self.tag_bytes: Counter[str] = Counter()
        """Size of the tags of all instances, by service name in lower case."""
        mesh = (self.by_connect_name, self.by_upstream, self.by_gateway_kind)
        super().__init__(changes, self.by_node, self.by_name, self.by_address, self.by_exclusive_name, *mesh)

    def _set_row(self, key: Key, old: NodeService | None, new: NodeService | None) -> None:
        super()._set_row(key, old, new)
        for row, sign in ((new, 1), (old, -1)):
            if row is not None and row.tags:
                _add_tag_bytes(self.tag_bytes, row.service, sign * measure_tags(row.tags))
        if old is not None and new is not None and old.service == new.service:
            if old.tags != new.tags:
                self._update_counts(new.service, set(new.tags) - set(old.tags), 1)
                self._update_counts(new.service, set(old.tags) - set(new.tags), -1)
            return
        if new is not None:
            self._update_counts(new.service, {None, *new.tags}, 1)
        if old is not None:
            self._update_counts(old.service, {None, *old.tags}, -1)

    def any_instance(self, name: str) -> NodeService | None:
        """Return an arbitrary instance of a service. `name` must be in lower case."""
        keys = self.by_name[name]
        return self.rows[keys[0]] if keys else None

    def _update_counts(self, name: str, tags: Collection[str | None], change: int) -> None:
        """Add `change` (1 or -1) to the number of instances with each of `tags`."""
        counts = self.tag_counts.setdefault(name, {})
        for tag in tags:
            count = counts.get(tag, 0) + change
            if count:
                counts[tag] = count
            else:
                del counts[tag]
        if not counts:
            del self.tag_counts[name]


def _connect_names(_key: Key, service: NodeService) -> tuple[str, ...]:
    name = connect_name(service)
    return () if name is None else (name,)


def _upstream_names(_key: Key, service: NodeService) -> tuple[str, ...]:
    upstreams = service.proxy.upstreams
    return tuple({fold(upstream.destination_name) for upstream in upstreams}) if upstreams else ()


class CheckTable(Table[Key, HealthCheck]):
    """Health checks of nodes and service instances."""

    def __init__(self, changes: Changes) -> None:
        self.by_node: SortedIndex[str, Key, HealthCheck] = SortedIndex(lambda key, _check: (key[0],), by_key=True)
        self.by_instance: SortedIndex[Key, Key, HealthCheck] = SortedIndex(
            lambda key, check: ((key[0], fold(check.service_id)),), is_large=True
        )
        """Checks by the key of their instance. Node-level checks have the key (node, "")."""
        self.by_service: SortedIndex[str, Key, HealthCheck] = SortedIndex(_service_of_check)
        """Checks by their own `ServiceName` in lower case.

        For the check of an instance, this is the name that the instance had when the check was last registered.
        """
        self.not_passing_by_status: Index[str, Key, HealthCheck] = Index(
            lambda _key, check: (fold(check.status),) if check.status != PASSING else ()
        )
        self.by_session_name: Index[tuple[str, str], Key, HealthCheck] = Index(
            lambda key, check: ((key[0], check.definition.session_name),) if is_session_check(check) else ()
        )
        self.tag_bytes: Counter[str] = Counter()
        """Size of the tags that checks have copied from their instances, by `ServiceName` in lower case."""
        super().__init__(
            changes, self.by_node, self.by_instance, self.by_service, self.not_passing_by_status, self.by_session_name
        )

    def _set_row(self, key: Key, old: HealthCheck | None, new: HealthCheck | None) -> None:
        super()._set_row(key, old, new)
        for row, sign in ((new, 1), (old, -1)):
            if row is not None and row.service_tags and row.service_id:
                _add_tag_bytes(self.tag_bytes, row.service_name, sign * measure_tags(row.service_tags))


def measure_tags(tags: Sequence[str] | None) -> int:
    """Return the approximate size of encoded tags in bytes."""
    return measure_bytes(tags) if tags else 0


def _add_tag_bytes(sizes: Counter[str], service: str, size: int) -> None:
    name = fold(service)
    sizes[name] += size
    if not sizes[name]:
        del sizes[name]


def with_status_time(check: HealthCheck, time: str | None) -> HealthCheck:
    """Return `check` with its field `status_changed_at` set to `time`. If `time` is empty, return `check` unchanged.

    Consul has no such field, so only snapshots and the endpoints that Consul does not have use this function.
    """
    return check if not time else replace(check, status_changed_at=time)


def _service_of_check(_key: Key, check: HealthCheck) -> tuple[str, ...]:
    return (fold(check.service_name),) if check.service_name else ()
