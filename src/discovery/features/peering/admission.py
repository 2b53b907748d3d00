"""The leader's decision about which parts of a peer's message about a service are stored.

Health and removals always are. Everything else must pass two rules:

- The catalog grows only within its share of memory, and not at all while the servers are low on memory or disk space.
- A reply repeats a node in each of its instances. So a node may not be larger than any of these instances was when the peer sent
  it, with its own copy of the node. A peer sends all services of a changed node again, and the last of them brings the change.

If a change fails them, the stored rows stay and get the new health, unless the instance has moved to another address.

Messages can overtake each other. One that is late leaves the nodes and instances of the later ones unchanged.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.state.catalog.tables import Key
from discovery.state.containers.tables import Steps
from discovery.validation.sizes import measure_bytes

from .state.imports import Imports, charge_instance, charge_name, charge_node


class Receipt(NamedTuple):
    """Description of an instance as the peer has last sent it."""

    size_bytes: int
    digest: bytes = b""
    """Digest of its encoded form. It is empty if the stored rows differ from that form."""


NOT_SENT: Final = Receipt(1024)
"""Receipt of a stored instance that the current stream has not sent yet."""

Offer = tuple[CheckServiceNode, Receipt]


class Admission:
    """Decision about one message. `free_bytes` is the number of bytes by which the catalog may grow.

    `is_newer` returns whether the stored instances of a service are from a later message than this one.
    """

    def __init__(
        self, imports: Imports, name: str, free_bytes: int, receipts: Mapping[Key, Receipt], is_newer: Callable[[str], bool]
    ) -> None:
        self._imports = imports
        self._catalog = imports.catalog
        self._free_bytes = free_bytes
        self._receipts = receipts
        self._is_newer = is_newer
        self._newer_nodes: set[str] = set()
        self._new_names: set[str] = set()
        self.stored: dict[Key, CheckServiceNode] = {}
        self.accepted: dict[Key, Offer] = {}
        self.is_complete = True
        """Whether all offers are accepted as they are."""
        self.awaits_others = False
        """Whether other instances on a node have prevented its change. That can end while the free bytes stay the same."""
        self.rows = 0
        """Number of stored instances, of any service, whose node the message tries to change."""
        self._keys = tuple(self._catalog.services.by_name[fold(name)])

    def read_stored(self) -> Steps[None]:
        """Fill `stored` with the instances of the service. Run it before `decide`."""
        for key in self._keys:
            if instance := self._imports.find_instance(key):
                self.stored[key] = instance
            yield

    def decide(self, offers: Mapping[Key, Offer]) -> Steps[None]:
        """Fill `accepted`. An unchanged instance has its stored rows there."""
        nodes = {key[0]: instance.node for key, (instance, _) in offers.items()}
        yield from self._refund([key for key in self.stored if key not in offers], nodes)
        chosen: dict[str, Node | None] = {}
        for key, (sent, receipt) in offers.items():
            if key[0] not in chosen:
                chosen[key[0]] = self._choose_node(key[0], nodes[key[0]], offers)
            node = chosen[key[0]]
            if sent is self.stored.get(key) and sent.node is node:
                self.accepted[key] = sent, receipt
            elif node is not None and self._may_store(key, sent, node) and measure_bytes(node) <= receipt.size_bytes:
                self._admit(key, sent, receipt, node)
            else:
                self.is_complete = False
            yield

    def _has_newer(self, key: Key) -> bool:
        service = self._catalog.services.rows.get(key)
        return service is not None and self._is_newer(service.service)

    def _may_store(self, key: Key, sent: CheckServiceNode, node: Node) -> bool:
        """Return whether `node` has the instance's current address, and no later message has moved it to another service."""
        return (node.address == sent.node.address or key[0] in self._newer_nodes) and not self._has_newer(key)

    def _refund(self, removed: list[Key], kept_nodes: Mapping[str, Node]) -> Steps[None]:
        counts: Counter[str] = Counter()
        for key in removed:
            self._free_bytes += charge_instance(key, self.stored[key].service)
            counts[key[0]] += 1
            if key[0] not in kept_nodes and counts[key[0]] == len(self._catalog.services.by_node[key[0]]):
                self._free_bytes += charge_node(self.stored[key].node)
            yield

    def _reserve(self, growth: int) -> bool:
        """Take `growth` bytes if they are free. A negative growth frees none, because its instance may still be left out."""
        if fits := growth <= self._free_bytes:
            self._free_bytes -= max(0, growth)
        return fits

    def _choose_node(self, name: str, sent: Node, offers: Mapping[Key, Offer]) -> Node | None:
        old = self._catalog.nodes.rows.get(name)
        if old is not None and (sent is old or _is_same(sent, old)):
            return old
        keys = self._catalog.services.by_node[name]
        self.rows += len(keys)
        if any(map(self._has_newer, keys)):
            self.awaits_others = True
            self._newer_nodes.add(name)
            return old
        # Without the new address, the instances of the node would be left out. So only the metadata waits, if that is enough.
        for node in (sent,) if old is None else (sent, replace(sent, meta=old.meta)):
            size = measure_bytes(node)
            receipts = (offers[key][1] if key in offers else self._receipts.get(key, NOT_SENT) for key in keys)
            is_inflated = size > measure_bytes(old) and any(size > each.size_bytes for each in receipts)
            self.awaits_others |= is_inflated
            if not is_inflated and self._reserve(charge_node(node) - charge_node(old)):
                return old if old is not None and _is_same(node, old) else node
        return old

    def _admit(self, key: Key, sent: CheckServiceNode, receipt: Receipt, node: Node) -> None:
        old = self.stored.get(key)
        service = sent.service
        is_whole = _is_same(sent.node, node)
        if old and _is_same(service, old.service):
            service = old.service
        else:
            is_new_name = service.service not in self._catalog.services.tag_counts and service.service not in self._new_names
            growth = charge_instance(key, service) - charge_instance(key, old.service if old else None)
            if self._reserve(growth + is_new_name * charge_name(service.service)):
                self._new_names.add(service.service)
            elif old and _locate(old) == _locate(sent):
                service = old.service
                is_whole = False
            else:
                self.is_complete = False
                return
        self.is_complete &= is_whole
        instance = CheckServiceNode(node, service, sent.checks)
        if old and node is old.node and service is old.service and _list_health(sent) == _list_health(old):
            instance = old
        self.accepted[key] = instance, receipt if is_whole else Receipt(receipt.size_bytes)

    @property
    def has_changes(self) -> bool:
        accepted = self.accepted
        return len(accepted) != len(self.stored) or any(each is not self.stored.get(key) for key, (each, _) in accepted.items())


def _is_same[Row: (Node, NodeService)](one: Row, other: Row) -> bool:
    return replace(one, create_index=other.create_index, modify_index=other.modify_index, peer_name=other.peer_name) == other


def _list_health(instance: CheckServiceNode) -> list[tuple[str, str]]:
    return [(check.status, check.notes) for check in instance.checks]


def _locate(instance: CheckServiceNode) -> tuple[object, ...]:
    """Return the fields of the service that say how to connect to an instance."""
    service = instance.service
    return service.address, service.port, service.socket_path, service.connect
