"""Interface between the agent's listeners (HTTP, DNS, checks) and the cluster.

A server implements it on its own store, a client agent by forwarding to a server. Callers do not know which one they use.
"""

from collections.abc import AsyncIterable, Awaitable, Callable, Container, Hashable, Sequence
from typing import Any, Final, Generic, Protocol, TypeVar, runtime_checkable

import msgspec

from .methods import Method, Reply, Request
from .records import DirEntry
from .requests import IndexedDirEntries, KeyRequest, KVSRequest, QueryMeta

ReplyT = TypeVar("ReplyT")
T = TypeVar("T")

ROW_BYTES: Final = 512
"""Estimated memory for one row of a shared result."""


class ArchiveSink(Protocol):
    """Destination of a snapshot archive."""

    async def start(self, meta: QueryMeta) -> None:
        """Accept the metadata. Called once, before the first `write`."""

    async def write(self, chunk: bytes) -> None:
        """Accept the next part, and wait until the destination can take more."""


class Watch(Protocol):
    """Tells whether data that was read has changed since."""

    @property
    def fired(self) -> bool:
        """Whether any of the data has changed. Never returns to False."""


class NotifyingWatch(Watch, Protocol):
    """Watch that calls back, so that it need not be polled."""

    def on_fire(self, callback: Callable[[], object]) -> None:
        """Call `callback` when the watch fires, or at once if it has fired."""

    def cancel(self) -> None:
        """Drop all callbacks."""


class SharedResult(Protocol):
    """Identity of a list or map that identical blocking queries have received, in the field `field` of their replies.

    What one of them computes from it, the others get for the same `key`, and must not change.
    """

    field: str

    def create_variant(self) -> "SharedResult":
        """Return a new identity, for a filtered list."""

    def encode_once(self, key: Hashable, encode: Callable[[], bytes]) -> bytes:
        """Return the result of `encode`."""

    async def compute_once(self, key: Hashable, compute: Callable[[], Awaitable[T]], size_of: Callable[[T], int]) -> T:
        """Return the result of `compute`. `size_of` estimates its memory in bytes. Exceptions are not shared."""


class WatchedReply(msgspec.Struct, Generic[ReplyT], gc=False):
    """Reply, and a watch over the data it was read from.

    `watch` is None if this agent cannot tell when the data changes (reply of another server). Such a reply must not be cached.
    """

    reply: ReplyT
    watch: NotifyingWatch | None = None
    shared: SharedResult | None = None


class LeaderContact(msgspec.Struct, frozen=True, gc=False):
    """`known`: whether this server knows a leader. `age`: nanoseconds since the last message from it."""

    known: bool
    age: int


class RequestLimit(Protocol):
    """Limit that a delegate applies to its calls, for requests that are answered without a call."""

    def try_acquire(self, address: str, *, write: bool) -> bool:
        """Count a request of a client, and return True. Or count nothing, and return False: the delegate has to decide."""


class KeyRouter(Protocol):
    """Executor of requests to the local datacenter for keys that other Raft groups store. A feature provides it."""

    @property
    def methods(self) -> Container[str]:
        """Methods that it can execute."""

    def find_group(self, key: str) -> int:
        """Return the number of the Raft group that probably stores a key. That of the cluster itself is 0."""

    def takes(self, method: Method[Any, Any], request: Any) -> bool:
        """Return whether a request for one of `methods` concerns another group than 0."""

    async def call(self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a request in the groups that store its keys. Raises `DiscoveryError`."""

    async def call_many(self, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        """Execute `KVS.Apply`, or `KVS.Get` with one consistency and no wait. Return the reply or the exception of each."""


class DirectKeys(Protocol):
    """Access to the keys of several requests at once, which costs much less than a call of `Delegate` for each."""

    @property
    def key_router(self) -> KeyRouter | None:
        """Router for the keys of other Raft groups. Requests that are passed together wait for each other, so pass one group."""

    def read_keys(self, keys: Sequence[str], token: str, *, needs_lease: bool) -> Sequence[DirEntry | None]:
        """Return the entry of each key, or None if there is none that the token may read. An empty result: use `Delegate`.

        Without the lease, a stale read needs `Delegate.leader_contact`, and a consistent one `Delegate.confirm_consistency`.
        """

    async def write_keys(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        """Execute independent writes to the local datacenter. Return the reply of `KVS.Apply` or the error for each."""


KeyOutcome = IndexedDirEntries | Exception


@runtime_checkable
class ForwardedKeys(Protocol):
    """Addition to `DirectKeys` on an agent without data."""

    async def forward_reads(self, requests: Sequence[KeyRequest]) -> Sequence[KeyOutcome | Awaitable[KeyOutcome]]:
        """Execute reads of the local datacenter that have the same consistency and do not block.

        Return the reply of `KVS.Get` or the error for each. For a read that may take longer, the caller must await it.
        """


class Delegate(Protocol):
    """Executes RPC methods (`model.methods`) for this agent."""

    async def call(self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute `method` and return its reply. Raises `model.errors.DiscoveryError`."""

    async def call_watched(self, method: Method[Request, Reply], request: Request) -> WatchedReply[Reply]:
        """Execute `method` like `call`, and watch the data that the reply was read from."""

    def read_now(self, method: Method[Request, Reply], request: Request, *, watched: bool) -> WatchedReply[Reply] | None:
        """Execute a read like `call_watched` if that needs no waiting, else return None.

        Without `watched` the reply has no watch, which saves time if its response will not be cached.
        """

    def holds_lease(self) -> bool:
        """Return whether this server leads and holds the lease, so that a cached response may serve a default read."""

    def leader_contact(self) -> LeaderContact | None:
        """Return the contact to the leader that a cached response to a stale read has to state. None: it must not be served."""

    async def confirm_consistency(self) -> bool:
        """Wait for a quorum to confirm that this server has all writes that ended before this call. Return whether it has.

        A cached response may then serve a consistent read, if its watch has not fired when this returns.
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
        """Replace the whole state by the state in `archive`, which is received in chunks.

        Refuse a request that cannot succeed before the first chunk is received, and a damaged archive before anything changes.
        """
