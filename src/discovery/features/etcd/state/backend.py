"""What the etcd API needs of a server. `rpc/backend.py` implements it."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from discovery.features.etcd.schema import EtcdMemberAction

from .operations import PublishMember, Result
from .roster import Member, Roster
from .store import EtcdStore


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
    def member_id(self) -> int:
        """Id of this member. Do not keep it: a new server learns it from the log."""

    @property
    def awaits_promotion(self) -> bool:
        """Whether a client has added this member as a learner, and none has promoted it."""

    @property
    def roster(self) -> Roster: ...

    @property
    def cluster_id(self) -> int:
        """Id of the cluster, or 0 until the first leader has created it."""

    @property
    def term(self) -> int: ...

    @property
    def has_leader(self) -> bool:
        """Whether this server knows a leader, and can follow its log."""

    @property
    def is_left_behind(self) -> bool:
        """Whether this server has failed to follow a leader, which may be lost by now. Its clients must use another member."""

    @property
    def has_caught_up(self) -> bool:
        """Whether `store` may be read without a `barrier`: one has ended since the start, and this server still takes part.

        It does not if it has stopped or is left behind. Before the first barrier, `store` may be older than before a restart.
        """

    def status(self) -> RaftStatus: ...

    def find_published(self, member: Member) -> PublishMember | None:
        """Return the settings of a member. None if it has not started, or if etcd's API is off there."""

    def name_of(self, member: Member) -> str:
        """Return the name of a member. Empty if it has not started."""

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each log entry and each installed snapshot. It must be quick, and must not raise."""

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
        """Let the leader execute an action (see `EtcdMemberRequest`). A removed server exits."""


def is_learner(backend: Backend) -> bool:
    member = backend.roster.find(backend.member_id)
    return member is not None and member.is_learner
