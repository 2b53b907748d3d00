"""The Cluster service. Its members are the servers in the Raft configuration."""

from discovery.etcd import messages as m
from discovery.etcd.calls import Call, Router
from discovery.etcd_store.backend import Member

from .context import Context, parse


class ClusterService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Cluster/MemberList", self._list)

    async def _list(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        if parse(m.MemberListRequest, data).linearizable or not self._backend.has_caught_up:
            await self._backend.barrier()
        return self._context.encode(m.MemberListResponse(members=list(map(self._describe, self._backend.members()))), 0)

    def _describe(self, member: Member) -> m.Member:
        """Describe a server. It has no client URLs if etcd is off there."""
        published = self._backend.store.members.get(member.id)
        name, urls = (published.name, published.client_urls) if published else (member.name, ())
        if member.id == self._backend.member_id:
            urls = self._context.options.advertise_client_urls
        peer_urls = [f"http://{member.address}"]
        return m.Member(ID=member.id, name=name, peerURLs=peer_urls, clientURLs=list(urls), isLearner=not member.is_voter)
