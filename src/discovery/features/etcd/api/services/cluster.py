"""The Cluster service. Its members are the servers in the Raft configuration, and the announced ones that have not joined."""

import asyncio
import secrets
import socket
from collections.abc import Sequence
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Member
from discovery.features.etcd.state.errors import EtcdError
from discovery.model.identifiers import join_host_port
from discovery.model.urls import parse_url
from discovery.transport.grpc.calls import Call, Router

from .context import Context, parse

_MAX_PEER_URLS: Final = 16
_MAX_URL_LENGTH: Final = 512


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
        addresses = await _resolve(request.peerURLs)
        await self._backend.barrier()
        if self._find_server_at(addresses):
            raise EtcdError(errors.PEER_URLS_EXIST)
        added = o.Announcement(secrets.randbits(64) or 1, tuple(request.peerURLs), addresses, request.isLearner)
        await self._context.write(added, call.caller, o.Done)
        return self._context.encode(m.MemberAddResponse(member=_describe_unstarted(added), members=self._describe_all()), 0)

    async def _update(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        request = parse(m.MemberUpdateRequest, data)
        addresses = await _resolve(request.peerURLs)
        member, owner = await self._find(call, request.ID), self._find_server_at(addresses)
        if owner not in (None, member):
            raise EtcdError(errors.PEER_URLS_EXIST)
        if isinstance(member, o.Announcement):
            await self._context.write(
                o.Announcement(request.ID, tuple(request.peerURLs), addresses, member.is_learner), call.caller, o.Done
            )
        elif owner is None or [parse_url(url).has_tls for url in request.peerURLs] != [self._context.options.has_peer_tls]:
            raise EtcdError(errors.PEER_URL_IS_CONFIGURED)
        return self._context.encode(m.MemberUpdateResponse(members=self._describe_all()), 0)

    async def _promote(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        member = await self._find(call, parse(m.MemberPromoteRequest, data).ID)
        if isinstance(member, o.Announcement):
            raise EtcdError(errors.LEARNER_NOT_READY if member.is_learner else errors.NOT_LEARNER)
        await self._backend.change_member("promote", member.id)
        return self._context.encode(m.MemberPromoteResponse(members=self._describe_all()), 0)

    async def _remove(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        member = await self._find(call, parse(m.MemberRemoveRequest, data).ID)
        if isinstance(member, o.Announcement):
            await self._context.write(o.Announcement(member.member_id), call.caller, o.Done)
            remaining = self._describe_all()
        else:
            await self._backend.change_member("remove", member.id)
            # A server may not receive the log entry of its own removal.
            remaining = [each for each in self._describe_all() if member.id != each.ID]
        return self._context.encode(m.MemberRemoveResponse(members=remaining), 0)

    async def _find(self, call: Call, member_id: int) -> Member | o.Announcement:
        """Return a server or an unstarted member. The id from `MemberAdd` also names the server that has joined for it."""
        await self._backend.barrier()
        # The barrier may have brought changes of authentication or of the roles.
        self._backend.store.authorizer.require_root(call.caller)
        if announced := self._backend.store.announcements.get(member_id):
            if not announced.joined_as:
                return self._find_server_at(announced.addresses) or announced
            member_id = announced.joined_as
        for member in self._backend.members():
            if member.id == member_id:
                return member
        raise EtcdError(errors.MEMBER_NOT_FOUND)

    def _find_server_at(self, addresses: Sequence[str]) -> Member | None:
        return next((member for member in self._backend.members() if member.address in addresses), None)

    def _describe_all(self) -> list[m.Member]:
        announced = self._backend.store.announcements.values()
        unstarted = [each for each in announced if not (each.joined_as or self._find_server_at(each.addresses))]
        members = [*map(self._describe, self._backend.members()), *map(_describe_unstarted, unstarted)]
        return sorted(members, key=lambda member: member.ID)

    def _describe(self, member: Member) -> m.Member:
        """Describe a server. It has no client URLs if etcd is off there."""
        published = self._backend.store.members.get(member.id)
        name, urls = (published.name, published.client_urls) if published else (member.name, ())
        if member.id == self._backend.member_id:
            urls = self._context.options.advertise_client_urls
        peer_urls = [f"{'https' if self._context.options.has_peer_tls else 'http'}://{member.address}"]
        return m.Member(ID=member.id, name=name, peerURLs=peer_urls, clientURLs=list(urls), isLearner=not member.is_voter)


def _describe_unstarted(announced: o.Announcement) -> m.Member:
    return m.Member(ID=announced.member_id, peerURLs=list(announced.peer_urls), isLearner=announced.is_learner)


async def _resolve(peer_urls: Sequence[str]) -> tuple[str, ...]:
    """Return all addresses of the URLs as `host:port`. Raises `EtcdError` if the URLs are invalid."""
    if not 0 < len(peer_urls) <= _MAX_PEER_URLS or max(map(len, peer_urls)) > _MAX_URL_LENGTH:
        raise EtcdError(errors.INVALID_MEMBER_URLS)
    try:
        return tuple([join_host_port(host, url.port) for url in map(parse_url, peer_urls) for host in await _look_up(url.host)])
    except ValueError:
        raise EtcdError(errors.INVALID_MEMBER_URLS) from None


async def _look_up(host: str) -> list[str]:
    """Return the IP addresses of a host, or its name if it has none yet."""
    try:
        return [str(found[4][0]) for found in await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except socket.gaierror:
        return [host]
