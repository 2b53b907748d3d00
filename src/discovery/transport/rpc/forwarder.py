"""Forwarding of requests to the servers of the local datacenter.

A client agent has no copy of the cluster's state, so `Forwarder` sends its requests to a server. A follower uses
`LeaderForwarder` to send requests to the leader. See `datacenters` for requests to other datacenters.

The problem: servers fail and leaders change, and callers should notice this as seldom as possible. But no write may be executed
twice.

The rule: a request is sent again only if it is a read, or if it has certainly not been executed. A client agent sends its
requests to the first server of its `ServerList`, and moves a server that fails to the end of that list.

The *hold time* is the time after which the agent stops retrying and returns the error. It is not a timeout: the agent checks it
only between attempts, when all servers have been tried or a server reports that it has no leader. So a request can take longer
than the hold time.

1. A client agent sends a write to server A, which refuses the connection. Nothing was sent, so the agent tries B at once.
2. B replies "No cluster leader", so it has not executed the write. The hold time is not over yet, so the agent pauses briefly and
   tries C.
3. C receives the write, but the connection is lost before the reply. The write may have been executed, so the caller gets
   `OutcomeUnknown`. A read would be sent to the next server instead.

It would be simpler to repeat every failed request. But a repeated write could overwrite what another client has written in
between, or create a second session.

Source: Consul's documented client behaviour (server rotation, RPC hold time).
"""

import asyncio
import logging
import math
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing
from contextvars import Context
from functools import partial
from typing import Any, Final

import msgspec

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import (
    CertificateRateExceeded,
    DiscoveryError,
    InvalidRequest,
    NoLeader,
    NoServers,
    NotFound,
    OutcomeUnknown,
    RemoteError,
    RequestFailed,
    RequestLimitExceeded,
    ViewInvalid,
)
from discovery.model.blocking_waits import MAX_JITTER_FACTOR, RECOVERY_WAIT_NS, get_wait_seconds, is_blocking, reduce_wait
from discovery.model.records import Record
from discovery.model.rpc.methods import OPERATOR_TRANSFER_LEADER, STATUS_LEADER, STATUS_PING, Method
from discovery.model.rpc.requests import DCSpecificRequest, PingRequest, ServiceSpecificRequest, ServiceUpdate, SubscribeRequest
from discovery.tasks import (
    LARGE_GROUP,
    cancel_task,
    interrupted_by,
    replace_outcomes,
    runtime,
    start_task,
)

from .batches import BatchClient, SendAlone
from .client import NoReply, RpcError, RpcPool
from .server_monitor import ServerMonitor
from .server_selection import LeaderLookup, ServerList, watch_silent_servers
from .silent_servers import SilentServers
from .subscriptions import HEARTBEAT_SECONDS, SILENCE_SECONDS, SubscriptionClient

_CALL_TIMEOUT_SECONDS: Final = 60.0
"""Time limit for a call that is not a blocking query."""
_BLOCKING_QUERY_MARGIN_SECONDS: Final = 10.0
"""Time that a blocking query may take in addition to its wait time."""
LOOKUP_ATTEMPT_SECONDS: Final = 0.4
"""Time without any data from a server after which `Forwarder.look_up` also sends its read to the next one."""
_RECONNECT_SECONDS: Final = 0.5
"""Average pause between two attempts of an agent with subscriptions to reach any server."""
MOVE_SECONDS = 300.0
"""Minimum age at which a subscription moves to the server that the agent's other requests currently use.

In this way, a server that has restarted gets subscriptions again.
"""

_CALL_ERRORS: Final = (RpcError, NoReply)
log = logging.getLogger(__name__)


