"""Decides which members of the gossip pool count as servers of this datacenter.

Anyone with the gossip key can announce any name, address and tags, including those of a real server. If this server believed such
a member, it would add the member to Raft, or disable features that the member says it does not have. So what a member with
`role=consul` announces is only a *claim*. This server accepts one claim for each server id:

- The first claim for an id needs no confirmation if the Raft configuration has this id with the same address.
- For every other claim, this server calls the claimed address. With TLS, only a real server can reply. The reply has the name,
  address and tags that the replying server announces itself, and they must equal the claim.

So a server that joins, moves, or restarts with other tags is accepted one round trip later. The leader adds a server to Raft only
after that, so that a server with an older release never joins unnoticed.

For example, the member `x` copies the id of the server `s1`, and announces that it supports no features:

1. The claim differs from the accepted claim of `s1`, so this server calls the address of `x`.
2. `x` has no server certificate, so it cannot reply. If it passes the connection on to `s1`, the reply names `s1` and the address
   of `s1`, which differs from the claim.
3. The claim of `s1` remains the accepted one, and the features remain available.

A ping would not be enough, because a real server would also answer it for a member that has copied its address. It has to
suffice only if the called server refuses to describe itself: without certificates, it may not know the caller's address yet.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec.structs import replace

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address, ServerId
from discovery.model.rpc.requests import OwnMember
from discovery.model.server_members import ALIVE, FAILED, Member, ServerMember, parse_server
from discovery.raft.messages import Configuration
from discovery.tasks import BackgroundTasks, cancel_task
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.rpc.client import NoReply, RpcError

_MAX_CALLS: Final = 64
"""Maximum number of concurrent calls that check whether members are really servers."""
_WARNING_BACK_OFF_SECONDS: Final = 4.0
"""Failed confirmations are logged once the pause between retries has grown to this length.

