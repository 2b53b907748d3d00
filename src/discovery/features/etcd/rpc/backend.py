"""Implementation of `state.backend.Backend`, and of the RPC methods with which it calls the leader."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, NoLeader
from discovery.base.identifiers import Address
from discovery.features.etcd.schema import (
    ETCD_LEASES,
    ETCD_MEMBER,
    ETCD_WRITE,
    EtcdLeasesRequest,
    EtcdMemberAction,
    EtcdMemberRequest,
    EtcdReply,
    EtcdWriteRequest,
)
from discovery.features.etcd.state import State as EtcdState
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import RaftStatus, Tracker
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.roster import Member, Roster, derive_id
from discovery.features.etcd.state.store import EtcdStore
from discovery.features.etcd.validation import read_retention
from discovery.model.server_members import ALIVE, FAILED, PLACEHOLDER_PREFIX, is_placeholder, parse_server
from discovery.replication.condition import Condition
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.storage.files import atomic_write, read_surviving_text
from discovery.tasks import RAFT_THREADS, BackgroundTasks, keep_running, runtime
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .compaction import Compactor
from .gossip_keys import GossipKeys
from .leader import EtcdLeader
from .membership import Membership, raise_refusal
from .takeover import Takeover

_RETRY_SECONDS: Final = 0.05
_PUBLISH_INTERVAL: Final = 1.0
_MAX_FORWARDED_BYTES: Final = 16 << 20
"""Size of the unfinished forwarded writes from which further ones wait. The leader closes connections when its buffers fill."""


class StoredId:
    """Copy of the own member id, in the directory of the Raft log. `value` is `default` if the file is missing or corrupt.

    A restarted server applies its log only when it has a leader, but reports its id before.
    """

    def __init__(self, directory: Path, default: int) -> None:
        self._file = directory / "etcd-member-id"
        self.value = default

    def load(self) -> None:
        """Read the file. Blocks."""
        with suppress(OSError, ValueError):
            self.value = int(read_surviving_text(self._file), 16)

    async def save(self, member_id: int) -> None:
        """Write the id if it has changed. Raises `OSError`."""
        if member_id != self.value:
            await RAFT_THREADS.run(atomic_write, self._file, f"{member_id:x}\n".encode())
            self.value = member_id


class ServerBackend:
    """Backend of one server. It reads etcd's store without waiting for a log entry; `state/store.py` explains why."""

    def __init__(self, server: ServerContext) -> None:
        self._options = server.options
        self._etcd_options = server.agent_options.etcd
        self._replica = replica = server.replica
        self._empty_store = EtcdStore()
        self.store = self._empty_store
        self._tracked_results: dict[int, list[o.Result]] = {}
        self._leader_link = server.leader_link
        self._confirm_consistency = server.dispatcher.confirm_consistency
        self._name_of = server.members.name_of
        self._log = server.log
        self._subscribers: list[Callable[[], None]] = []
        # The random start keeps them apart from those of other servers, and of earlier runs.
        self._tracker_ids = itertools.count(1 + runtime.current().secret_rng.getrandbits(62))
        self._forwarded_bytes = 0
        self._forwarding_ended = asyncio.Event()
        self._roster_sources: tuple[object, object] = (None, None)
        self._roster = Roster((), ())
        self._stored_id = StoredId(server.options.directory, derive_id(server.options.node_id))
        # Without the API, no client asks for the id, and the feature may be installed after startup, when it must not block.
        if self._etcd_options.enabled:
            self._stored_id.load()
        self.member_id = self._stored_id.value
        self.awaits_promotion = False
        self._has_passed_barrier = False
        server.reader.follow(self._on_applied)
        self.membership = Membership(server, self)
        self._takeover = Takeover(server, self)
        self.gossip_keys = GossipKeys(server)
        self.leader = EtcdLeader(replica, lambda: self.store, partial(list_locked_out, server))

    def start(self, tasks: BackgroundTasks) -> None:
        if self._takeover.is_pending:
            tasks.spawn(self._takeover.run())
        tasks.spawn(keep_running(self._keep_published))
        tasks.spawn(keep_running(Compactor(self, self._log).run))

    # --- State ---

    @property
    def is_in_use(self) -> bool:
        """Whether the API is enabled on this server, or the cluster has etcd data."""
        return self._etcd_options.enabled or self.store is not self._empty_store

    @property
    def cluster_id(self) -> int:
        secret = self._replica.configuration.cluster_id
        return self.store.cluster_id or (derive_id(secret) if secret else 0)

    @property
    def term(self) -> int:
        return self._replica.term

    @property
    def has_leader(self) -> bool:
        condition = self._replica.freshness.condition
        return self._replica.known_leader and not condition.is_frozen and condition is not Condition.STOPPED

    @property
    def is_left_behind(self) -> bool:
        return self._replica.freshness.is_left_behind

    @property
    def has_caught_up(self) -> bool:
        return self._has_passed_barrier and not self.is_left_behind and self._replica.freshness.condition is not Condition.STOPPED

    def status(self) -> RaftStatus:
        replica = self._replica
        leader_id = self.roster.id_of(replica.freshness.leader_id) if replica.freshness.leader_id else 0
        return RaftStatus(leader_id, replica.commit_index, replica.applied_index)

    @property
    def roster(self) -> Roster:
        self._refresh_roster()
        return self._roster

    def _refresh_roster(self) -> None:
        """Update the roster, and the attributes that each call reads. A change replaces its sources as a whole."""
        configuration = self._replica.configuration
        announcements = self.store.announcements
        if self._roster_sources[0] is configuration and self._roster_sources[1] is announcements:
            return
        self._roster_sources = configuration, announcements
        self._roster = Roster(configuration.servers, announcements.values())
        own = self._roster.find_by_server(self._options.node_id)
        known_id = self._roster.id_of(self._options.node_id)
        # A derived id may also mean that the log is not applied yet.
        self.member_id = self._stored_id.value if known_id == derive_id(self._options.node_id) else known_id
        self.awaits_promotion = own is not None and own.awaits_promotion

    def find_published(self, member: Member) -> o.PublishMember | None:
        return self.store.members.get(derive_id(member.server.id)) if member.server else None

    def name_of(self, member: Member) -> str:
        if published := self.find_published(member):
            return published.name
        if member.server and is_placeholder(member.server.id):
            return member.server.id.removeprefix(PLACEHOLDER_PREFIX)
        # Clients take a name as the sign that an added member serves, so it waits for the client URLs.
        return self._name_of(member.server.id) if member.server and (member.has_vote or not member.announcement) else ""

    def subscribe(self, callback: Callable[[], None]) -> None:
        self._subscribers.append(callback)

    def _on_applied(self, state: StateStore) -> None:
        self.store = state.feature(EtcdState).store or self._empty_store
        self._tracked_results = state.tracked_results
        self._refresh_roster()
        for callback in self._subscribers:
            callback()

    # --- Calls of the API ---

    @contextmanager
    def track(self) -> Iterator[Tracker]:
        tracker = Tracker(next(self._tracker_ids), [])
        self._tracked_results[tracker.id] = tracker.results
        try:
            yield tracker
        finally:
            del self._tracked_results[tracker.id]

    async def write(self, requests: Sequence[bytes], tracker: Tracker | None = None) -> list[o.Result]:
        return await self._retry_until_leader(lambda: self._try_write(requests, tracker))

    async def barrier(self) -> None:
        await self._retry_until_leader(self._try_barrier)

    async def keep_alive(self, lease_ids: Sequence[int]) -> list[int]:
        return (await self._retry_until_leader(lambda: self._try_leases(lease_ids, renew=True))).ttls

    async def time_to_live(self, lease_id: int) -> int:
        return (await self._retry_until_leader(lambda: self._try_leases([lease_id], renew=False))).ttls[0]

    async def change_member(self, action: EtcdMemberAction, member_id: int) -> None:
        request = EtcdMemberRequest(datacenter=self._options.datacenter, action=action, member_id=member_id)
        await self._retry_until_leader(lambda: self._try_member_change(request))

    async def _retry_until_leader[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat `attempt` while it raises `NoLeader`, which means that it had no effect. Convert all errors to `EtcdError`."""
        try:
            async with asyncio.timeout(self._options.rpc_hold_time):
                while self._replica.freshness.condition is not Condition.STOPPED and not self.membership.is_leaving:
                    try:
                        return await attempt()
                    except NoLeader:
                        await self._replica.leadership.wait_for_change(_RETRY_SECONDS)
        except TimeoutError:
            raise EtcdError(errors.TIMEOUT) from None
        except DiscoveryError as error:
            raise EtcdError(_convert_error(error)) from None
        raise EtcdError(errors.STOPPED)

    async def _try_write(self, requests: Sequence[bytes], tracker: Tracker | None) -> list[o.Result]:
        self._takeover.require_finished()
        if self._replica.is_leader:
            return await self.leader.write(requests, tracker.id if tracker else 0)
        with nullcontext(tracker) if tracker else self.track() as applied:
            reply = await self._forward(requests, applied.id)
            await self._catch_up(reply)
        # The writes share one log entry, so a snapshot hides either all their results or none.
        omitted = filter(_may_have_pairs, applied.results)
        return [result or next(omitted, errors.TIMEOUT) for result in o.decode_results(reply.results)]

    async def _forward(self, requests: Sequence[bytes], tracker_id: int) -> EtcdReply:
        while self._forwarded_bytes >= _MAX_FORWARDED_BYTES:
            self._forwarding_ended.clear()
            await self._forwarding_ended.wait()
        size = sum(map(len, requests))
        self._forwarded_bytes += size
        try:
            request = EtcdWriteRequest(
                datacenter=self._options.datacenter,
                token=self._replica.configuration.cluster_id,
                requests=list(requests),
                tracker_id=tracker_id,
            )
            return await self._leader_link.call(self._find_leader(), ETCD_WRITE, request)
        finally:
            self._forwarded_bytes -= size
            self._forwarding_ended.set()

    async def _try_barrier(self) -> None:
        # Clients must not see or change the members before `force-new-cluster` or a recovery has removed the old ones.
        if self.membership.dropped is not None or not await self._confirm_consistency():
            raise NoLeader
        if self._replica.is_leader and self.membership.list_lost():
            raise NoLeader
        self._takeover.require_finished()
        self._has_passed_barrier = True

    async def _try_leases(self, lease_ids: Sequence[int], *, renew: bool) -> EtcdReply:
        request = EtcdLeasesRequest(
            datacenter=self._options.datacenter, token=self._replica.configuration.cluster_id, leases=list(lease_ids), renew=renew
        )
        if self._replica.is_leader:
            return await self.execute(request)
        # If a keep-alive waited for a silent leader, the next leader would let the lease expire.
        call = self._leader_link.call(self._find_leader(), ETCD_LEASES, request)
        reply = await self._replica.leadership.wait_for_leader_reply(call)
        if not renew:
            await self._catch_up(reply)
        return reply

    async def _try_member_change(self, request: EtcdMemberRequest) -> None:
        if self._replica.is_leader:
            await self.membership.execute(request)
            return
        request = replace(request, token=self._replica.configuration.cluster_id)
        reply = await self._leader_link.call(self._find_leader(), ETCD_MEMBER, request)
        raise_refusal(reply)
        # A removed server gets no further entries.
        if (request.action, request.member_id) != ("remove", self.member_id):
            await self._catch_up(reply)

    def _find_leader(self) -> Address:
        address = self._replica.leader_address
        if not (address and self.has_leader):
            raise NoLeader
        return address

    async def _catch_up(self, reply: EtcdReply) -> None:
        """Wait until this server has applied what the leader had. This never raises `NoLeader`, which would repeat a write."""
        self._replica.report_committed(reply.index, reply.term)
        if self._replica.applied_index < reply.index:
            await self._retry_until_leader(lambda: self._replica.barriers.wait_until_applied(reply.index))

    # --- Calls of other servers ---

    async def execute(self, request: EtcdWriteRequest | EtcdLeasesRequest | EtcdMemberRequest) -> EtcdReply:
        """Execute a request of another server. Raises `DiscoveryError`."""
        self._takeover.require_finished()
        results = b""
        ttls = []
        if isinstance(request, EtcdWriteRequest):
            written = await self.leader.write(request.requests, request.tracker_id)
            # Pairs may be many times as large as the store. The follower gets them without a copy when it applies the writes.
            results = o.encode([None if request.tracker_id and _may_have_pairs(each) else each for each in written])
        elif isinstance(request, EtcdMemberRequest):
            results = o.encode([await self._execute_member_change(request)])
        else:
            ttls = await self.leader.query_leases(request.leases, renew=request.renew)
        index = self._replica.applied_index
        return EtcdReply(results=results, ttls=ttls, index=index, term=self._replica.term_at(index))

    async def _execute_member_change(self, request: EtcdMemberRequest) -> o.Result:
        try:
            await self.membership.execute(request)
        except EtcdError as error:
            return error.failure
        return o.Done(self.store.revision)

    # --- Settings of this server ---

    async def _keep_published(self) -> None:
        """Keep the URLs and the retention of this server in the store. Remove them if etcd is off here."""
        etcd = self._etcd_options
        log = RateLimitedLog(self._log)
        own_id = derive_id(self._options.node_id)
        wanted = absent = o.PublishMember(own_id)
        if etcd.enabled:
            retention = read_retention(etcd)
            seconds, revisions = (float(retention), 0) if etcd.auto_compaction_mode == "periodic" else (0.0, int(retention))
            wanted = o.PublishMember(
                own_id, self._options.node_name, etcd.advertise_client_urls, seconds, revisions, etcd.advertise_peer_urls
            )
        while True:
            try:
                if not self._has_passed_barrier:
                    await self.barrier()
                if self.store.members.get(own_id, absent) != wanted:
                    await self.write([o.encode(o.Request(wanted, caller=o.SERVER))])
                await self._stored_id.save(self.member_id)
            except (EtcdError, OSError) as error:
                log.warning("failed to publish the etcd settings of this server, will retry", error=error)
            await asyncio.sleep(_PUBLISH_INTERVAL)


def list_locked_out(server: ServerContext) -> list[str]:
    """Return the callers that `protection.py` would reject if authentication were on. A failed client agent may return."""
    if server.options.access.enabled:
        return []
    clients = [each.name for each in server.members.list_all() if each.status in (ALIVE, FAILED) and not parse_server(each)]
    datacenters = server.datacenters.list_reachable_by_distance()
    return [*(f"the client agent {name}" for name in sorted(clients)), *(f"the datacenter {name}" for name in datacenters)]


def _may_have_pairs(result: o.Result) -> bool:
    if type(result) is o.PutResult:
        return result.prev_kv is not None
    return isinstance(result, o.KeyResult)


def _convert_error(error: DiscoveryError) -> o.Failure:
    """Return an error with the status UNAVAILABLE, after which clients do not repeat a write."""
    if error.kind is ErrorKind.OUTCOME_UNKNOWN:
        return errors.TIMEOUT_LEADER_FAILURE
    return o.Failure(errors.TIMEOUT.status, f"etcdserver: {error.text}")
