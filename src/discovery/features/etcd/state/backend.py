"""What the etcd API needs of a server. `rpc/backend.py` implements it."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from hashlib import sha256
from typing import NamedTuple, Protocol

from discovery.features.etcd.schema import EtcdMemberAction

from .operations import Result
from .store import EtcdStore


class Member(NamedTuple):
    """Server in the Raft configuration. `address` is its server port, as `ip:port`."""

    id: int
    name: str
    address: str
    is_voter: bool


class RaftStatus(NamedTuple):
    """View of this server. `leader_id` is a member id, or 0."""

    leader_id: int
    commit_index: int
    applied_index: int


class Tracker(NamedTuple):
    """Receiver of the results of one `Backend.write`, as this server applies them, even after that call has timed out.

    It misses the writes that reach this server in a snapshot.
    """

    id: int
    results: list[Result]


class Backend(Protocol):
    """Replicated etcd store. Coroutines wait for a leader up to the request timeout, and raise `EtcdError`."""

    @property
    def store(self) -> EtcdStore:
        """State of this server. Do not keep it: a snapshot replaces the object."""

    @property
    def member_id(self) -> int: ...

    @property
    def cluster_id(self) -> int:
        """Id of the cluster, or 0 until the first leader has created it."""

    @property
    def term(self) -> int: ...

    @property
    def has_leader(self) -> bool:
        """Whether this server knows a leader, and can follow its log."""

    @property
    def has_caught_up(self) -> bool:
        """Whether a `barrier` has ended since the start. Until then, `store` may be older than it was before a restart."""

    def status(self) -> RaftStatus: ...

    def members(self) -> list[Member]: ...

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each pass of apply, and after `store` was replaced. It must be quick, and must not raise."""

    def track(self) -> AbstractContextManager[Tracker]:
        """Return a tracker that receives results until the end of its context."""

    async def write(self, requests: Sequence[bytes], tracker: Tracker | None = None) -> list[Result]:
        """Execute encoded `Request`s that fit into one block, at most once. Return when `store` contains their effects."""

    async def barrier(self) -> None:
        """Wait until `store` has all writes that ended before this call. Concurrent calls share the work."""

    async def keep_alive(self, lease_ids: Sequence[int]) -> list[int]:
        """Renew leases at the leader. Return the TTL of each in seconds, or 0 if it is unknown or has expired."""

    async def time_to_live(self, lease_id: int) -> int:
        """Return the remaining seconds of a lease, or -1 if it is unknown. This is also a `barrier`."""

    async def change_member(self, action: EtcdMemberAction, member_id: int) -> None:
        """Make a server the leader, promote it, or remove it. A removed server exits."""


def is_learner(backend: Backend) -> bool:
    return any(member.id == backend.member_id and not member.is_voter for member in backend.members())


def derive_id(text: str) -> int:
    """Return the 64-bit id for the id of a server or cluster. It does not reveal the latter, which is a secret."""
    return int.from_bytes(sha256(text.encode()).digest()[:8]) or 1
