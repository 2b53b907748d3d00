"""Forwarding of requests to the servers of the local datacenter.

A client agent has no copy of the cluster's state, so `Forwarder` sends its requests to a server. A follower uses
`leader_forwarder` to send requests to the leader. See `lookup_forwarder` for lookups and subscriptions, and `datacenters` for
requests to other datacenters.

The problem: servers fail and leaders change, and callers should notice this as seldom as possible. But no write may be executed
twice.

The rule: a request is sent again only if it is a read, or if it has certainly not been executed. A client agent sends its
requests to the first server of its `ServerList`, and moves a server that fails to the end of that list. A busy
agent first tries the leader for what only the leader can execute (`LeaderLookup`, `bypass.py`).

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
import random
from collections.abc import Awaitable, Coroutine, Sequence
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
)
from discovery.model.blocking_waits import MAX_JITTER_FACTOR, RECOVERY_WAIT_NS, get_wait_seconds, is_blocking, reduce_wait
from discovery.model.records import Record
from discovery.model.rpc.methods import OPERATOR_TRANSFER_LEADER, Method
from discovery.model.rpc.requests import QueryOptions
from discovery.tasks import (
    interrupted_by,
    replace_outcomes,
    runtime,
)

from .batches import BatchClient, SendAlone
from .bypass import BypassMonitor
from .client import NoReply, RpcError, RpcPool
from .server_monitor import ServerMonitor
from .server_selection import LeaderLookup, ServerList, watch_silent_servers
from .subscriptions import SubscriptionClient

CALL_TIMEOUT_SECONDS: Final = 60.0
"""Time limit for a call that is not a blocking query."""
_BLOCKING_QUERY_MARGIN_SECONDS: Final = 10.0
"""Time that a blocking query may take in addition to its wait time."""

CALL_ERRORS: Final = (RpcError, NoReply)


class Sender:
    """Base class that sends requests to the servers of `datacenter`. Writes and reads of keys go in batches."""

    def __init__(self, pool: RpcPool, *, datacenter: str) -> None:
        self._pool = pool
        self._datacenter = datacenter
        self._batches = BatchClient(pool, CALL_TIMEOUT_SECONDS)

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
            async with asyncio.timeout(CALL_TIMEOUT_SECONDS):
                is_consul = await self._pool.is_consul(address)
        except TimeoutError:
            raise NoReply(address, sent=False, reason=f"no reply within {CALL_TIMEOUT_SECONDS:g} s") from None
        if is_consul:
            advice = f"send the request to an agent of {request.datacenter}"
            raise RpcError(f"Consul's servers do not forward {method} to another datacenter: {advice}", InvalidRequest.status)
        return await self._pool.call(address, method, request, timeout=compute_timeout(request))


class Forwarder(Sender):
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
        self._bypass = BypassMonitor(pool, servers, datacenter, self._leader.forget)
        self._subscriptions = SubscriptionClient(pool)
        self._monitor = ServerMonitor(pool, self._subscriptions, servers, rng)
        watch_silent_servers(pool, servers, datacenter, self._avoid)

    async def close(self) -> None:
        await self._monitor.tasks.cancel_all()

    def on_server_failed(self, address: str) -> None:
        """Fail the calls to a server that gossip reports as failed, so that they are retried on other servers at once."""
        self._avoid(address)
        self._pool.disconnect(address)

    def _avoid(self, address: str) -> None:
        self._servers.demote(address)
        self._leader.forget(address)

    def _needs_leader(self, method: Method[Any, Any], request: Any) -> bool:
        """Return whether a follower would only pass the request on to the leader of this datacenter."""
        if getattr(request, "datacenter", None) not in ("", self._datacenter):
            return False
        return method.write or (
            isinstance(request, QueryOptions)
            and not (request.allow_stale or request.require_consistent or request.min_query_index)
        )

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
        """
        address = self._servers.first()
        if address is None:
            return [None] * len(requests), {position: self.call(method, each) for position, each in enumerate(requests)}
        if requests and self._needs_leader(method, requests[0]):
            address = self._leader.select(address, len(requests))
        deadline = runtime.monotonic() + self._hold_time
        outcomes = await self._await_reply(address, self._batches.call_many(address, method, requests))

        async def handle_failure(error: RpcError | NoReply | SendAlone, request: Any) -> Any:
            if isinstance(error, SendAlone):
                try:
                    return await self._batches.call_alone(address, method, request)
                except CALL_ERRORS as own_error:
                    error = own_error.with_traceback(None)
            failure = convert_failure(error, method)
            remaining = deadline - runtime.monotonic()
            if isinstance(failure, Retry | OutcomeUnknown):
                self._avoid(address)
            if isinstance(failure, Retry):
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
        request = set_datacenter(request, self._datacenter)
        tried: set[str] = set()
        pause_seconds = self._hold_time / 16
        while True:
            address = self._servers.first()
            if address is None:
                raise NoServers
            if not tried and self._needs_leader(method, request):
                address = self._leader.select(address, 1)
            started = loop.time()
            try:
                return await self._await_reply(address, self._call(address, method, request))
            except OutcomeUnknown:
                self._avoid(address)
                raise
            except Retry as retry:
                self._avoid(address)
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

    def _await_reply[T](self, address: str, call: Awaitable[T]) -> Awaitable[T]:
        return call if address == self._servers.first() else self._bypass.watch(address, call)

    async def _call[Request: msgspec.Struct, Reply](
        self, address: str, method: Method[Request, Reply], request: Request
    ) -> Reply:
        try:
            if not (is_blocking(request) and getattr(request, "allow_stale", False)):
                return await self._send(address, method, request)
            async with interrupted_by(partial(self._monitor.on_replaced, address)):
                return await self._send(address, method, request)
        except CALL_ERRORS as error:
            raise convert_failure(error, method) from None
        raise Retry(RequestFailed(f"the server at {address} is silent or has no leader"), pause=False)