The first failures are not logged, because a server that is starting or stopping may miss a few calls.
"""


class KnownServers:
    """Gossip members that are accepted as real servers.

    `claims` returns the members with the role of a server, and `find_members` those with a name in any letter case.
    `on_confirmed` is called when a reply has confirmed that a member is a server. `ask` returns what the server at an address
    announces about itself, or None if that server replies but refuses to say. It raises an exception if there is no reply.
    """

    def __init__(
        self,
        own_id: ServerId,
        own_name: str,
        datacenter: str,
        *,
        claims: Callable[[], Iterable[Member]],
        find_members: Callable[[str], Iterable[Member]],
        configuration: Callable[[], Configuration],
        ask: Callable[[Address], Awaitable[OwnMember | None]],
        on_confirmed: Callable[[Member], None],
        tasks: BackgroundTasks,
        log: RateLimitedLog,
    ) -> None:
        self._own_id = own_id
        self._own_name = own_name
        self._datacenter = datacenter
        self._claims = claims
        self._find_members = find_members
        self._configuration = configuration
        self._ask = ask
        self._on_confirmed = on_confirmed
        self._tasks = tasks
        self._log = log
        self._accepted: dict[ServerId, ServerMember] = {}
        self._joining: set[ServerId] = set()
        """Servers outside the Raft configuration that have replied, and have neither failed nor been removed since."""
        self._calls: dict[str, tuple[ServerMember, asyncio.Task[None]]] = {}
        """Members that claim to be servers and are not confirmed yet, by name, each with the task that calls it."""
        self._silent: set[str] = set()
        """Names in `_calls` whose last call got no reply."""
        self._limit = asyncio.Semaphore(_MAX_CALLS)

    def check(self, member: Member) -> bool:
        """Return whether a member is an accepted server. Call this method for each change of a member.

        If a live member claims to be a server but is not accepted yet, start calling its address for a confirmation.
        """
        claim = self._parse(member)
        is_accepted = claim is not None and self._accept(claim)
        if member.name in self._calls and (is_accepted or self._calls[member.name][0] != claim):
            cancel_task(self._end_calls(member.name))
        if claim is not None and claim.status == ALIVE and not is_accepted and member.name not in self._calls:
            self._calls[member.name] = claim, self._tasks.spawn(self._confirm(claim))
        return is_accepted

    def list_all(self) -> list[ServerMember]:
        """Return the accepted servers whose names gossip lists, with any status. No two have the same id or name."""
        members = {each.name: each for server in self._accepted.values() for each in self._find_members(server.name)}
        self._accepted = {server.id: server for server in self._accepted.values() if server.name in members}
        claims = [claim for claim in map(self._parse, self._claims()) if claim is not None]
        servers = {claim.name: claim for claim in claims if self._accept(claim)}
        for server in self._accepted.values():
            if server.name not in servers and self._configuration().get(server.id) is not None:
                servers[server.name] = self._describe_disputed(server, self._parse(members[server.name]))
        return list(servers.values())

    def _parse(self, member: Member) -> ServerMember | None:
        claim = parse_server(member)
        return claim if claim is not None and claim.datacenter == self._datacenter else None

    def _accept(self, claim: ServerMember) -> bool:
        """Return whether a member's claim to be a server can be accepted without calling it. If so, record the claim."""
        if claim.id == self._own_id:
            return claim.name == self._own_name
        peer = self._configuration().get(claim.id)
        known = self._accepted.get(claim.id)
        if known is None and (peer is None or peer.address != claim.rpc_address):
            return False
        if known is not None and replace(known, status=claim.status) != claim:
            return False
        if peer is not None or claim.status != ALIVE:
            self._joining.discard(claim.id)
        elif claim.id not in self._joining:
            return False
        self._accepted[claim.id] = claim
        return True

    def _describe_disputed(self, server: ServerMember, claim: ServerMember | None) -> ServerMember:
        """Return how to list an accepted `server` while gossip shows different, unconfirmed data (`claim`) under its name."""
        if claim is None or (claim.id, claim.rpc_address) != (server.id, server.rpc_address):
            return replace(server, status=FAILED)
        if claim.status == ALIVE and claim.name not in self._silent:
            return replace(server, status=ALIVE)
        # The server may have restarted with an older release, and failed before it could confirm that.
        return replace(
            server,
            status=claim.status,
            capabilities=server.capabilities & claim.capabilities,
            access_control=server.access_control and claim.access_control,
        )

    async def _confirm(self, claim: ServerMember) -> None:
        """Call a member that claims to be a server until its reply confirms the claim, then accept the member."""
        backoff = Backoff(first_seconds=1.0, max_seconds=30.0)
        while reason := await self._find_doubt(claim):
            if backoff.seconds >= _WARNING_BACK_OFF_SECONDS:
                self._log.warning(
                    "ignoring member that claims to be a server, will retry. Check its certificate and its server port",
                    member=claim.name,
                    address=claim.rpc_address,
                    reason=reason,
                )
            await asyncio.sleep(backoff.advance())
        self._end_calls(claim.name)
        self._accepted[claim.id] = claim
        self._joining.add(claim.id)
        for member in [each for each in self._find_members(claim.name) if each.name == claim.name]:
            self._on_confirmed(member)

    async def _find_doubt(self, claim: ServerMember) -> str:
        """Call a member that claims to be a server. Return why the claim is not confirmed, or an empty string if it is."""
        if claim.id == self._own_id:
            return "it has the id of this server"
        try:
            async with self._limit:
                reply = await self._ask(claim.rpc_address)
        except (NoReply, RpcError, DiscoveryError) as error:
            self._silent.add(claim.name)
            return str(error) or "no reply"
        self._silent.discard(claim.name)
        if reply is not None:
            return "" if parse_server(reply) == claim else f"the server {reply.name} at this address announces something else"
        owners = (each.name for each in self.list_all() if each.id == claim.id and each.status == ALIVE)
        return next((f"the server {name} has the same id" for name in owners if name != claim.name), "")

    def _end_calls(self, name: str) -> asyncio.Task[None]:
        self._silent.discard(name)
        return self._calls.pop(name)[1]
