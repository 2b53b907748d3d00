"""The catalog of one peer: the instances that it has exported to us."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.features.peering.schema import SIDECAR_SUFFIX
from discovery.model.records import CheckServiceNode
from discovery.state.catalog.peer_catalogs import PeerTopics
from discovery.state.catalog.tables import Key
from discovery.state.catalog.writes import Catalog
from discovery.state.containers.tables import Changes, Steps, Table, Topics, with_indexes
from discovery.state.coordinate import Coordinates
from discovery.state.session import Sessions, SessionTable
from discovery.validation.sizes import measure_bytes


class Imports:
    """Catalog of one peer. A node exists while it has instances."""

    def __init__(self, changes: Changes, topics: Topics, peer_name: str) -> None:
        self.topics = own = PeerTopics(topics, peer_name)
        self.catalog = Catalog(changes, own, Sessions(changes, own, SessionTable(changes), ()), Coordinates(changes, own))
        self._size = [0]
        for table in self._list_tables():
            table.observers.append(partial(_count_bytes, self._size))

    def _list_tables(self) -> tuple[Table[Any, Any], ...]:
        return self.catalog.nodes, self.catalog.services, self.catalog.checks

    @property
    def size_bytes(self) -> int:
        """Encoded size of all nodes, instances and checks."""
        return self._size[0]

    def replace_service(self, name: str, instances: Sequence[CheckServiceNode]) -> Steps[None]:
        """Replace all instances of a service. Rows that stay the same keep their index. Raises `InvalidRequest`."""
        catalog = self.catalog
        outdated = dict.fromkeys(catalog.services.by_name[fold(name)])
        for instance in instances:
            node = instance.node.node
            key = (fold(node), fold(instance.service.id or instance.service.service))
            outdated.pop(key, None)
            # The services of a renamed node arrive one by one, so the new name must not remove the old one.
            yield from catalog.put_node(instance.node, by_name=True)
            catalog.put_service(node, instance.service)
            kept = {fold(check.check_id) for check in instance.checks}
            for _, check_id in (*catalog.checks.by_instance[key], *catalog.checks.by_instance[key[0], ""]):
                if check_id not in kept:
                    catalog.remove_check(node, check_id)
                    yield
            for check in instance.checks:
                catalog.put_check(check, node)
                yield
            yield
        yield from self._remove(outdated)

    def keep_only(self, names: Iterable[str]) -> Steps[None]:
        """Remove the services that are neither among `names` nor the sidecar of one of them."""
        kept = yield from list_allowed(names)
        for name in sorted(self.catalog.services.by_name):
            if name not in kept:
                yield from self._remove(tuple(self.catalog.services.by_name[name]))
            yield

    def _remove(self, keys: Iterable[Key]) -> Steps[None]:
        for node, service_id in keys:
            yield from self.catalog.remove_service(node, service_id)
            if not self.catalog.services.by_node[node]:
                yield from self.catalog.remove_node(node)
            yield
        # The store would otherwise look for these nodes in the local catalog.
        yield from self.catalog.touch_changed_nodes()

    def count_on_changed_nodes(self, instances: Sequence[CheckServiceNode]) -> Steps[int]:
        """Return the number of stored instances, of any service, whose node `instances` would change."""
        counts: dict[str, int] = {}
        for instance in instances:
            key = fold(instance.node.node)
            node = replace(instance.node, peer_name=self.topics.peer_name)
            if (old := self.catalog.nodes.rows.get(key)) is not None and with_indexes(old, 0, 0) != node:
                counts[key] = len(self.catalog.services.by_node[key])
            yield
        return sum(counts.values())

    def predict(self, name: str, instances: Sequence[CheckServiceNode]) -> Steps[int | None]:
        """Return by how many bytes `replace_service` would grow the catalog, or None if it would change nothing.

        Nothing is changed, so the caller may pause freely. The result does not count the nodes that would be removed. Raises
        `InvalidRequest` for instances that cannot be stored.
        """
        changes = Changes()
        trial = Imports(changes, Topics(changes), self.topics.peer_name)
        yield from trial.replace_service(name, instances)
        growth = 0
        is_changed = False
        for new_table, table in zip(trial._list_tables(), self._list_tables(), strict=True):
            for key, row in new_table.rows.items():
                old = table.rows.get(key)
                if old is None or with_indexes(old, 0, 0) != row:
                    growth = growth + _measure(row) - _measure(old)
                    is_changed = True
                yield
        services = self.catalog.services
        checks = self.catalog.checks
        for key in tuple(services.by_name[fold(name)]):
            removed: list[object] = [] if key in trial.catalog.services.rows else [services.rows.get(key)]
            removed += (checks.rows.get(each) for each in checks.by_instance[key] if each not in trial.catalog.checks.rows)
            if removed:
                growth = growth - sum(map(_measure, removed))
                is_changed = True
            elif any(each not in trial.catalog.checks.rows for each in checks.by_instance[key[0], ""]):
                is_changed = True
            yield
        yield from changes.release_journal()
        yield from trial.catalog.release()
        return growth if is_changed else None


def list_allowed(names: Iterable[str]) -> Steps[set[str]]:
    """Return the services, in lower case, that a peer with this list may send: those of the list, and their sidecars."""
    allowed: set[str] = set()
    for name in map(fold, names):
        allowed.update((name, name + SIDECAR_SUFFIX))
        yield
    return allowed


def _measure(row: object) -> int:
    return 0 if row is None else measure_bytes(row)


def _count_bytes(size: list[int], _key: object, old: object, new: object) -> None:
    size[0] += _measure(new) - _measure(old)
