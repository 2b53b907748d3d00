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
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from contextvars import Context
from functools import partial
from typing import Any, Final, TypeVar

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
from discovery.model.query_results import RECOVERY_WAIT_NS, get_wait_seconds, is_blocking, reduce_wait
from discovery.model.records import Record
from discovery.model.rpc.methods import OPERATOR_TRANSFER_LEADER, Method, Reply, Request
from discovery.model.rpc.requests import ServiceSpecificRequest, ServiceUpdate, SubscribeRequest
from discovery.tasks import (
    LARGE_GROUP,
    BackgroundTasks,
    OrderedSet,
    cancel_task,
    interrupted_by,
    replace_outcomes,
    runtime,
    start_task,
)
from discovery.telemetry import fields

from .batches import BatchClient, SendAlone
from .client import NoReply, RpcError, RpcPool
from .server_selection import LeaderLookup, ServerList, watch_silent_servers
from .silent_servers import SilentServers
from .subscriptions import HEARTBEAT_SECONDS, SubscriptionClient

T = TypeVar("T")

_CALL_TIMEOUT_SECONDS: Final = 60.0
"""Time limit for a call that is not a blocking query."""
_BLOCKING_QUERY_MARGIN_SECONDS: Final = 10.0
"""Time that a blocking query may take in addition to its wait time."""
LOOKUP_ATTEMPT_SECONDS: Final = 0.4
"""Time after which `Forwarder.look_up` also sends its read to the next server, if no reply has arrived."""
MOVE_SECONDS = 300.0
"""Minimum age at which a subscription moves to the server that the agent's other requests currently use.

In this way, a server that has restarted gets subscriptions again.
"""

_CALL_ERRORS: Final = (RpcError, NoReply)
log = logging.getLogger(__name__)


