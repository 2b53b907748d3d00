"""`Internal.AccessDecisions` and `Internal.TokenUse`: the access decisions and token uses that servers have recorded.

Every server checks requests and keeps its own record, so these methods collect the records of all servers.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

import msgspec

from discovery.acl.decision_report import merge, report
from discovery.acl.permissions import ACL
from discovery.base.errors import DiscoveryError
from discovery.model.acl import AccessDecisions, AccessDecisionsRequest, TokenUse, TokenUseRequest
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.server_members import ServerMember
from discovery.server.access.call import READ, Rule, requires
from discovery.server.context import ServerContext
from discovery.tasks import Pauses


def install(server: ServerContext) -> None:
    server.add_endpoint(
        methods.INTERNAL_ACCESS_DECISIONS, partial(_list_decisions, server), rule=Rule(check=requires(ACL, READ)), any_server=True
    )
    server.add_endpoint(
        methods.INTERNAL_TOKEN_USE, partial(_list_uses, server), rule=Rule(check=requires(ACL, READ)), any_server=True
    )


async def _list_decisions(server: ServerContext, request: AccessDecisionsRequest) -> AccessDecisions:
    own = report(server.identities.log, request.accessor_id)
    if request.forwarded:
        return own
    forwarded = msgspec.structs.replace(request, forwarded=True)
    others = await _ask_others(
        server, methods.INTERNAL_ACCESS_DECISIONS, forwarded, lambda name: AccessDecisions(unreachable=[name])
    )
    return merge([own, *others])


async def _list_uses(server: ServerContext, request: TokenUseRequest) -> TokenUse:
    own = server.identities.uses.report()
    if request.forwarded:
        return own
    forwarded = msgspec.structs.replace(request, forwarded=True)
    others = await _ask_others(server, methods.INTERNAL_TOKEN_USE, forwarded, lambda name: TokenUse(unreachable=[name]))
    return await _merge_uses([own, *others])


async def _ask_others[Request: msgspec.Struct, Reply](
    server: ServerContext, method: Method[Request, Reply], request: Request, missing: Callable[[str], Reply]
) -> list[Reply]:
    """Call a method of all other servers. `missing` returns the reply for a server that cannot be reached."""

    async def ask(other: ServerMember) -> Reply:
        try:
            return await server.leader_link.call(other.rpc_address, method, request)
        except DiscoveryError:
            return missing(other.name)

    return await asyncio.gather(*map(ask, server.members.find_other_servers()))


async def _merge_uses(replies: Iterable[TokenUse]) -> TokenUse:
    pauses = Pauses()
    since = 0.0
    last_uses: dict[str, float] = {}
    unreachable: list[str] = []
    for reply in replies:
        since = max(since, reply.recorded_since)
        unreachable += reply.unreachable or ()
        for number, (accessor, time) in enumerate((reply.last_uses or {}).items()):
            if number % 1024 == 0:
                await pauses.pause_if_due()
            last_uses[accessor] = max(time, last_uses.get(accessor, 0.0))
    return TokenUse(since, last_uses, unreachable)
