"""Table of cluster nodes, their probe order, and the rules that decide which message about a node takes effect.

Alive, suspect and dead messages carry an incarnation number, which only the node itself increases. The message with the higher
incarnation wins. At the same incarnation, dead overrides suspect, and suspect overrides alive. A node that receives a suspect
or dead message about itself refutes it with a higher incarnation.

Incarnations are compared as serial numbers, so a higher one always exists. A message with the highest number can neither make a
node fail for good nor make its later messages ineffective.
"""

import math
import random
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

import msgspec

from discovery.base.identifiers import parse_ip

from .codec import MalformedMessage, pack
from .messages import Alive, Dead, NodeRecord, NodeState, Suspect
from .suspicion import Suspicion
from .timers import Timer

Address = tuple[str, int]
"""IP address as text, and port."""

IP_SIZES: Final = (4, 16)
VSN_SIZE: Final = 6
MAX_INCARNATION: Final = 0xFFFF_FFFF
_HALF_RANGE: Final = 1 << 31
MAX_NAME_BYTES: Final = 256
_CACHED_ADDRESSES: Final = 16_384
"""More than the largest pool, because a push/pull converts all addresses in turn."""


def is_newer(incarnation: int, other: int) -> bool:
    """Return whether `incarnation` is newer than `other`, as serial numbers that wrap around (RFC 1982).

    A number that is ahead by more than half of the range counts as older.
    """
    return 0 < ((incarnation - other) & MAX_INCARNATION) < _HALF_RANGE


def next_incarnation(incarnation: int) -> int:
    """Return the next incarnation. The highest number wraps around to 1, because 0 stands for an unknown node."""
    return incarnation % MAX_INCARNATION + 1


def is_valid_name(name: str) -> bool:
    """Return whether the name of a node is short enough for a packet, and cannot forge lines of a log or of the snapshot."""
    return len(name.encode()) <= MAX_NAME_BYTES and name.isprintable()


@lru_cache(maxsize=_CACHED_ADDRESSES)
def format_ip(addr: bytes) -> str:
    """Return an IP address of 4 or 16 bytes as text. An IPv4-mapped IPv6 address becomes IPv4. Raises `MalformedMessage`."""
    if len(addr) not in IP_SIZES:
        raise MalformedMessage(f"IP address has {len(addr)} bytes, expected 4 or 16")
    return str(parse_ip(addr))


@lru_cache(maxsize=_CACHED_ADDRESSES)
def pack_ip(text: str) -> bytes:
    return ip_address(text).packed


class Node(msgspec.Struct, eq=False):
    """State of one node as this node sees it.

    `suspicion` and `suspicion_timer` are set exactly while the state is suspect. `state_changed_at` is the time of the last
    change of `state`, `updated_at` that of the last accepted message about the node.
    """

    name: str
    address: Address
    meta: bytes
    vsn: bytes
    incarnation: int
    state: NodeState
    state_changed_at: float
    updated_at: float
    suspicion: Suspicion | None = None
    suspicion_timer: Timer | None = None
    round_trip: float = 0.0
    """Shortest time in seconds that a probe of the node has taken. 0 before the first ack."""
    tcp_only_at: float = -math.inf
    encoded: tuple[object, bytes] = (None, b"")
    """Fields of the record that was last encoded, and the result. After an outage, thousands of agents join a server at once."""

    @property
    def is_dead_or_left(self) -> bool:
        return self.state in (NodeState.DEAD, NodeState.LEFT)

    @property
    def protocol_max(self) -> int:
        return self.vsn[1]

    def to_alive_message(self) -> Alive:
        """Return the alive message that this node would send about itself."""
        host, port = self.address
        return Alive(self.incarnation, self.name, pack_ip(host), port, self.meta, self.vsn)

    def to_record(self) -> NodeRecord:
        host, port = self.address
        return NodeRecord(self.name, pack_ip(host), port, self.meta, self.incarnation, self.state, self.vsn)

    def encode_record(self) -> bytes:
        fields = (self.incarnation, self.state, self.address, self.meta, self.vsn)
        if fields != self.encoded[0]:
            self.encoded = fields, pack(self.to_record())
        return self.encoded[1]


def to_node_record(alive: Alive) -> NodeRecord:
    return NodeRecord(alive.node, alive.addr, alive.port, alive.meta, alive.incarnation, NodeState.ALIVE, alive.vsn)


def find_incompatibility(local_node: Node, other: NodeRecord) -> str | None:
    """Return why the protocol versions of `other` and the local node are incompatible, or None if they are compatible.

    A node that is not alive is not checked. Remote nodes are never compared with each other, because one member with unusual
    versions would then keep all other nodes from joining.
    """
    if other.state != NodeState.ALIVE or len(other.vsn) != VSN_SIZE or other.vsn == local_node.vsn:
        return None
    versions = ((local_node.name, local_node.vsn), (other.name, other.vsn))
    for first, what in ((0, "protocol"), (3, "delegate protocol")):
        lowest = max(vsn[first] for _, vsn in versions)
        highest = min(vsn[first + 1] for _, vsn in versions)
        for name, vsn in versions:
            if not lowest <= vsn[first + 2] <= highest:
                return f"Node '{name}' {what} version ({vsn[first + 2]}) is incompatible: [{lowest}, {highest}]"
    return None


