"""A *record*: the latest reply to one read, for one set of permissions.

The record of a service has all its instances. Tags, node metadata, health, panic and zones apply when a read is answered. A
narrowed reply, or one about anything else, is stored in the same form, but answers only its own read.
"""

import asyncio
import hashlib
import math
from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    IndexedNodeServices,
    PreparedQueryExecuteResponse,
    QueryMeta,
    QueryOptions,
    QuerySource,
    ServiceSpecificRequest,
)
from discovery.model.selection.narrowing import narrow_reply

from .condition import CATCH_UP_SECONDS, Condition

_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int, order="deterministic")
_CALLER_OPTIONS: Final[dict[str, Any]] = dict.fromkeys(("min_query_index", "max_query_time", "max_stale_duration"), 0) | {
    "allow_stale": True, "require_consistent": False, "use_cache": False, "max_age": 0, "must_revalidate": False,
    "stale_if_error": 0,
}  # fmt: skip
_CONTACT_FIELDS: Final = frozenset({"last_contact", "known_leader", "consistency_level"})
DNS_PERMISSIONS: Final = "dns"
"""`Key.permissions` of DNS's records if ACLs are enabled. They outlast changes of its token (`last_known.py`)."""

InstancesReply = IndexedCheckServiceNodes | PreparedQueryExecuteResponse
type Instances = dict[tuple[str, str], CheckServiceNode]


class Key(NamedTuple):
    read: bytes
    permissions: str
    """`Identity.sharing_key`, and the token if equal keys do not guarantee equal replies (`acl/sharing.py`)."""


class Holder(Enum):
    """Reason to keep a record. The record ends with its last holder."""

    CACHED = auto()
    """A request with `?cached`."""
    DNS = auto()
    """DNS may need it during an outage."""
    REPEATED = auto()
    """DNS reads it often, and no watch reports its changes."""


class Version(NamedTuple):
    """Position of a reply in time. `epoch` counts the restores that this agent has noticed, because they lower indexes."""

    epoch: int = 0
    data_index: int = 0
    received_at: float = -math.inf
    current_at: float = -math.inf
    """Time at which the reply is known to have been that of the leader."""

    def lags(self, other: Version) -> bool:
        """Return whether this reply is older. With a lower index, it is not if it was current well after `other` arrived."""
        return self[:2] < other[:2] and self.current_at <= other.received_at + CATCH_UP_SECONDS


class Change(asyncio.Event):
    """Event for the next change of a record. It is also a `Watch`."""

    @property
    def fired(self) -> bool:
        return self.is_set()


class Record(msgspec.Struct, eq=False):
    key: Key
    reply: Any = None
    version: Version = Version()
    token: str = ""
    """Token that refreshes the reply, or else has read it."""
    tag: str = ""
    """Tag of a DNS lookup. Its reply is either narrowed, or the shared one with the whole service."""
    is_stripped: bool = False
    """Whether instances are from the answer file, which has only what DNS needs."""
    cluster_hash: str = ""
    """Cluster that has last known any of the contents."""
    inherited: Instances = {}
    """Instances that an earlier cluster has returned at `inherited_at`, and that a new cluster does not know yet."""
    inherited_at: float = -math.inf
    review_at: float | None = None
    is_withheld: bool = False
    """Whether a newer reply was not stored, because nodes are returning."""
    failing_since: float | None = None
    find_view_condition: Callable[[], Condition | None] = lambda: None
    holders: dict[Holder, float] = {}
    """For each holder, the time until which it needs the reply to be refreshed."""
    task: asyncio.Task[None] | None = None
    narrowed: dict[bytes, Any] = {}
    """Narrowed forms of `reply`, so that a repeated `?cached&tag=` costs only what it returns."""
    changed: Change = msgspec.field(default_factory=Change)

    @property
    def read_at(self) -> float:
        """Time of the oldest contents."""
        return self.inherited_at if self.inherited else self.version.received_at

    def find_condition(self) -> Condition:
        own = Condition.CURRENT if self.failing_since is None else Condition.NO_SERVER
        found = self.find_view_condition() or own
        if found is Condition.CURRENT and (self.is_withheld or self.inherited):
            return Condition.RETURNING if self.is_withheld else Condition.NEW_CLUSTER
        return found

    def merge(self) -> Any:
        """Return the reply with the inherited instances."""
        return replace(self.reply, nodes=[*(self.reply.nodes or ()), *self.inherited.values()]) if self.inherited else self.reply

    def narrow(self, reply: Any) -> Any:
        return narrow_to_tag(reply, self.tag)

    def take_over(self, other: Record) -> None:
        for name in ("reply", "version", "is_stripped", "cluster_hash", "inherited", "inherited_at"):
            setattr(self, name, getattr(other, name))

    def notify(self) -> None:
        self.narrowed.clear()
        self.changed.set()
        self.changed = Change()


def remove_options[QueryT: QueryOptions](request: QueryT) -> QueryT:
    """Return the stale read that all callers with this request can share."""
    return replace(request, **_CALLER_OPTIONS)


def name_read(method: str, request: QueryOptions, datacenter: str) -> bytes:
    """Return a hash of the data that a read asks for, without its token, options and order. The answer file stores it."""
    if type(request) is ServiceSpecificRequest and request.source.node:
        request = replace(request, source=QuerySource())
    shared = replace(request, token="", datacenter=request.datacenter or datacenter, **_CALLER_OPTIONS)
    return hashlib.sha256(method.encode() + _encoder.encode(shared)).digest()


def name_instance(instance: CheckServiceNode) -> tuple[str, str]:
    return fold(instance.node.node), fold(instance.service.id)


def narrow_to_tag(reply: Any, tag: str) -> Any:
    return narrow_reply(reply, ServiceSpecificRequest(service_tag=tag, tag_filter=True)) if tag else reply


def has_content(reply: object) -> bool:
    if isinstance(reply, InstancesReply):
        return bool(reply.nodes)
    return isinstance(reply, IndexedNodeServices) and reply.node_services is not None and reply.node_services.node is not None


def is_same(reply: object, other: object) -> bool:
    """Return whether two replies have the same index and contents. That of a view has another class than that of a server."""
    if not (isinstance(reply, QueryMeta) and isinstance(other, QueryMeta)):
        return reply == other
    names = [name for name in reply.__struct_fields__ if name not in _CONTACT_FIELDS]
    return [getattr(reply, name) for name in names] == [getattr(other, name) for name in names]
