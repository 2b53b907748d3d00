"""The sections of a snapshot that the core writes, and their rows. `state/snapshot.py` has the format around them."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from .acl import AclPolicy, AclRole, AuthMethod, BindingRule, TokenRow
from .records import AutopilotConfig, DirEntry, HealthCheck, Node, NodeCoordinate, NodeService, PreparedQuery, Session
from .rpc.datacenter_replication import Origin


class IndexRow(msgspec.Struct, frozen=True, gc=False):
    """Name with a state index: a deleted KV key or prefix with the index of its deletion, or the ACL bootstrap index."""

    name: str
    index: int


class TopicRow(msgspec.Struct, frozen=True, gc=False):
    """Part of the state that queries can watch (`model.query_results.Topic`), with the state index of its last change."""

    topic: tuple[str, ...]
    index: int


class ServiceRow(msgspec.Struct, frozen=True, gc=False):
    node: str
    service: NodeService


class Claim(msgspec.Struct, frozen=True, gc=False):
    """Instance of a service with an exclusive name, or a proxy for it (`state/catalog/claims.py`). Names are in lower case."""

    node: str
    service_id: str
    service: str
    rank: int
    """Place in the queue for the name. It is 0 for a proxy, and for an instance with a critical check."""
    is_holder: bool


class RestoreRow(msgspec.Struct, frozen=True, gc=False):
    """Chunk of an unfinished restore (`model.commands.RestoreChunk`)."""

    restore_id: str
    data: bytes


class LockDelayRow(msgspec.Struct, frozen=True, gc=False):
    """Lock-delay that was running when a server took a Raft snapshot. Backups have none. `name` identifies the key."""

    name: str
    remaining_ns: int


class ScopeRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """Row that marks a snapshot as partial, and says what it replaces.

    A restore replaces only these `keys` and `nodes` (in lower case), and all sessions, prepared queries and coordinates.
    """

    keys: list[str]
    nodes: list[str]
    section: str = ""
    """Name of a snapshot section of a feature. If it is set, the snapshot replaces only that feature's state.

    The snapshot's header must then name the feature's capability.
    """


CORE_SECTIONS: Final[Mapping[int, tuple[str, Any]]] = {
    1: ("topics", TopicRow),
    2: ("kv", DirEntry),
    3: ("key_tombstones", IndexRow),
    4: ("tree_tombstones", IndexRow),
    5: ("nodes", Node),
    6: ("services", ServiceRow),
    7: ("checks", HealthCheck),
    8: ("sessions", Session),
    9: ("coordinates", NodeCoordinate),
    10: ("queries", PreparedQuery),
    13: ("autopilot", AutopilotConfig),
    14: ("restore", RestoreRow),
    15: ("topic_tombstones", TopicRow),
    16: ("acl_policies", AclPolicy),
    17: ("acl_roles", AclRole),
    18: ("acl_tokens", TokenRow),
    19: ("acl_auth_methods", AuthMethod),
    20: ("acl_binding_rules", BindingRule),
    21: ("acl_bootstrap", IndexRow),
    24: ("scope", ScopeRow),
    27: ("claims", Claim),
    132: ("origin", Origin),
    150: ("lock_delays", LockDelayRow),
}
"""Name and row type of each section by its number. Features have the numbers that are missing here.

A section without rows is not written. So older versions can read a snapshot unless it has rows that they do not know.
They skip unknown sections from `FIRST_DISPOSABLE` on. A new section needs a `Capability`.
"""
