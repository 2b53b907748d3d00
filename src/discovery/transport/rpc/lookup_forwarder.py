"""Lookups and subscriptions of a client agent, which do not wait for a silent server as ordinary requests do.

A lookup is *hedged*: if its server stays silent, it is also sent to the next one, and the first reply counts. A subscription has
no hold time, and waits for as long as no server is reachable.
"""

import asyncio
import math
import random
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from contextvars import Context
from typing import Final

import msgspec

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import (
    DiscoveryError,
    NoLeader,
    NoServers,
    RequestFailed,
    RequestLimitExceeded,
    ViewInvalid,
)
from discovery.model.rpc.methods import STATUS_LEADER, STATUS_PING, Method
from discovery.model.rpc.requests import DCSpecificRequest, PingRequest, ServiceSpecificRequest, ServiceUpdate, SubscribeRequest
from discovery.tasks import (
    cancel_task,
    runtime,
    start_task,
)

from .client import NoReply, RpcError, RpcPool
from .forwarder import CALL_ERRORS, CALL_TIMEOUT_SECONDS, Forwarder, Retry, convert_error, set_datacenter
from .server_selection import ServerList
from .subscriptions import HEARTBEAT_SECONDS, SILENCE_SECONDS

LOOKUP_ATTEMPT_SECONDS: Final = 0.4
"""Time without any data from a server after which `look_up` also sends its read to the next one."""
_RECONNECT_SECONDS: Final = 0.5
"""Average pause between two attempts of an agent with subscriptions to reach any server."""
MOVE_SECONDS = 300.0
"""Minimum age at which a subscription moves to the server that the agent's other requests currently use.

In this way, a server that has restarted gets subscriptions again.
"""


