"""The delegate: the one interface through which HTTP, DNS and the local services reach the cluster.

An agent is either a server, which has a copy of the data, or a client, which has none. Both offer the same HTTP and DNS
interfaces. If handlers read the store directly, each handler would need a second version for clients, and its own code for
forwarding, consistency and ACLs.

So a handler only builds a request, and passes it to `Delegate.call` with an RPC method from `model.rpc.methods`. A server's
delegate executes the request or forwards it to the leader. A client's delegate sends it to a server. The handler does not know
which delegate it has.

For example, a client agent receives `PUT /v1/kv/a`:

1. The HTTP handler builds a `KVSRequest`, and awaits `delegate.call(KVS_APPLY, request)`.
2. The client's delegate sends the request to a server. If that server is a follower, it forwards the request to the leader.
3. The leader checks the token, commits the write, and replies.
4. `call` returns the reply or raises a `DiscoveryError`, and the handler turns that into the HTTP response.

On a server, only step 2 differs. Most other parts of this module make reads cheaper:

- `call_watched` and `read_now` also return a *watch*, which fires when the data of the reply changes. A response may be cached
  until then.
- `holds_lease`, `leader_contact` and `confirm_consistency` tell whether a cached response may serve a default, a stale or a
  consistent read. The *lease* is the time in which the leader knows that no other leader can exist.
- `SharedResult` lets identical blocking queries encode their common result only once.
- `DirectKeys` and `KeyRouter` execute many KV requests at once, and route keys to the Raft groups that store them.
"""

from collections.abc import AsyncIterable, Awaitable, Callable, Container, Hashable, Sequence
from typing import Any, Final, Protocol, runtime_checkable

import msgspec

from discovery.model.records import DirEntry

from .methods import Method
from .requests import IndexedDirEntries, KeyRequest, KVSRequest, QueryMeta, QueryOptions

ROW_BYTES: Final = 512
"""Estimated memory for one row of a shared result."""


class ArchiveSink(Protocol):
    """Destination of a snapshot archive."""

    async def start(self, meta: QueryMeta) -> None:
        """Accept the metadata. Called once, before the first `write`."""

    async def write(self, chunk: bytes) -> None:
        """Accept the next chunk of the archive, and wait until the destination can take more."""


class Watch(Protocol):
    """Flag that tells whether the data of an earlier read has changed since that read."""

    @property
    def fired(self) -> bool:
        """Whether any of the data has changed. Once it is true, it stays true."""


class NotifyingWatch(Watch, Protocol):
    """Watch that calls a callback when its data changes, so that callers need not poll `fired`."""

    def on_fire(self, callback: Callable[[], object]) -> None:
        """Call `callback` when the watch fires, or at once if it has fired."""

    def cancel(self) -> None:
        """Drop all callbacks."""


class SharedResult(Protocol):
    """Cache for values that are derived from a result that several identical blocking queries have received.

    The result is the list or map in the field `field` of their replies. The first query computes a value, such as the encoded
    JSON, and the others get that value for the same `key`. They must not modify it.
    """

    field: str

    def create_variant(self) -> SharedResult:
        """Return a new, empty cache for a filtered version of the result."""

    def encode_once(self, key: Hashable, encode: Callable[[], bytes]) -> bytes:
        """Return the bytes that are cached under `key`. If there are none, call `encode` and cache its result."""

    async def compute_once[T](self, key: Hashable, compute: Callable[[], Awaitable[T]], size_of: Callable[[T], int]) -> T:
        """Return the value that is cached under `key`. If there is none, await `compute` and cache its result.

        `size_of` estimates the memory of the value in bytes. Exceptions are not shared with other callers.
        """


class CatalogReply[Reply](Protocol):
    """Reply, and a watch that tells how long it is valid. Without a watch the reply must not be cached."""

    @property
    def reply(self) -> Reply: ...
    @property
    def watch(self) -> Watch | None: ...