def _limit_wait(request: Any) -> Any:
    return msgspec.structs.replace(request, max_query_time=min(request.max_query_time or RECOVERY_WAIT_NS, RECOVERY_WAIT_NS))


def convert_failure(error: RpcError | NoReply, method: Method[Any, Any]) -> DiscoveryError | Retry:
    """Return the error for the caller, or `Retry` if the request may be sent again."""
    if isinstance(error, RpcError):
        if error.kind is ErrorKind.NO_LEADER:
            return Retry(RemoteError(error.text, kind=error.kind), pause=True)
        return convert_error(error)
    if method.write and error.sent:
        return OutcomeUnknown(f"rpc error making call: {error}")
    return Retry(RequestFailed(f"rpc error getting client: {error}", kind=ErrorKind.SERVER_UNREACHABLE), pause=False)


class Retry(Exception):
    """Failure of a request that may be sent again.

    With `pause`, the caller must wait first, because an immediate attempt would fail too.
    """

    def __init__(self, error: DiscoveryError, *, pause: bool) -> None:
        super().__init__(error.text)
        self.error = error
        self.pause = pause


def set_datacenter[Request: msgspec.Struct](request: Request, datacenter: str) -> Request:
    """Add the local datacenter to a request that does not name one, as servers require it."""
    if isinstance(request, Record) and getattr(request, "datacenter", None) == "":
        return msgspec.structs.replace(request, datacenter=datacenter)
    return request


def compute_timeout(request: Any) -> float:
    """Return the time limit of a call in seconds. For a blocking query, it includes the wait time and its jitter."""
    if is_blocking(request):
        return get_wait_seconds(request) * MAX_JITTER_FACTOR + _BLOCKING_QUERY_MARGIN_SECONDS
    return CALL_TIMEOUT_SECONDS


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
