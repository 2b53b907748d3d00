"""The `History.Read` and `History.Copy` RPC endpoints, which return a page of a server's history.

Any server can handle a read, even if there is no leader. A server without a history tries the other servers one by one.
"""

import asyncio
from typing import Final

from msgspec.structs import replace

from discovery.acl.identity import Identity
from discovery.base.errors import DiscoveryError, get_client_status
from discovery.base.identifiers import fold
from discovery.features.history.records import HISTORY_COPY, CopyPage, CopyRequest
from discovery.features.history.schema import HISTORY_READ, HistoryReply, HistoryRequest
from discovery.features.history.store import HistoryUnavailable
from discovery.model.server_members import ALIVE, FAILED, ServerMember, is_current
from discovery.server.access.call import SELF_CHECKED, SERVERS_ONLY
from discovery.server.context import ServerContext

from .reader import HistoryReader

_ATTEMPT_SECONDS: Final = 10.0
"""Timeout for a request to another server, whose process may be suspended."""


class HistoryEndpoint:
    """Handler for `History.Read` on one server. `reader` is None unless this server records a history."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self.reader: HistoryReader | None = None

    async def read(self, request: HistoryRequest) -> HistoryReply:
        """Return a page from the first server that has a history. If no server has one, the reply's `node` is empty.

        Raises `DiscoveryError` if the token or the request is invalid.
        """
        identity = await self._server.identities.resolve(request.token)
        own_name = self._server.agent_options.node_name
        others = {} if request.forwarded else self._find_others()
        unreachable = []
        for name in _order([own_name, *sorted(others)], request):
            if name == own_name:
                reply = await self._read_own(request, identity, own_name)
            else:
                reply = await self._forward(others[name], request)
            if reply.node:
                return reply
            unreachable += reply.unreachable or []
        return HistoryReply(unreachable=unreachable)

    async def read_copy(self, request: CopyRequest) -> CopyPage:
        if request.is_witness_call:
            return CopyPage(led_seconds=self._server.replica.freshness.measure_led_seconds())
        return await self.reader.read_copy(request) if self.reader else CopyPage()

    async def _read_own(self, request: HistoryRequest, identity: Identity, name: str) -> HistoryReply:
        try:
            return await self.reader.read(request, identity) if self.reader else HistoryReply()
        except HistoryUnavailable:
            # Don't fail the request, because another server may have a readable history.
            return HistoryReply(unreachable=[name])

    def _find_others(self) -> dict[str, ServerMember]:
        options = self._server.options
        servers = self._server.members.list_servers()
        peers = self._server.replica.configuration.ids()
        return {
            each.name: each
            for each in servers
            if each.status in (ALIVE, FAILED) and is_current(each, peers) and each.id != options.node_id
        }

    async def _forward(self, other: ServerMember, request: HistoryRequest) -> HistoryReply:
        try:
            if other.status == ALIVE:
                async with asyncio.timeout(_ATTEMPT_SECONDS):
                    return await self._server.leader_link.call(other.rpc_address, HISTORY_READ, replace(request, forwarded=True))
        except (DiscoveryError, TimeoutError) as error:
            if get_client_status(error):
                raise
        return HistoryReply(unreachable=[other.name])


def _order(names: list[str], request: HistoryRequest) -> list[str]:
    """Return the servers to try, starting with the one that served the client's previous pages."""
    if request.required_agent:
        return [name for name in names if fold(name) == fold(request.required_agent)]
    return sorted(names, key=lambda name: name != request.preferred_agent)


def install(server: ServerContext) -> HistoryEndpoint:
    endpoint = HistoryEndpoint(server)
    # The endpoint filters rows as it reads them, so that the limit and the cursor count only visible rows.
    server.add_endpoint(HISTORY_READ, endpoint.read, rule=SELF_CHECKED, any_server=True)
    server.add_endpoint(HISTORY_COPY, endpoint.read_copy, rule=SERVERS_ONLY, any_server=True)
    return endpoint
