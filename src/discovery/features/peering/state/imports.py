"""The catalog of one peer: the instances that it has exported to us."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple, replace

from discovery.base.identifiers import fold
from discovery.features.peering.schema import SIDECAR_SUFFIX
from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.state.catalog.peer_catalogs import PeerTopics
from discovery.state.catalog.tables import Key
from discovery.state.catalog.writes import Catalog
from discovery.state.containers.tables import Changes, Steps, Topics
from discovery.state.coordinate import Coordinates
from discovery.state.session import Sessions, SessionTable

_NODE_BYTES: Final = 900
_INSTANCE_BYTES: Final = 1500
_SIDECAR_BYTES: Final = 600
_NAME_BYTES: Final = 1800
"""Memory of each kind of object besides its texts, with its entries in indexes, topics and caches. Tests check these figures."""


class Imports:
    """Catalog of one peer. A node exists while it has instances."""

    def __init__(self, changes: Changes, topics: Topics, peer_name: str) -> None:
        self.topics = own = PeerTopics(topics, peer_name)
        self.catalog = Catalog(changes, own, Sessions(changes, own, SessionTable(changes), ()), Coordinates(changes, own))
        self._charge = _Charge()
        self.catalog.nodes.observers.append(self._charge.count_node)
        self.catalog.services.observers.append(self._charge.count_instance)

    @property
    def size_bytes(self) -> int:
        """Most memory that the catalog takes. A change of health does not change it."""
        return self._charge.size_bytes

    def find_instance(self, key: Key) -> CheckServiceNode | None:
        """Return the stored rows of an instance. This also works while a dropped catalog is being freed."""
        catalog = self.catalog
        if (service := catalog.services.rows.get(key)) is None:
            return None
        checks = catalog.checks
        return CheckServiceNode(catalog.nodes.rows[key[0]], service, [checks.rows[each] for each in checks.by_instance[key]])

    def replace_service(self, name: str, instances: Sequence[CheckServiceNode]) -> Steps[None]:
        """Replace all instances of a service. Rows that stay the same keep their index. Raises `InvalidRequest`."""
        catalog = self.catalog
        outdated = dict.fromkeys(catalog.services.by_name[fold(name)])
        for instance in instances:
            node = instance.node.node
            key = (fold(node), fold(instance.service.id or instance.service.service))
            outdated.pop(key, None)
            # A check can still have a former spelling of its node's name.
            if instance == self.find_instance(key) and all(check.node == node for check in instance.checks):
                yield
                continue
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


def list_allowed(names: Iterable[str]) -> Steps[set[str]]:
    """Return the services, in lower case, that a peer with this list may send: those of the list, and their sidecars."""
    allowed: set[str] = set()
    for name in map(fold, names):
        allowed.update((name, name + SIDECAR_SUFFIX))
        yield
    return allowed


class _Charge:
    """Sum of the charges for the nodes, the instances, and each spelling of a service's name."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._names: Counter[str] = Counter()

    def count_node(self, _name: str, old: Node | None, new: Node | None) -> None:
        self.size_bytes += charge_node(new) - charge_node(old)

    def count_instance(self, key: Key, old: NodeService | None, new: NodeService | None) -> None:
        self.size_bytes += charge_instance(key, new) - charge_instance(key, old)
        if new is not None:
            if new.service not in self._names:
                self.size_bytes += charge_name(new.service)
            self._names[new.service] += 1
        if old is not None:
            self._names[old.service] -= 1
            if not self._names[old.service]:
                del self._names[old.service]
                self.size_bytes -= charge_name(old.service)


def charge_node(node: Node | None) -> int:
    """Return the most memory that a node takes. Here and below, the factors count the copies of a text in keys and topics."""
    if node is None:
        return 0
    return _NODE_BYTES + _measure(replace(node, peer_name="")) + 6 * _measure(fold(node.node)) + 2 * _measure(node.id)


def charge_instance(key: Key, service: NodeService | None) -> int:
    """Return the most memory that an instance takes. This includes one check, so that health needs no further memory."""
    if service is None:
        return 0
    copies = 5 * _measure(key[0]) + 7 * _measure(key[1]) + _measure(service.service) + _measure(service.tags)
    return _INSTANCE_BYTES + _SIDECAR_BYTES * bool(service.kind) + _measure(replace(service, peer_name="")) + copies


def charge_name(name: str) -> int:
    """Return the most memory that a service takes besides its instances."""
    return _NAME_BYTES + 14 * _measure(fold(name))


def _measure(value: object) -> int:
    """Return the most memory that the texts, lists and maps in a value take."""
    if not value:
        return 0
    if isinstance(value, str):
        # One character can widen all others, and an encoder attaches the UTF-8 form. Memory is allocated in units of 16 bytes.
        return (64 + len(value) if value.isascii() else 112 + 4 * len(value) + len(value.encode())) & ~15
    if isinstance(value, list):
        return 64 + 32 * len(value) + sum(map(_measure, value))
    if isinstance(value, dict):
        return 160 + 48 * len(value) + sum(map(_measure, (*value, *value.values())))
    return 48 + sum(map(_measure, filter(None, astuple(value)))) if isinstance(value, Struct) else 0