class _StaleWatchers:
    """Monitor that moves stale blocking queries away from a server that is silent or has lost its leader.

    Such a server returns no error, so the queries would wait there and miss changes. They move only to a server that is in
    contact with a leader. If there is no such server, all servers have old data, and the queries stay where they are.
    """

    def __init__(self, subscriptions: SubscriptionClient, servers: ServerList, rng: random.Random) -> None:
        self._subscriptions = subscriptions
        self._servers = servers
        self._rng = rng
        self._callbacks: dict[str, OrderedSet[Callable[[], None]]] = {}
        self.tasks = BackgroundTasks()

    def on_replaced(self, address: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the stale queries at `address` must move to another server.

        Return a function that unregisters the callback.
        """
        if address not in self._callbacks:
            self._callbacks[address] = OrderedSet()
            # The task serves all queries, so it must not count as the work of the first one.
            self.tasks.add(start_task(self._monitor(address), context=Context()))
        self._callbacks[address].add(callback)
        return partial(self._callbacks[address].discard, callback)

    async def _monitor(self, address: str) -> None:
        callbacks = self._callbacks[address]
        try:
            while callbacks:
                await asyncio.sleep(HEARTBEAT_SECONDS * self._rng.uniform(0.5, 1))
                if callbacks and await self._wait_for_failure(address) and (successor := await self._find_successor(address)):
                    log.info(
                        "server is silent or has no leader, stale queries move to another one",
                        extra=fields(server=address, successor=successor),
                    )
                    self._servers.demote(address)
                    self._servers.prefer(successor)
                    for callback in list(callbacks):
                        callback()
        finally:
            del self._callbacks[address]

    async def _wait_for_failure(self, address: str) -> bool:
        """Wait until the server is silent or has lost its leader, and return True.

        Return False if all its stale queries end first, or if the server does not support heartbeats.
        """
        try:
            await self._subscriptions.require_heartbeats(address, lambda: bool(self._callbacks[address]))
        except RpcError as error:
            return error.kind is ErrorKind.NO_LEADER
        except NoReply:
            return True
        return False

    async def _find_successor(self, failed: str) -> str | None:
        for address in [each for each in self._servers.in_order() if each != failed]:
            with suppress(RpcError, NoReply, TimeoutError):
                async with asyncio.timeout(HEARTBEAT_SECONDS):
                    contact = await self._subscriptions.read_contact(address)
                if contact.known_leader and contact.last_contact < HEARTBEAT_SECONDS * 1e9:
                    return address
        return None


class _Sender:
    """Base class that sends requests to the servers of `datacenter`. Writes and reads of keys go in batches."""

    def __init__(self, pool: RpcPool, *, datacenter: str) -> None:
        self._pool = pool
        self._datacenter = datacenter
        self._batches = BatchClient(pool, _CALL_TIMEOUT_SECONDS)

    def _send(self, address: str, method: Method[Any, Reply], request: Any) -> Awaitable[Reply]:
        # A blocking query or a request to a different datacenter would delay the replies to all others in its batch.
        if method.batched and request.datacenter == self._datacenter and not is_blocking(request):
            return self._batches.call(address, method, request)
        if method == OPERATOR_TRANSFER_LEADER and request.datacenter != self._datacenter:
            return self._send_unless_consul(address, method, request)
        return self._pool.call(address, method, request, timeout=compute_timeout(request))

    async def _send_unless_consul(self, address: str, method: Method[Any, Reply], request: Any) -> Reply:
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
        self._stale_watchers = _StaleWatchers(self._subscriptions, servers, rng)
        watch_silent_servers(pool, servers, datacenter, self._avoid)

    async def close(self) -> None:
        await self._stale_watchers.tasks.cancel_all()

    def on_server_failed(self, address: str) -> None:
        """Fail the calls to a server that gossip reports as failed, so that they are retried on other servers at once."""
        self._avoid(address)
        self._pool.disconnect(address)

    def _avoid(self, address: str) -> None:
        self._servers.demote(address)
        self._leader.forget(address)

    def call(self, method: Method[Request, Reply], request: Request) -> Coroutine[Any, Any, Reply]:
        return self._call_within(self._hold_time, method, request)

    async def call_many(self, method: Method[Request, Any], requests: Sequence[Request]) -> list[Any]:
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

    async def _call_within(self, hold_time: float, method: Method[Request, Reply], request: Request) -> Reply:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + hold_time
        request = _set_datacenter(request, self._datacenter)
        tried: set[str] = set()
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
                    await asyncio.sleep(self._hold_time / 16 * self._rng.uniform(0.05, 1))

    async def subscribe(self, request: ServiceSpecificRequest, cursor: str = "") -> AsyncGenerator[ServiceUpdate, None]:
        """Yield the instances of a service, and then their changes. Close the generator to end the subscription.

        Of `request`, only `datacenter`, `token`, `service_name`, `connect` and `min_query_index` are used. To resume without a
        snapshot, pass both the index and the `cursor` of the last update. The first update comes at once, even if nothing has
        changed. Each heartbeat of the server yields an update without changes, which reports that server's last contact with the
        leader of the local datacenter.

        Raises `DiscoveryError` when it ends: an unknown method if the server is Consul, `ViewInvalid`, or status 403 for
        a rejected token. The first update of the next subscription makes the instances valid again, so resuming is safe after
        each error. If the server has failed, the next subscription uses another server. The caller must pause between its
        attempts.
        """
        message = SubscribeRequest(
            datacenter=request.datacenter or self._datacenter,
            token=request.token,
            service_name=request.service_name,
            connect=request.connect,
        )
        index = request.min_query_index
        while address := self._servers.first():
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
        raise NoServers

    async def look_up(self, method: Method[Request, Reply], request: Request) -> Reply:
        """Send a read to one server after another, and return the first reply. Raises `DiscoveryError` if no server replies.

        Each server is tried at most once, and the hold time does not apply. If a server has not replied after
        `LOOKUP_ATTEMPT_SECONDS`, the read is also sent to the next server, so that a suspended server causes only a short delay.
        """
        request = _set_datacenter(request, self._datacenter)
        untried = self._servers.in_order()
        attempts: dict[asyncio.Task[Reply], str] = {}
        failure: DiscoveryError = NoServers()
        try:
            while untried or attempts:
                if untried:
                    address = untried.pop(0)
                    attempt = start_task(self._call(address, method, request), expected=(DiscoveryError, _Retry))
                    attempts[attempt] = address
                timeout = LOOKUP_ATTEMPT_SECONDS if untried else None
                await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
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
                self._servers.demote(address)

    async def _call(self, address: str, method: Method[Request, Reply], request: Request) -> Reply:
        try:
            if not (is_blocking(request) and getattr(request, "allow_stale", False)):
                return await self._send(address, method, request)
            async with interrupted_by(partial(self._stale_watchers.on_replaced, address)):
                return await self._send(address, method, request)
        except _CALL_ERRORS as error:
            raise _convert_failure(error, method) from None
        raise _Retry(RequestFailed(f"the server at {address} is silent or has no leader"), pause=False)


def _limit_wait(request: Any) -> Any:
    return msgspec.structs.replace(request, max_query_time=min(request.max_query_time or RECOVERY_WAIT_NS, RECOVERY_WAIT_NS))


def _convert_failure(error: RpcError | NoReply, method: Method[Any, Any]) -> "DiscoveryError | _Retry":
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

    async def call(self, address: str, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a method on the leader at `ip:port`. Raises `DiscoveryError`."""
        number = 0 if is_blocking(request) else self._number_call(address)
        try:
            reply = await self._send(address, method, _set_datacenter(request, self._datacenter))
        except _CALL_ERRORS as error:
            self._record_outcome(number, error)
            raise _convert_leader_failure(error, method) from None
        self._record_outcome(number, reply)
        return reply

    async def call_many(self, address: str, method: Method[Request, Any], requests: Sequence[Request]) -> list[Any]:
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


def _set_datacenter(request: Request, datacenter: str) -> Request:
    """Add the local datacenter to a request that does not name one, as servers require it."""
    if isinstance(request, Record) and getattr(request, "datacenter", None) == "":
        return msgspec.structs.replace(request, datacenter=datacenter)
    return request


def compute_timeout(request: Any) -> float:
    """Return the time limit of a call in seconds. For a blocking query, it includes the wait time and its jitter."""
    if is_blocking(request):
        return get_wait_seconds(request) * 17 / 16 + _BLOCKING_QUERY_MARGIN_SECONDS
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


async def as_discovery_errors(call: Awaitable[T]) -> T:
    """Await a call to another server, and return its result. Raises its errors as `DiscoveryError`."""
    try:
        return await call
    except RpcError as error:
        raise convert_error(error) from None
    except NoReply as error:
        raise RequestFailed(f"rpc error getting client: {error}", kind=ErrorKind.SERVER_UNREACHABLE) from None