class Catalog(Protocol):
    """The part of `Delegate` that reads."""

    async def call_watched[QueryT: QueryOptions, Reply](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> CatalogReply[Reply]:
        """Execute a read. Raises `DiscoveryError`."""


class WatchedReply[ReplyT](msgspec.Struct, gc=False):
    """Reply, and a watch over the data it was read from.

    `watch` is None if this agent cannot tell when the data changes (reply of another server). Such a reply must not be cached.
    """

    reply: ReplyT
    watch: NotifyingWatch | None = None
    shared: SharedResult | None = None


class LeaderContact(msgspec.Struct, frozen=True, gc=False):
    """A server's contact with the leader. `known` is whether it knows a leader; `age` is nanoseconds since the last contact."""

    known: bool
    age: int


class RequestLimit(Protocol):
    """Interface to the delegate's rate limit, for counting requests that bypass the delegate, such as cache hits."""

    def try_acquire(self, address: str, *, write: bool) -> bool:
        """Count a request from `address` and return True, if the limit allows that at once.

        Otherwise count nothing and return False. The caller must then pass the request to the delegate, which decides about it.
        """


class KeyRouter(Protocol):
    """Router for KV requests whose keys are stored by another Raft group of this datacenter than the main group.

    A feature (`ranges`) provides it.
    """

    @property
    def methods(self) -> Container[str]:
        """RPC methods that this router can execute."""

    def find_group(self, key: str) -> int:
        """Return the number of the Raft group that probably stores `key`. The main group has the number 0."""

    def takes(self, method: Method[Any, Any], request: Any) -> bool:
        """Return whether this router must execute the request, because it concerns a Raft group other than the main group."""

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a request in the groups that store its keys. Raises `DiscoveryError`."""

    async def call_many(self, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        """Execute several requests of one method, and return the reply or the exception for each.

        The method is `KVS.Apply` or `KVS.Get`. Reads must all have the same consistency mode, and must not be blocking queries.
        """


class DirectKeys(Protocol):
    """Interface that reads or writes many keys in one call, which costs much less than one `Delegate.call` for each key."""

    @property
    def key_router(self) -> KeyRouter | None:
        """Router for the keys that other Raft groups store, or None if there is no router.

        Requests that are passed in one call wait for each other, so pass only keys of the same group together.
        """

    def read_keys(self, keys: Sequence[str], token: str, *, needs_lease: bool) -> Sequence[DirEntry | None]:
        """Return the entry of each key. An item is None if the key does not exist or the token may not read it.

        An empty result means that the keys cannot be read this way, and the caller must use `Delegate`. If `needs_lease` is
        false, the caller must check the consistency itself: with `Delegate.leader_contact` for a stale read, and with
        `Delegate.confirm_consistency` for a consistent read.
        """

    async def write_keys(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        """Execute independent writes to the local datacenter. Return the reply of `KVS.Apply` or the error for each."""


KeyOutcome = IndexedDirEntries | Exception


@runtime_checkable
class ForwardedKeys(Protocol):
    """Extension of `DirectKeys` for client agents, which have no data and forward their reads to a server."""

    async def forward_reads(self, requests: Sequence[KeyRequest]) -> Sequence[KeyOutcome | Awaitable[KeyOutcome]]:
        """Forward several reads of keys to a server of this datacenter.

        The reads must have the same consistency mode, and must not be blocking queries. For each read, return the reply of
        `KVS.Get`, the error, or an awaitable if that read may take longer than the others.
        """


class Delegate(Protocol):
    """Executor of RPC methods (`model.rpc.methods`) for this agent. A server may execute them itself; a client forwards them."""

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute `method` and return its reply. Raises `base.errors.DiscoveryError`."""

    async def call_watched[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        """Execute `method` like `call`, and watch the data that the reply was read from."""

    def read_now[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request, *, watched: bool
    ) -> WatchedReply[Reply] | None:
        """Execute a read like `call_watched` if that needs no waiting, else return None.

        Without `watched` the reply has no watch, which saves time if its response will not be cached.
        """

    def holds_lease(self) -> bool:
        """Return whether this server leads and holds the lease, so that a cached response may serve a default read."""

    def leader_contact(self) -> LeaderContact | None:
        """Return the leader contact for the headers of a cached response to a stale read.

        Return None if this agent must not serve cached responses to stale reads now.
        """

    async def confirm_consistency(self) -> bool:
        """Ask a quorum to confirm that this server has all writes that completed before this call.

        Return whether it was confirmed. If so, a cached response may serve a consistent read, provided that its watch has not
        fired when this method returns.
        """

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        """Write a snapshot archive (gzip-compressed tar) to `sink`. After an error, the written part must not be used.

        `via_socket_file`: whether the request came from a Unix socket of this agent, whose file permissions limit the callers.
        """

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        """Replace the whole state by the snapshot in `archive`, which arrives in chunks.

        If the request cannot succeed, reject it before reading the first chunk. If the archive is corrupt, reject it before
        anything changes.
        """