class _Sender:
    """Base class that sends requests to the servers of `datacenter`. Writes and reads of keys go in batches."""

    def __init__(self, pool: RpcPool, *, datacenter: str) -> None:
        self._pool = pool
        self._datacenter = datacenter
        self._batches = BatchClient(pool, _CALL_TIMEOUT_SECONDS)

    def _send[Reply](self, address: str, method: Method[Any, Reply], request: Any) -> Awaitable[Reply]:
        # A blocking query or a request to a different datacenter would delay the replies to all others in its batch.
        if method.batched and request.datacenter == self._datacenter and not is_blocking(request):
            return self._batches.call(address, method, request)
        if method == OPERATOR_TRANSFER_LEADER and request.datacenter != self._datacenter:
            return self._send_unless_consul(address, method, request)
        return self._pool.call(address, method, request, timeout=compute_timeout(request))

    async def _send_unless_consul[Reply](self, address: str, method: Method[Any, Reply], request: Any) -> Reply:
        """Send a request that is meant for another datacenter, unless the server is Consul.

        Consul's server would not forward this request but execute it in its own datacenter, so `RpcError` is raised instead.
        """
        try:
            async with asyncio.timeout(_CALL_TIMEOUT_SECONDS):
                is_consul = await self._pool.is_consul(address)
        except TimeoutError:
            raise NoReply(address, sent=False, reason=f"no reply within {_CALL_TIMEOUT_SECONDS:g} s") from None
        if is_consul:
            advice = f"send the request to an agent of {request.datacenter}"
            raise RpcError(f"Consul's servers do not forward {method} to another datacenter: {advice}", InvalidRequest.status)
        return await self._pool.call(address, method, request, timeout=compute_timeout(request))