class Decision(Enum):
    """Effect of a message about a node."""

    IGNORE = auto()
    ACCEPT = auto()
    REFUTE = auto()
    """The message is about the local node and is wrong, so the local node must correct it.

    This applies even to an outdated message, because its sender still believes it.
    """
    CONFIRM = auto()
    """Another node suspects a node that is already suspect."""
    CONFLICT = auto()
    """Two nodes use the same name."""


def evaluate_alive(node: Node, alive: Alive, *, is_local: bool, can_reclaim_name: bool) -> Decision:
    """Return the effect of an alive message on a known node.

    `can_reclaim_name` is true if a node at another address may take over the name.

    The local node refutes an alive message about itself that differs from its own state, unless the message is older. After a
    restart, this raises the node's incarnation above the one that its peers remember.
    """
    if (format_ip(alive.addr), alive.port) != node.address:
        if can_reclaim_name and not is_local:
            return Decision.ACCEPT
        return Decision.IGNORE if node.state is NodeState.LEFT else Decision.CONFLICT
    if is_local:
        is_own_state = alive.incarnation == node.incarnation and alive.meta == node.meta and alive.vsn == node.vsn
        return Decision.IGNORE if is_newer(node.incarnation, alive.incarnation) or is_own_state else Decision.REFUTE
    return Decision.ACCEPT if is_newer(alive.incarnation, node.incarnation) else Decision.IGNORE


def evaluate_suspect(node: Node, suspect: Suspect, *, is_local: bool) -> Decision:
    if is_local:
        return Decision.REFUTE if node.state is NodeState.ALIVE else Decision.IGNORE
    if is_newer(node.incarnation, suspect.incarnation):
        return Decision.IGNORE
    if node.suspicion is not None:
        return Decision.CONFIRM
    return Decision.ACCEPT if node.state is NodeState.ALIVE else Decision.IGNORE


def evaluate_dead(node: Node, dead: Dead, *, is_local: bool, is_leaving: bool) -> Decision:
    if is_local and not is_leaving:
        return Decision.REFUTE
    if is_newer(node.incarnation, dead.incarnation) or node.is_dead_or_left:
        return Decision.IGNORE
    return Decision.ACCEPT


class Members:
    """All known nodes, including the local one, and the order in which they are probed."""

    def __init__(self, local_node: Node, rng: random.Random) -> None:
        self.local_node = local_node
        self._rng = rng
        self._nodes: dict[str, Node] = {local_node.name: local_node}
        self._probe_order: list[Node] = [local_node]
        self._probe_index = 0

    def __len__(self) -> int:
        return len(self._nodes)

    def __iter__(self) -> Iterator[Node]:
        return iter(self._probe_order)

    def get(self, name: str) -> Node | None:
        return self._nodes.get(name)

    def find_same(self, record: NodeRecord) -> Node | None:
        """Return the node that has the name and the address of a record, or None."""
        node = self._nodes.get(record.name)
        is_valid = len(record.addr) in IP_SIZES
        return node if node is not None and is_valid and node.address == (format_ip(record.addr), record.port) else None

    def add(self, node: Node) -> None:
        """Insert a node at a random position of the probe order, so that new nodes are not all probed in a row."""
        self._nodes[node.name] = node
        position = self._rng.randint(0, len(self._probe_order))
        self._probe_order.insert(position, node)
        if position < self._probe_index:
            self._probe_index += 1

    def has_live_peers(self) -> bool:
        return any(not node.is_dead_or_left and node is not self.local_node for node in self._probe_order)

    def next_probe_target(self, now: float, forget_after: float) -> Node | None:
        """Return the next node to probe, or None if there is none. Each node is probed once per round.

        Before each round, shuffle the order and remove nodes that have been dead for more than `forget_after` seconds.
        """
        for _ in range(len(self._probe_order) + 1):
            if self._probe_index >= len(self._probe_order):
                self._begin_round(now, forget_after)
            node = self._probe_order[self._probe_index]
            self._probe_index += 1
            if node is not self.local_node and not node.is_dead_or_left:
                return node
        return None

    def _begin_round(self, now: float, forget_after: float) -> None:
        remaining = [
            node
            for node in self._probe_order
            if not node.is_dead_or_left or node is self.local_node or now - node.state_changed_at <= forget_after
        ]
        if len(remaining) < len(self._probe_order):
            self._nodes = {node.name: node for node in remaining}
        self._rng.shuffle(remaining)
        self._probe_order = remaining
        self._probe_index = 0

    def select_for_push_pull(self, updated_since: float, min_count: int) -> list[Node]:
        """Return the nodes to include in a periodic push/pull.

        These are the local node and all nodes that were updated since `updated_since`. Random other nodes are added if there are
        fewer than `min_count`.
        """
        selected = [node for node in self._probe_order if node is self.local_node or node.updated_at >= updated_since]
        others = self.sample(
            min_count - len(selected), lambda node: node is not self.local_node and node.updated_at < updated_since
        )
        return selected + others

    def sample(self, count: int, accept: Callable[[Node], bool]) -> list[Node]:
        """Return up to `count` different random nodes that `accept` returns True for.

        In a large cluster, the number of random draws is limited, so the result may miss suitable nodes.
        """
        if count <= 0:
            return []
        total = len(self._probe_order)
        if total < 3 * count:
            shuffled = self._rng.sample(self._probe_order, total)
            return [node for node in shuffled if accept(node)][:count]
        found: list[Node] = []
        for _ in range(3 * total):
            node = self._probe_order[self._rng.randrange(total)]
            if node not in found and accept(node):
                found.append(node)
                if len(found) == count:
                    break
        return found
