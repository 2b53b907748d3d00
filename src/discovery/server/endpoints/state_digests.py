"""Digests (hashes) of this replica's state after one log entry, which the leader compares (`state_comparison.py`).

The leader names an entry that the replicas have not applied yet, or their last entry. So a comparison writes nothing to the log.
The state is copied as for a snapshot, and a thread computes the digests while later entries are applied.
"""

import asyncio
import hmac
from contextlib import suppress
from typing import Final

import msgspec

from discovery import __version__
from discovery.acl.identity import PermissionDenied
from discovery.base.errors import RequestFailed
from discovery.model.rpc.state_comparison import CaptureReply, DigestReply, DigestRequest
from discovery.replication.condition import Condition
from discovery.server.context import GroupContext
from discovery.state.digest import compute_digests
from discovery.state.snapshot import Snapshot
from discovery.state.store import StateStore
from discovery.tasks import run_in_steps, runtime

RELEASE: Final = f"{__version__} with msgspec {msgspec.__version__}"
"""Versions of this binary and its encoder. Equal states certainly have equal digests only if these versions are equal."""
WAIT_SECONDS: Final = 5.0
"""Maximum time that one call waits for the requested log entry to be applied, or for the digests to be computed."""
_PREPARE_SECONDS: Final = 0.02
_BATCH_PAUSE: Final = 0.002
"""Seconds to pause after hashing each batch of rows, which is several times what a batch takes.

The hashing thread competes with the event loop for the interpreter lock.
"""


class _Computation(msgspec.Struct):
    request: DigestRequest
    task: asyncio.Task[dict[str, str]] | None = None
    """Task that computes the digest of each table. None until the state has been copied."""


class StateDigests:
    """Handlers for the leader's requests to compute digests of the state. A new request replaces the previous one."""

    def __init__(self, group: GroupContext) -> None:
        self._replica = group.replica
        self._reader = group.reader
        self._tasks = group.tasks
        self._current: _Computation | None = None
        group.reader.follow(self._capture_if_due)

    def check(self, request: DigestRequest) -> None:
        """Raise `DiscoveryError` if this replica is still waiting for its log, or if the caller is not a server.

        The caller must present the cluster id. Its address would prove nothing, because every process on a server's machine has
        it.
        """
        replica = self._replica
        if replica.server_id in replica.followers.find_rebuilding_servers():
            raise RequestFailed("the leader is still sending it the log")
        if not hmac.compare_digest(request.cluster_id.encode(errors="replace"), replica.configuration.cluster_id.encode()):
            raise PermissionDenied("Permission denied: the caller does not have the cluster id that this server has")

    async def capture(self, request: DigestRequest) -> CaptureReply:
        """Wait until the entry is applied, and begin to compute the digests. Raises `DiscoveryError`."""
        self.check(request)
        replica = self._replica
        computation = _Computation(request)
        if replica.freshness.condition is Condition.CANNOT_APPLY:
            raise RequestFailed(replica.explain_condition())
        self._current = None
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS):
                await self._prepare()
                self._current = computation
                await self._reader.read(self._capture_if_due)
                while self._current is computation and not computation.task and replica.applied_index <= request.raft_index:
                    await asyncio.sleep(_PREPARE_SECONDS)
                    await self._prepare()
                    await self._reader.read(self._capture_if_due)
        if self._current is computation and not computation.task:
            self._current = None
        return CaptureReply(is_captured=bool(computation.task), applied_index=replica.applied_index, release=RELEASE)

    async def read(self, request: DigestRequest) -> DigestReply:
        """Wait for the digests of the captured state. Raises `DiscoveryError`."""
        self.check(request)
        if self._current is None or self._current.request != request or (task := self._current.task) is None:
            raise RequestFailed(f"it has not captured its state at index {request.raft_index}")
        await asyncio.wait([task], timeout=WAIT_SECONDS)
        return DigestReply(digests=task.result() if task.done() and not task.cancelled() else {})

    async def _prepare(self) -> None:
        """Do the slow preparation for copying the state ahead of time and with pauses, so that the copy itself is quick."""
        await self._reader.read_in_steps(lambda store: store.catalog.node_rows.build_outdated())

    def _capture_if_due(self, store: StateStore) -> None:
        computation = self._current
        replica = self._replica
        if computation is None or computation.task or replica.applied_index != computation.request.raft_index:
            return
        if replica.freshness.condition not in (Condition.CANNOT_APPLY, Condition.STOPPED):
            work = self._compute(computation, store.capture(), store.drops)
            computation.task = self._tasks.spawn(work, expected=(RequestFailed,))

    async def _compute(self, computation: _Computation, view: Snapshot, drops: int) -> dict[str, str]:
        def compute() -> dict[str, str] | None:
            steps = compute_digests(self._reader.schema, view, computation.request.cluster_id.encode())
            # The view would keep a dropped state in memory.
            while (
                self._current is computation
                and self._reader.drops == drops
                and self._replica.freshness.condition is not Condition.STOPPED
            ):
                try:
                    next(steps)
                except StopIteration as end:
                    return dict(end.value)
                runtime.sleep(_BATCH_PAUSE)
            return None

        digests = await asyncio.to_thread(compute)
        await run_in_steps(view.release())
        if digests is None:
            raise RequestFailed("its state was replaced, or another comparison has begun")
        return digests