class Forwarder(_Sender):
    """Executor of a client agent's requests on the servers. `hold_time` is in seconds.

    The forwarder tries each server once without delay, and then all servers again with pauses until the hold time is over. If the
    server of a blocking query fails, the query continues on the next server for the rest of its wait time. After all servers have
    failed, the query's wait time is reduced to at most `RECOVERY_WAIT_NS`.
    """

    def __init__(self, pool: RpcPool, servers: ServerList, rng: random.Random, *, datacenter: str, hold_time: float) -> None:
        super().__init__(pool, datacenter=datacenter)
        self._servers = servers
        self._rng = rng
        self._hold_time = hold_time
        self._leader = LeaderLookup(pool, servers, datacenter)
        self._subscriptions = SubscriptionClient(pool)
        self._monitor = ServerMonitor(pool, self._subscriptions, servers, rng)
        self._probes: dict[str, asyncio.Task[str]] = {}
        self._reconnection: asyncio.Task[None] | None = None
        self.connection_error: DiscoveryError | None = None
        """Why the last attempt to reach any server has failed, while subscriptions wait for one."""
        self.get_extra_seconds: Callable[[], float] = float
        """Function that returns how much longer gossip waits for a member because the pool is large.

        In such a pool, a busy server needs that long to answer all agents, and their handshakes would overload the other servers.
        """
        watch_silent_servers(pool, servers, datacenter, self._avoid)

    async def close(self) -> None:
        await self._monitor.tasks.cancel_all()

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

    def on_server_failed(self, address: str) -> None:
        """Fail the calls to a server that gossip reports as failed, so that they are retried on other servers at once."""
        self._avoid(address)
        self._pool.disconnect(address)

    def _avoid(self, address: str) -> None:
        self._servers.demote(address)
        self._leader.forget(address)

    def call[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> Coroutine[Any, Any, Reply]:
        return self._call_within(self._hold_time, method, request)

    async def call_many[Request: msgspec.Struct](self, method: Method[Request, Any], requests: Sequence[Request]) -> list[Any]:
        """Send requests together like `try_many`, and wait for all retries. Return the reply or the exception of each."""
        return await replace_outcomes(*await self.try_many(method, requests))

    async def try_many(self, method: Method[Any, Any], requests: Sequence[Any]) -> tuple[list[Any], dict[int, Awaitable[Any]]]:
        """Send several writes, or several reads with the same consistency, to the local datacenter together.

        Return a list with the outcome of each request, and a dict with an awaitable for each position that has no reply yet. The
        awaitable finishes that request, with retries if they are allowed. It returns the reply, or returns or raises
        `DiscoveryError`.

        If there are at least `LARGE_GROUP` requests and only the leader can execute them, they go directly to the leader if it is
        known. Fewer requests go to the usual server, because a follower combines them with the requests of other agents.
        """
        address = self._servers.first()
        if address is None:
            return [None] * len(requests), {position: self.call(method, each) for position, each in enumerate(requests)}
        if len(requests) >= LARGE_GROUP and (method.write or not (requests[0].allow_stale or requests[0].require_consistent)):
            address = self._leader.select(address)
        deadline = runtime.monotonic() + self._hold_time
        outcomes = await self._batches.call_many(address, method, requests)

        async def handle_failure(error: RpcError | NoReply | SendAlone, request: Any) -> Any:
            if isinstance(error, SendAlone):
                try:
                    return await self._batches.call_alone(address, method, request)
                except _CALL_ERRORS as own_error:
                    error = own_error.with_traceback(None)
            failure = _convert_failure(error, method)
            remaining = deadline - runtime.monotonic()
            if isinstance(failure, _Retry | OutcomeUnknown):
                self._avoid(address)
            if isinstance(failure, _Retry):
                if remaining > 0 or not failure.pause:
                    return await self._call_within(remaining, method, request)
                failure = failure.error
            return failure

        failed = [position for position, outcome in enumerate(outcomes) if isinstance(outcome, Exception)]
        return outcomes, {each: handle_failure(outcomes[each], requests[each]) for each in failed}

    async def _call_within[Request: msgspec.Struct, Reply](
        self, hold_time: float, method: Method[Request, Reply], request: Request
    ) -> Reply:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + hold_time
        request = _set_datacenter(request, self._datacenter)
        tried: set[str] = set()
        pause_seconds = self._hold_time / 16
        while True:
            address = self._servers.first()
            if address is None:
                raise NoServers
            started = loop.time()
            try:
                return await self._call(address, method, request)
            except OutcomeUnknown:
                self._avoid(address)
                raise
            except _Retry as retry:
                self._servers.demote(address)
                tried.add(address)
                if is_blocking(request) and not retry.pause:
                    deadline += loop.time() - started
                    request = reduce_wait(request, loop.time() - started)
                if retry.pause or self._servers.first() in tried:
                    if loop.time() >= deadline:
                        raise retry.error from None
                    if is_blocking(request):
                        request = _limit_wait(request)
                    await asyncio.sleep(pause_seconds * self._rng.uniform(0.05, 1))
                    # Servers that have just started reject all stale queries at once, and need their CPU for the election.
                    pause_seconds = min(2 * pause_seconds, self._hold_time / 4)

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
        request = _set_datacenter(request, self._datacenter)
        untried = self._servers.in_order()
        attempts: dict[asyncio.Task[Reply], str] = {}
        failure: DiscoveryError = NoServers()
        needs_leader = not getattr(request, "allow_stale", True)
        try:
            while untried or attempts:
                if untried:
                    address = untried.pop(0)
                    attempt = start_task(self._call(address, method, request), expected=(DiscoveryError, _Retry))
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
                    except _Retry as retry:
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
                return await self._pool.call(address, STATUS_LEADER, request, _CALL_TIMEOUT_SECONDS) if is_connected else ""
            except _CALL_ERRORS:
                return ""
            finally:
                asyncio.get_running_loop().call_later(valid_seconds, self._probes.pop, address)

        if address not in self._probes:
            self._probes[address] = start_task(ask(), context=Context())
            self._monitor.tasks.add(self._probes[address])
        return self._probes[address]

    async def _call[Request: msgspec.Struct, Reply](
        self, address: str, method: Method[Request, Reply], request: Request
    ) -> Reply:
        try:
            if not (is_blocking(request) and getattr(request, "allow_stale", False)):
                return await self._send(address, method, request)
            async with interrupted_by(partial(self._monitor.on_replaced, address)):
                return await self._send(address, method, request)
        except _CALL_ERRORS as error:
            raise _convert_failure(error, method) from None
        raise _Retry(RequestFailed(f"the server at {address} is silent or has no leader"), pause=False)


def _limit_wait(request: Any) -> Any:
    return msgspec.structs.replace(request, max_query_time=min(request.max_query_time or RECOVERY_WAIT_NS, RECOVERY_WAIT_NS))


def _convert_failure(error: RpcError | NoReply, method: Method[Any, Any]) -> DiscoveryError | _Retry:
    """Return the error for the caller, or `_Retry` if the request may be sent again."""
    if isinstance(error, RpcError):
        if error.kind is ErrorKind.NO_LEADER:
            return _Retry(RemoteError(error.text, kind=error.kind), pause=True)
        return convert_error(error)
    if method.write and error.sent:
        return OutcomeUnknown(f"rpc error making call: {error}")
    return _Retry(RequestFailed(f"rpc error getting client: {error}", kind=ErrorKind.SERVER_UNREACHABLE), pause=False)


class LeaderForwarder(_Sender):
    """Forwards the requests of a follower to the leader. `get_leader` returns the address of the leader that it knows."""

    def __init__(self, pool: RpcPool, *, datacenter: str, get_leader: Callable[[], str] = lambda: "") -> None:
        super().__init__(pool, datacenter=datacenter)
        self._get_leader = get_leader
        self.sent_call = 0
        self.answered_call = 0
        """Sequence numbers of the newest call to the leader, and of the newest one with a reply. Blocking queries have none."""

        async def find_leader(_silent: str) -> str:
            return get_leader()

        silent_servers = SilentServers(pool, find_leader)
        pool.on_write = lambda address: silent_servers.watch(address, is_leader=address == get_leader())

    async def call[Request: msgspec.Struct, Reply](self, address: str, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a method on the leader at `ip:port`. Raises `DiscoveryError`."""
        number = 0 if is_blocking(request) else self._number_call(address)
        try:
            reply = await self._send(address, method, _set_datacenter(request, self._datacenter))
        except _CALL_ERRORS as error:
            self._record_outcome(number, error)
            raise _convert_leader_failure(error, method) from None
        self._record_outcome(number, reply)
        return reply

    async def call_many[Request: msgspec.Struct](
        self, address: str, method: Method[Request, Any], requests: Sequence[Request]
    ) -> list[Any]:
        """Execute requests to the local datacenter like `BatchClient.call_many`. Return the reply or the exception of each."""
        number = self._number_call(address)
        outcomes = await self._batches.call_many(address, method, requests)
        self._record_outcome(number, outcomes[-1] if outcomes else None)
        return [_convert_leader_failure(each, method) if isinstance(each, _CALL_ERRORS) else each for each in outcomes]

    def _number_call(self, address: str) -> int:
        if address != self._get_leader():
            return 0
        self.sent_call += 1
        return self.sent_call

    def _record_outcome(self, number: int, outcome: object) -> None:
        if number > self.answered_call and not isinstance(outcome, NoReply):
            self.answered_call = number


def _convert_leader_failure(error: RpcError | NoReply, method: Method[Any, Any]) -> DiscoveryError:
    """Return the error for the caller after a call to the leader has failed. It is `NoLeader` if a retry is safe."""
    converted = _convert_failure(error, method)
    if not isinstance(converted, _Retry):
        return converted
    return NoLeader(f"the leader at {error.address} cannot be reached: {error}" if isinstance(error, NoReply) else "")


class _Retry(Exception):
    """Failure of a request that may be sent again.

    With `pause`, the caller must wait first, because an immediate attempt would fail too.
    """

    def __init__(self, error: DiscoveryError, *, pause: bool) -> None:
        super().__init__(error.text)
        self.error = error
        self.pause = pause


def _set_datacenter[Request: msgspec.Struct](request: Request, datacenter: str) -> Request:
    """Add the local datacenter to a request that does not name one, as servers require it."""
    if isinstance(request, Record) and getattr(request, "datacenter", None) == "":
        return msgspec.structs.replace(request, datacenter=datacenter)
    return request


def compute_timeout(request: Any) -> float:
    """Return the time limit of a call in seconds. For a blocking query, it includes the wait time and its jitter."""
    if is_blocking(request):
        return get_wait_seconds(request) * MAX_JITTER_FACTOR + _BLOCKING_QUERY_MARGIN_SECONDS
    return _CALL_TIMEOUT_SECONDS


def convert_error(error: RpcError) -> DiscoveryError:
    """Convert a server's `RpcError` to the `DiscoveryError` for the caller, with the same `ErrorKind`."""
    match error.kind:
        case ErrorKind.QUERY_NOT_FOUND:
            return NotFound("Query not found", kind=error.kind)
        case ErrorKind.INTENTION_NOT_FOUND:
            return NotFound("Intention not found", kind=error.kind)
        case ErrorKind.NO_LEADER:
            return NoLeader()
        case ErrorKind.CERTIFICATE_LIMIT:
            return CertificateRateExceeded()
        case ErrorKind.REQUEST_LIMIT | ErrorKind.LEADER_REQUEST_LIMIT:
            return RequestLimitExceeded(needs_leader=error.kind is ErrorKind.LEADER_REQUEST_LIMIT)
    return RemoteError(error.text, status=error.status or None, kind=error.kind)


async def as_discovery_errors[T](call: Awaitable[T]) -> T:
    """Await a call to another server, and return its result. Raises its errors as `DiscoveryError`."""
    try:
        return await call
    except RpcError as error:
        raise convert_error(error) from None
    except NoReply as error:
        raise RequestFailed(f"rpc error getting client: {error}", kind=ErrorKind.SERVER_UNREACHABLE) from None
