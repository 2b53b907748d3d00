"""Changes of the Raft configuration and of the leader that clients of etcd's API request."""

import asyncio
from collections.abc import Callable
from typing import Final

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.base.identifiers import Address, ServerId
from discovery.features.etcd.forced_cluster import ForcedCluster
from discovery.features.etcd.peer_urls import resolve
from discovery.features.etcd.schema import ETCD_MEMBER, EtcdMemberRequest, EtcdReply
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Backend
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.roster import Member, Roster, derive_id
from discovery.model.server_members import PLACEHOLDER_PREFIX, ServerMember, is_placeholder
from discovery.raft.messages import Server
from discovery.replication.address_proofs import sign
from discovery.server.context import ServerContext
from discovery.server.leader.autopilot import Observation
from discovery.state.store import StateStore
from discovery.tasks import DATA_THREADS, runtime
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog

_MIN_REPLY_SECONDS: Final = 1.5
"""Below kubeadm's limit of two seconds for a call, so that it gets the result of a change."""
_MIN_CHECK_SECONDS: Final = 4.0
_POLL_SECONDS: Final = 0.05
_MATCH_INTERVAL: Final = 1.0


class Membership:
    """Executes `EtcdMemberRequest`s one at a time, so that concurrent removals cannot break the quorum."""

    def __init__(self, server: ServerContext, backend: Backend) -> None:
        self._server = server
        self._backend = backend
        self._replica = server.replica
        self._log = server.log
        self._limited_log = RateLimitedLog(server.log)
        self._lock = asyncio.Lock()
        options = server.agent_options
        self._forced = ForcedCluster(options.data_dir)
        self.dropped = self._forced.read_dropped() if options.etcd.enabled and not options.dev_mode else None
        """Servers that `force-new-cluster` has dropped, until the log says that they are removed. Otherwise None."""
        if self._replica.configuration.voters() != {self._replica.server_id} and self.dropped is not None:
            # The start with the flag has failed before it changed the log.
            self._forced.finish()
            self._forced.reset()
            self.dropped = None
        self.is_leaving = False
        """Whether this server was removed. It gets no further entries, so calls must fail and not wait for them."""
        self.start_leaving: Callable[[], object] | None = None
        """Makes this agent leave the cluster and exit. None: etcd's API is off here."""

    # --- Requests ---

    async def execute(self, request: EtcdMemberRequest) -> None:
        """Execute a request. Raises `EtcdError` and `DiscoveryError`; after `NoLeader`, the caller tries again."""
        if request.action == "leave":
            self._leave(request.member_id)
        elif request.action == "check":
            voters = self._replica.configuration.voters()
            await self._require_replies(lambda replying: replying.issuperset(voters), min_seconds=_MIN_CHECK_SECONDS)
        else:
            # A change has several steps, which must not end when the client disconnects.
            await asyncio.shield(self._server.tasks.spawn(self._lead_change(request), expected=(EtcdError, DiscoveryError)))

    async def _lead_change(self, request: EtcdMemberRequest) -> None:
        async with self._lock:
            await self._replica.barriers.confirm_leadership()
            member = self._backend.roster.find(request.member_id)
            if member and member.server:
                self._refuse_with_acls()
            if request.action == "lead":
                await self._move_leader(member)
            elif member is None:
                raise EtcdError(errors.MEMBER_NOT_FOUND)
            elif request.action == "promote":
                await self._promote(member)
            elif member.server is None:
                await self._write(o.RemoveMember(member.id))
            else:
                await self._remove(member, member.server)

    def _refuse_with_acls(self) -> None:
        # etcd's root user is no substitute for a token: while authentication is off, any client can create that user.
        if self._server.identities.enabled:
            raise EtcdError(errors.SERVERS_NEED_TOKEN)

    async def _move_leader(self, member: Member | None) -> None:
        if member is None or member.server is None or not member.has_vote:
            raise EtcdError(errors.BAD_LEADER_TRANSFEREE)
        if member.server.id != self._replica.server_id:
            await self._replica.transfer_leadership(member.server.id)
            # The next leader confirms that it is the target.
            raise NoLeader

    async def _promote(self, member: Member) -> None:
        server = member.server
        if not member.is_learner:
            raise EtcdError(errors.NOT_LEARNER)
        gossiped = (await self._server.reader.read(self._observe, server)).member if server else None
        if server is None or gossiped is None or not gossiped.voter:
            raise EtcdError(errors.LEARNER_NOT_READY)
        await self._require_replies(lambda replying: server.id in replying, errors.LEARNER_NOT_READY)
        self._log.info("promoting server for an etcd client", extra=fields(name=gossiped.name, id=server.id))
        if member.announcement:
            # If the leader fails after this step, autopilot does the next one.
            await self._write(o.UpdateMember(member.id, is_learner=False))
        await self._replica.changes.add_server(server.id, server.address, voter=True)

    async def _remove(self, member: Member, server: Server) -> None:
        status = (await self._server.reader.read(self._observe, server)).status
        others = set(self._replica.configuration.voters()) - {server.id}
        if not others:
            raise EtcdError(errors.NOT_ENOUGH_MEMBERS)
        replying = await self._require_replies(lambda replying: len(replying & others) > len(others) // 2)
        if status.leader:
            await self._replica.transfer_leadership(min(replying & others))
            raise NoLeader
        is_running = self._replica.seconds_since_contact(server.id) <= self._replica.timings.election_timeout
        # This comes first, because the leader would add a server again that stays in the gossip pool.
        await self._write(o.RemoveMember(member.id, derive_id(server.id), server.address))
        await self._replica.changes.remove_server(server.id)
        self._log.info("server removed for an etcd client", extra=fields(name=status.name, id=server.id))
        if is_running:
            await self._dismiss(server.id, server.address)

    def _observe(self, store: StateStore, server: Server) -> Observation:
        return next(each for each in self._server.autopilot.observe(store) if each.server.id == server.id)

    async def _require_replies(
        self,
        are_enough: Callable[[set[ServerId]], bool],
        failure: o.Failure = errors.UNHEALTHY,
        *,
        min_seconds: float = _MIN_REPLY_SECONDS,
    ) -> set[ServerId]:
        """Return the servers that reply from now on and have all committed entries, once they are enough. Raises `EtcdError`.

        Recent contact would include a server that has just failed. A server with a full disk replies, but stores nothing.
        """
        replica = self._replica
        started = runtime.monotonic()
        committed = self._replica.commit_index
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            await replica.barriers.confirm_leadership()
            elapsed = runtime.monotonic() - started
            running = (each for each in replica.configuration.ids() if replica.seconds_since_contact(each) <= elapsed)
            replying = {each for each in running if replica.followers.find_progress(each)[0] >= committed}
            if are_enough(replying):
                return replying
            if elapsed >= max(min_seconds, replica.timings.election_timeout / 2):
                raise EtcdError(failure)

    async def _write(self, change: o.MemberChange) -> None:
        [result] = await self._backend.write([o.encode(o.Request(change, caller=o.SERVER))])
        if isinstance(result, o.Failure):
            raise EtcdError(result)

    # --- Servers that join ---

    def admit(self, server: ServerMember, *, needs_member_add: bool) -> bool:
        """Return whether the leader may add a server, and log why not. Tell a removed one to exit."""
        roster = self._backend.roster
        names = {"server": server.name, "address": server.rpc_address}
        if self.dropped is not None:
            return False
        if roster.is_removed(server.id):
            self._limited_log.warning(
                'server was removed, it needs an empty data_dir and "etcdctl member add"; that loses its own copy of the data',
                **names,
            )
            self._server.tasks.spawn(self._dismiss(server.id, server.rpc_address))
            return False
        listed = roster.find_at([server.rpc_address])
        if any(member.announcement for member in listed):
            return True
        # A supervisor may restart a removed member after its data was deleted. With ACLs, clients must not block addresses.
        was_removed = not self._server.identities.enabled and any(server.rpc_address in each.addresses for each in roster.removed)
        if not (needs_member_add or was_removed):
            return True
        if listed and listed[0].server and is_placeholder(listed[0].server.id):
            # `match_servers` is about to announce it.
            return False
        if listed:
            self._limited_log.warning(
                'server not added, it has the address of a member without its data. If it replaces that member, run "etcdctl '
                'member remove" and then "etcdctl member add"',
                **names,
                member=f"{listed[0].id:x}",
            )
            return False
        reason = "a member with this address was removed" if was_removed else "etcd.require_member_add is set"
        self._limited_log.warning(
            'server not added, announce it with "etcdctl member add" if it belongs to this cluster', **names, reason=reason
        )
        return False

    async def match_servers(self) -> None:
        """Record which servers have joined as added members, so that they keep their ids if they move. Only for the leader."""
        while self.dropped is not None:
            try:
                await self._remove_dropped(self.dropped)
            except (EtcdError, OSError) as error:
                self._limited_log.warning(
                    "failed to remove the members that force-new-cluster has dropped, will retry", error=error
                )
                await asyncio.sleep(_MATCH_INTERVAL)
        while True:
            for member in self._backend.roster.members:
                try:
                    await self._match(member)
                except EtcdError as error:
                    self._limited_log.warning("failed to update etcd member, will retry", member=f"{member.id:x}", error=error)
            await asyncio.sleep(_MATCH_INTERVAL)

    async def _match(self, member: Member) -> None:
        if member.server and is_placeholder(member.server.id):
            await self._match_placeholder(member, member.server)
        elif member.announcement is None:
            return
        elif member in self.list_lost():
            await self._write(o.RemoveMember(member.id))
        elif member.server is None:
            # A host name may get its address only when the member starts.
            addresses = await resolve(member.announcement.peer_urls)
            if addresses != member.announcement.addresses:
                await self._write(o.UpdateMember(member.id, addresses=addresses))
        elif member.announcement.joined_as != derive_id(member.server.id):
            await self._write(o.UpdateMember(member.id, joined_as=derive_id(member.server.id)))

    async def _match_placeholder(self, member: Member, placeholder: Server) -> None:
        """Announce an initial member that was absent, so that it may join. Remove its placeholder when it has done so."""
        announced = member.announcement
        urls = announced.peer_urls if announced else self._list_initial_urls(placeholder)
        addresses = await resolve(urls)
        if any(other.server not in (None, placeholder) for other in self._backend.roster.find_at(addresses)):
            await self._replica.changes.remove_server(placeholder.id)
        elif announced is None or announced.addresses != addresses:
            await self._write(o.UpdateMember(member.id, urls, addresses, joined_as=derive_id(placeholder.id)))

    def _list_initial_urls(self, placeholder: Server) -> tuple[str, ...]:
        """Return the peer URLs of an absent member as `initial-cluster` has them. Scripts compare their texts."""
        entries = (entry.partition("=") for entry in self._server.agent_options.etcd.initial_cluster)
        listed = tuple(url for name, _, url in entries if PLACEHOLDER_PREFIX + name == placeholder.id)
        tls = self._server.tls
        return listed or (f"{'https' if tls and tls.outgoing else 'http'}://{placeholder.address}",)

    # --- Removed servers ---

    def is_removed(self, server_id: ServerId) -> bool:
        """Return whether a server is no longer a member, and must not become one again."""
        is_dropped = any(server.id == server_id for server in self.dropped or ())
        return self._replica.configuration.get(server_id) is None and (is_dropped or self._backend.roster.is_removed(server_id))

    def list_lost(self) -> list[Member]:
        """Return the added members that a recovery has left without a server, until the log says that they are removed."""
        lost = self._backend.store.lost_members
        members = self._backend.roster.members if lost else ()
        return [
            each for each in members if not each.server and each.announcement and (each.id, each.announcement.joined_as) in lost
        ]

    async def _remove_dropped(self, dropped: list[Server]) -> None:
        """Record the removal of all other members, also of learners and unstarted ones. This may be repeated."""
        await self._replica.barriers.confirm_leadership()
        own_id = self._replica.server_id
        servers = dict.fromkeys([*self._replica.configuration.servers, *dropped])
        for member in Roster(servers, self._backend.store.announcements.values()).members:
            if member.server is None:
                await self._write(o.RemoveMember(member.id))
            elif member.server.id != own_id:
                await self._write(o.RemoveMember(member.id, derive_id(member.server.id), member.server.address))
                await self._replica.changes.remove_server(member.server.id)
        await DATA_THREADS.run(self._forced.finish)
        self.dropped = None

    async def _dismiss(self, server_id: ServerId, address: Address) -> None:
        """Tell a removed server to exit."""
        request = EtcdMemberRequest(
            datacenter=self._server.options.datacenter,
            token=sign(self._replica.configuration.cluster_id, describe_dismissal(derive_id(server_id))),
            action="leave",
            member_id=derive_id(server_id),
        )
        try:
            async with asyncio.timeout(_MIN_REPLY_SECONDS):
                raise_refusal(await self._server.leader_link.call(address, ETCD_MEMBER, request))
        except (EtcdError, DiscoveryError, TimeoutError) as error:
            self._limited_log.warning("failed to stop removed server, stop it if it still runs", address=address, error=error)

    def _leave(self, derived_id: int) -> None:
        self._refuse_with_acls()
        if derived_id != derive_id(self._replica.server_id):
            raise EtcdError(errors.MEMBER_NOT_FOUND)
        if self.start_leaving is None:
            raise EtcdError(errors.NOT_REMOVABLE)
        if not self.is_leaving:
            self.is_leaving = True
            self._log.warning("the member has been permanently removed from the cluster, the agent will exit")
            self.start_leaving()


def describe_dismissal(member_id: int) -> str:
    """Return the text that is signed to make a server exit. The receiver must not get the cluster id: it may be an impostor."""
    return f"leave {member_id}"


def raise_refusal(reply: EtcdReply) -> None:
    """Raise `EtcdError` if another server has rejected an `EtcdMemberRequest`."""
    for result in o.decode_results(reply.results):
        if isinstance(result, o.Failure):
            raise EtcdError(result)
