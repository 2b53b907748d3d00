"""The Cluster service. `state/roster.py` says who the members are."""

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.peer_urls import resolve
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.roster import Member, derive_id
from discovery.tasks import runtime
from discovery.transport.grpc.calls import Call, Router

from .context import Context, parse


class ClusterService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Cluster/MemberList", self._list)
        router.add_unary("/etcdserverpb.Cluster/MemberAdd", self._add)
        router.add_unary("/etcdserverpb.Cluster/MemberUpdate", self._update)
        router.add_unary("/etcdserverpb.Cluster/MemberPromote", self._promote)
        router.add_unary("/etcdserverpb.Cluster/MemberRemove", self._remove)

    async def _list(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        if parse(m.MemberListRequest, data).linearizable or not self._backend.has_caught_up:
            await self._backend.barrier()
        return self._context.encode(m.MemberListResponse(members=self._describe_all()), 0)

    async def _add(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        request = parse(m.MemberAddRequest, data)
        options = self._context.options
        addresses = await resolve(request.peerURLs)
        await self._catch_up(call)
        if request.isLearner and options.has_acls:
            # No caller could promote it.
            raise EtcdError(errors.SERVERS_NEED_TOKEN)
        if options.strict_reconfig_check:
            await self._require_all_voters(adds_voter=not request.isLearner)
        if self._backend.roster.find_at(addresses):
            raise EtcdError(errors.PEER_URLS_EXIST)
        added = o.Announcement(
            runtime.current().secret_rng.getrandbits(64) or 1, tuple(request.peerURLs), addresses, request.isLearner
        )
        await self._context.write(o.AddMember(added, options.max_learners), call.caller, o.Done)
        member = self._describe(Member(added.member_id, None, added))
        return self._context.encode(m.MemberAddResponse(member=member, members=self._describe_all()), 0)

    async def _require_all_voters(self, *, adds_voter: bool) -> None:
        """Raise the `EtcdError` of etcd's `strict-reconfig-check` unless all voters run."""
        voters = [member for member in self._backend.roster.members if not member.is_learner]
        started = sum(member.server is not None for member in voters)
        if started < len(voters):
            is_missing_quorum = adds_voter and started <= (len(voters) + 1) // 2
            raise EtcdError(errors.NOT_ENOUGH_MEMBERS if is_missing_quorum else errors.UNHEALTHY)
        await self._backend.change_member("check", 0)

    async def _update(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        request = parse(m.MemberUpdateRequest, data)
        addresses = await resolve(request.peerURLs)
        await self._catch_up(call)
        member = self._backend.roster.find(request.ID)
        if member is None:
            raise EtcdError(errors.MEMBER_NOT_FOUND)
        if any(owner.id != member.id for owner in self._backend.roster.find_at(addresses)):
            raise EtcdError(errors.PEER_URLS_EXIST)
        joined_as = derive_id(member.server.id) if member.server else None
        change = o.UpdateMember(member.id, tuple(request.peerURLs), addresses, joined_as=joined_as)
        await self._context.write(change, call.caller, o.Done)
        return self._context.encode(m.MemberUpdateResponse(members=self._describe_all()), 0)

    async def _promote(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        member_id = parse(m.MemberPromoteRequest, data).ID
        await self._catch_up(call)
        await self._backend.change_member("promote", member_id)
        return self._context.encode(m.MemberPromoteResponse(members=self._describe_all()), 0)

    async def _remove(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        member_id = parse(m.MemberRemoveRequest, data).ID
        await self._catch_up(call)
        await self._backend.change_member("remove", member_id)
        # A server may not receive the log entry of its own removal.
        remaining = [each for each in self._describe_all() if member_id != each.ID]
        return self._context.encode(m.MemberRemoveResponse(members=remaining), 0)

    async def _catch_up(self, call: Call) -> None:
        await self._backend.barrier()
        # The barrier may have brought changes of authentication or of the roles.
        self._backend.store.authorizer.require_root(call.caller)

    def _describe_all(self) -> list[m.Member]:
        return [self._describe(member) for member in self._backend.roster.members]

    def _describe(self, member: Member) -> m.Member:
        """Describe a member. It has no client URLs before its start, and if etcd's API is off there."""
        backend = self._backend
        options = self._context.options
        published = backend.find_published(member)
        name = backend.name_of(member)
        client_urls = published.client_urls if published else ()
        advertised = published.peer_urls if published else ()
        if member.id == backend.member_id:
            name = options.name
            client_urls = options.advertise_client_urls
            advertised = options.advertise_peer_urls
        peer_urls = list((member.announcement and member.announcement.peer_urls) or advertised)
        if member.server and not peer_urls:
            peer_urls = [f"{'https' if options.has_peer_tls else 'http'}://{member.server.address}"]
        return m.Member(ID=member.id, name=name, peerURLs=peer_urls, clientURLs=list(client_urls), isLearner=member.is_learner)