class LookupForwarder(Forwarder):
    """`Forwarder` that also sends hedged lookups and keeps subscriptions."""

    def __init__(self, pool: RpcPool, servers: ServerList, rng: random.Random, *, datacenter: str, hold_time: float) -> None:
        super().__init__(pool, servers, rng, datacenter=datacenter, hold_time=hold_time)
        self._probes: dict[str, asyncio.Task[str]] = {}
        self._reconnection: asyncio.Task[None] | None = None
        self.connection_error: DiscoveryError | None = None
        """Why the last attempt to reach any server has failed, while subscriptions wait for one."""
        self.on_attempt: Callable[[], None] = lambda: None
        """Function that is called after each such attempt."""
        self.get_extra_seconds: Callable[[], float] = float
        """Function that returns how much longer gossip waits for a member because the pool is large.

        In such a pool, a busy server needs that long to answer all agents, and their handshakes would overload the other servers.
        """

    def is_responding(self, is_trusted: Callable[[str], bool]) -> bool:
        """Return whether any server sends data, or is about to. The time allows for a move away from a silent server.

        After a failure, thousands of handshakes wait at the other servers. But the machine of a paused server accepts connections
        too, so a handshake counts only if `is_trusted` accepts the address.
        """
        return any(
            self._pool.count_silent_seconds(address) < SILENCE_SECONDS + HEARTBEAT_SECONDS
            or (self._pool.is_handshaking(address) and is_trusted(address))
            for address in self._servers.in_order()
        )

    async def subscribe(self, request: ServiceSpecificRequest, cursor: str = "") -> AsyncGenerator[ServiceUpdate]:
        """Yield the instances of a service, and then their changes. Close the generator to end the subscription.

        Of `request`, only `datacenter`, `token`, `service_name`, `connect` and `min_query_index` are used. To resume without a
        snapshot, pass both the index and the `cursor` of the last update. The first update comes at once, even if nothing has
        changed. Each heartbeat of the server yields an update without changes, which reports that server's last contact with the
        leader of the local datacenter.

        Raises `DiscoveryError` when it ends: an unknown method if the server is Consul, `ViewInvalid`, or status 403 for
        a rejected token. The first update of the next subscription makes the instances valid again, so resuming is safe after
        each error. If the server has failed, the next subscription uses another server, and waits as long as none is reachable.
        The caller must pause between attempts that fail at once.
        """
        message = SubscribeRequest(
            datacenter=request.datacenter or self._datacenter,
            token=request.token,
            service_name=request.service_name,
            connect=request.connect,
            can_move=True,
        )
        index = request.min_query_index
        while True:
            address = await self._wait_for_server(is_resuming=bool(index))
            stop_monitoring = self._monitor.on_replaced(address, lambda: None)
            move_at = runtime.monotonic() + MOVE_SECONDS
            message = msgspec.structs.replace(message, min_query_index=index, cursor=cursor)
            try:
                async with aclosing(self._subscriptions.subscribe(address, message)) as updates:
                    async for update in updates:
                        index = update.index
                        cursor = update.cursor
                        yield update
                        del update
                        if runtime.monotonic() >= move_at and self._servers.first() != address:
                            break
            except RpcError as error:
                if error.status == ViewInvalid.status:
                    raise ViewInvalid(error.text) from None
                if isinstance(convert_error(error), NoLeader | RequestLimitExceeded):
                    self._servers.demote(address)
                raise convert_error(error) from None
            except NoReply as error:
                self._servers.demote(address)
                raise RequestFailed(f"rpc error getting client: {error}", kind=ErrorKind.SERVER_UNREACHABLE) from None
            finally:
                stop_monitoring()

    async def _wait_for_server(self, *, is_resuming: bool) -> str:
        """Return the address of the preferred server once it has sent data. All subscriptions share the attempts to connect."""
        while (address := self._find_connected()) is None:
            if self._reconnection is None or self._reconnection.done():
                # If a server has failed, the others are busy with the handshakes of its clients.
                reconnect = self._reconnect(SILENCE_SECONDS if is_resuming else 0.0)
                self._reconnection = start_task(reconnect, context=Context())
                self._monitor.tasks.add(self._reconnection)
            await asyncio.wait([self._reconnection])
        return address

    def _find_connected(self) -> str | None:
        address = self._servers.first()
        return address if address is not None and self._pool.count_silent_seconds(address) < math.inf else None

    async def _reconnect(self, attempt_seconds: float) -> None:
        while self._find_connected() is None:
            try:
                await self.look_up(STATUS_PING, PingRequest(), attempt_seconds)
            except DiscoveryError as error:
                self.connection_error = RequestFailed(error.text, kind=error.kind)
            self.on_attempt()
            if self._find_connected() is None:
                await asyncio.sleep(_RECONNECT_SECONDS * self._rng.uniform(0.5, 1.5))
        self.connection_error = None

    async def look_up[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request, attempt_seconds: float = 0.0
    ) -> Reply:
        """Send a read to one server after another, and return the first reply. Raises `DiscoveryError` if no server replies.

        Each server is tried at most once, and the hold time does not apply. The read is also sent to the next server if this one
        is silent for `attempt_seconds`, or has no leader although the read needs one. So a suspended server causes only a short
        delay, but a server that is merely slow causes no extra work. The default for `attempt_seconds` grows with the fleet.
        """
        attempt_seconds = attempt_seconds or min(LOOKUP_ATTEMPT_SECONDS + self.get_extra_seconds() / 2, SILENCE_SECONDS)
        request = set_datacenter(request, self._datacenter)
        untried = self._servers.in_order()
        attempts: dict[asyncio.Task[Reply], str] = {}
        failure: DiscoveryError = NoServers()
        needs_leader = not getattr(request, "allow_stale", True)
        try:
            while untried or attempts:
                if untried:
                    address = untried.pop(0)
                    attempt = start_task(self._call(address, method, request), expected=(DiscoveryError, Retry))
                    attempts[attempt] = address
                started = runtime.monotonic()
                timeout = LOOKUP_ATTEMPT_SECONDS / 2 if untried else None
                probe: asyncio.Task[str] | None = None
                while not (await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED))[0]:
                    waited_seconds = runtime.monotonic() - started
                    silent_seconds = self._pool.count_silent_seconds(address)
                    is_missing_leader = needs_leader and probe is not None and probe.done() and not probe.result()
                    if is_missing_leader or (probe is not None and min(waited_seconds, silent_seconds) > attempt_seconds * 0.9):
                        break
                    is_doubtful = max(silent_seconds, waited_seconds * needs_leader) > attempt_seconds * 0.4
                    probe = self._probe(address, attempt_seconds / 2) if is_doubtful else None
                for attempt in [each for each in attempts if each.done()]:
                    address = attempts.pop(attempt)
                    try:
                        return attempt.result()
                    except Retry as retry:
                        failure = retry.error
                        self._servers.demote(address)
            raise failure
        finally:
            for attempt, address in attempts.items():
                cancel_task(attempt)
                # Another server would be no faster, and needs a handshake. But it may have a better connection to the leader.
                if needs_leader or self._pool.count_silent_seconds(address) > attempt_seconds * 0.9:
                    self._servers.demote(address)

    def _probe(self, address: str, valid_seconds: float) -> asyncio.Task[str]:
        """Ask a server for its leader, so that it has something to send. All slow reads share one question at a time."""

        async def ask() -> str:
            request = DCSpecificRequest(datacenter=self._datacenter, allow_stale=True)
            try:
                is_connected = self._pool.count_received_bytes(address) >= 0
                return await self._pool.call(address, STATUS_LEADER, request, CALL_TIMEOUT_SECONDS) if is_connected else ""
            except CALL_ERRORS:
                return ""
            finally:
                asyncio.get_running_loop().call_later(valid_seconds, self._probes.pop, address)

        if address not in self._probes:
            self._probes[address] = start_task(ask(), context=Context())
            self._monitor.tasks.add(self._probes[address])
        return self._probes[address]
