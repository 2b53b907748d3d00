"""`WatchServers`: the servers to which a client can move."""

import asyncio
from contextlib import suppress
from typing import Final

from discovery.base.errors import NoLeader
from discovery.base.identifiers import split_host_port
from discovery.model.server_members import ALIVE
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.tasks import OrderedSet
from discovery.tasks.ticks import sleep_until_tick
from discovery.transport.grpc.calls import Call
from discovery.wire.protobuf import decode

from . import messages as m
from .calls import MAX_FIELDS, require_token

TOKEN_CHECK_SECONDS: Final = 60.0
"""Interval at which a stream checks its token again. No watch reports that a token has expired."""


class ServerWatch:
    """Streams of the list of servers. While there are any, one task compares the list at each tick."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._streams: OrderedSet[asyncio.Event] = OrderedSet()
        self._responses: dict[bool, bytes] = {}
        """Encoded list, by whether it has WAN addresses. It is empty while the task does not run."""

    async def serve(self, data: bytes, call: Call) -> None:
        is_wan = decode(m.WatchServersRequest, data, max_fields=MAX_FIELDS).wan
        identities = self._server.identities
        changed = asyncio.Event()
        sent = None
        try:
            while True:
                await call.drain()
                changed.clear()
                await require_token(self._server, call)
                self._streams.add(changed)
                responses = self._responses or await self._server.reader.read(self._encode_lists)
                # Another stream may have started the task during the read.
                if not self._responses:
                    self._responses = responses
                    self._server.tasks.spawn(self._compare_at_ticks())
                if sent != self._responses[is_wan]:
                    call.send(sent := self._responses[is_wan])
                unsubscribe = identities.on_change(call.metadata.token, changed.set)
                try:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(TOKEN_CHECK_SECONDS if identities.enabled else None):
                            await changed.wait()
                finally:
                    unsubscribe()
        finally:
            self._streams.discard(changed)

    async def _compare_at_ticks(self) -> None:
        try:
            while self._streams:
                await sleep_until_tick()
                responses = await self._server.reader.read(self._encode_lists)
                if responses != self._responses:
                    self._responses = responses
                    for changed in self._streams:
                        changed.set()
        except NoLeader:
            # The server has stopped.
            return
        finally:
            self._responses = {}

    def _encode_lists(self, store: StateStore) -> dict[bool, bytes]:
        """Encode the confirmed servers that are alive and in the Raft configuration.

        A server that does not see a quorum of live servers lists the whole configuration. It may be the one that is cut off, and
        a client tries only the servers of its last list, so it could never leave.
        """
        server = self._server
        configuration = self._server.replica.configuration
        alive = {each.id: each for each in server.members.list_servers() if each.status == ALIVE}
        sees_majority = 2 * len(alive.keys() & configuration.voters()) > len(configuration.voters())
        rows: dict[bool, list[m.Server]] = {False: [], True: []}
        for each in sorted(configuration.servers, key=lambda each: each.id):
            if (member := alive.get(each.id)) or not sees_majority:
                host, build = (member.host, member.build) if member else (split_host_port(each.address, 0)[0], "")
                node = store.catalog.nodes.find_by_id(each.id)
                wan_address = (node.tagged_addresses or {}).get("wan") if node else None
                for is_wan, address in ((False, host), (True, wan_address or host)):
                    rows[is_wan].append(m.Server(id=each.id, address=address, version=build))
        return {is_wan: m.WatchServersResponse(servers=servers).SerializeToString() for is_wan, servers in rows.items()}
