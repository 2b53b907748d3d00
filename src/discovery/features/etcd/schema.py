"""The log command of etcd's API, and the RPC methods with which followers forward its calls."""

import struct
from typing import TYPE_CHECKING, Final, Literal

from discovery.model.capabilities import Capability
from discovery.model.commands import Command
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions, Request
from discovery.syntax.field_names import always, new_list

if TYPE_CHECKING:
    from .state.operations import Result

MAGIC: Final = 0xED0CDAED
"""Number after the first page header, by which every agent recognizes a database file of etcd."""
PAGE_HEADER: Final = struct.Struct("<QHHI")
LOWEST_LEASE_ID: Final = -(2**63)


class EtcdWriteRequest(Request, frozen=True, kw_only=True):
    """Writes that a follower forwards. Each is an encoded `state.operations.Request`."""

    requests: list[bytes] = always(new_list)
    tracker_id: int = 0


class EtcdLeasesRequest(Request, frozen=True, kw_only=True):
    """Request for the remaining time of the leases with these ids, or for their renewal."""

    leases: list[int] = always(new_list)
    renew: bool = False


EtcdMemberAction = Literal["lead", "promote", "remove", "check", "leave"]


class EtcdMemberRequest(Request, frozen=True, kw_only=True):
    """Change of a member. The leader executes all actions except `leave`, which it sends to the server that it has removed.

    `check` changes nothing, and fails unless all voters reply.
    """

    action: EtcdMemberAction = "lead"
    member_id: int = 0


class EtcdReply(Record, frozen=True, kw_only=True):
    """Encoded results of writes, or seconds of leases. `index` and `term` identify the last entry that the leader has applied."""

    results: bytes = b""
    ttls: list[int] = always(new_list)
    index: int = 0
    term: int = 0


class GossipKey(Record, frozen=True, kw_only=True):
    """Key with which a server encrypts its gossip."""

    node_id: str = ""
    key: bytes = b""


class KeyListRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for the keys with `prefix`, from `cursor` on. With `text` or `lease`: for all that match, without directories.

    In these reads, keys are texts as `state.browsing.format_key` writes them, and replies have lease ids in hexadecimal.
    """

    prefix: str = ""
    cursor: str = ""
    text: str = ""
    lease: int = 0


class KeyRow(Record, frozen=True, kw_only=True):
    """Version of a key, whose value has `size` bytes. Or a directory: a prefix up to a slash, with the number of its `keys`."""

    key: str
    keys: int = 0
    size: int = 0
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: str = ""


class KeyList(Record, frozen=True, kw_only=True):
    """Page of keys. `total` counts all with the prefix, and `cursor` starts the next page. `enabled`: etcd's API is in use."""

    enabled: bool = False
    revision: int = 0
    total: int = 0
    rows: list[KeyRow] = always(new_list)
    cursor: str = ""


class KeyRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for the value that was written to `key` at `revision`, or for the current one."""

    key: str = ""
    revision: int = 0


class KeyVersions(Record, frozen=True, kw_only=True):
    """Latest versions of a key, newest first, and the requested value if it belongs to one of them."""

    enabled: bool = False
    versions: list[KeyRow] = always(new_list)
    value: bytes = b""


class LeaseListRequest(Request, frozen=True, kw_only=True):
    """Request for the leases from `first_id` on."""

    first_id: int = 0


class LeaseRow(Record, frozen=True, kw_only=True):
    """Lease with its granted and remaining seconds, and the number of its keys."""

    id: str
    ttl: int = 0
    remaining: int = 0
    keys: int = 0


class LeaseList(Record, frozen=True, kw_only=True):
    """Page of leases, with fields like those of `KeyList`."""

    enabled: bool = False
    total: int = 0
    rows: list[LeaseRow] = always(new_list)
    cursor: str = ""


class Etcd(Command["Result"], tag=19, frozen=True, gc=False, omit_defaults=True):
    """Operation of the etcd API: an encoded `state.operations.Request`."""

    request: bytes
    tracker_id: int = 0
    """Number by which the server that the client called recognizes the command when it applies it, or 0."""


ETCD_WRITE: Final = Method("Etcd.Write", EtcdWriteRequest, EtcdReply, write=True, servers_only=True)
ETCD_LEASES: Final = Method("Etcd.Leases", EtcdLeasesRequest, EtcdReply, servers_only=True)
ETCD_MEMBER: Final = Method("Etcd.Member", EtcdMemberRequest, EtcdReply, write=True, servers_only=True)
ETCD_GOSSIP_KEY: Final = Method("Etcd.GossipKey", GossipKey, GossipKey)
ETCD_LIST_KEYS: Final = Method("Etcd.ListKeys", KeyListRequest, KeyList)
ETCD_READ_KEY: Final = Method("Etcd.ReadKey", KeyRequest, KeyVersions)
ETCD_LIST_LEASES: Final = Method("Etcd.ListLeases", LeaseListRequest, LeaseList)

READ_METHODS: Final = (ETCD_LIST_KEYS, ETCD_READ_KEY, ETCD_LIST_LEASES)
READS: Final = Capability("eread", methods=READ_METHODS, disposable=True)
GOSSIP_KEYS: Final = Capability("gkeys", methods=(ETCD_GOSSIP_KEY,), disposable=True)
"""Disposable, because servers call the method before gossip can tell them what the others support."""
ETCD: Final = Capability(
    "etcd", commands=(Etcd,), methods=(ETCD_WRITE, ETCD_LEASES, ETCD_MEMBER), sections=("etcd", "etcd_versions")
)
