"""RPC client for ranges, used by servers, client agents and range processes.

Replicas do not forward requests. Instead, the client probes all of a range's replicas and caches the address of the leader. For
stale reads, it caches the voter that replied first. A suspended or partitioned replica returns no error, so the client probes
again while calls are pending, and aborts those calls if another replica has taken over.

A replica that is partitioned from its peers cannot tell whether they are still running, so it keeps serving stale reads. However,
it delays its replies to probes. The client therefore repeats the search for a stale-read replica every few seconds, and gives the
current replica a head start.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown, RequestFailed
from discovery.base.identifiers import Address
from discovery.model.blocking_waits import is_blocking, reduce_wait
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, QueryOptions
from discovery.tasks import BackgroundTasks, replace_outcomes, runtime
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.batches import BatchClient, SendAlone
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.rpc.forwarder import compute_timeout

from .calls import PROBE, PROBE_WAIT_SECONDS, bind_method, decode_error

_CHECK_SECONDS: Final = 1.0
"""How long a call may be pending before the client probes its replica."""
_BLOCKING_CHECK_SECONDS: Final = 3.0
_GIVE_UP_SECONDS: Final = 5.0
"""How long to wait before aborting a call if no replica passes the probe. Until then, the replica may just be slow."""
_RETRY_SECONDS: Final = 0.05
_STALE_TARGET_SECONDS: Final = 3.0
"""How long stale reads use the same replica before the client searches again."""
_HEAD_START_SECONDS: Final = PROBE_WAIT_SECONDS / 4

Probe = Callable[[Address], Awaitable[None]]
"""Returns normally if the process at an address can execute requests. Otherwise raises `NoLeader` with the reason."""


class GroupClient:
    """RPC client for ranges. `find_addresses` maps a range id to the addresses of its processes (`list_addresses`).

    `hold_time` is how many seconds a request waits for a leader. Even if it is 0, the client searches once.
    """

    def __init__(self, dialer: Dialer, find_addresses: Callable[[int], Sequence[Address]], *, hold_time: float) -> None:
        self._dialer = dialer
        self._find_addresses = find_addresses
        self._hold_time = hold_time
        self._pool = RpcPool(dialer)
        self._batches = BatchClient(self._pool, compute_timeout(Empty()))
        self._targets: dict[tuple[int, bool], _Target] = {}
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        await self._pool.close()
        await self._tasks.cancel_all()

    async def call[Request: msgspec.Struct, Reply](
        self, range_id: int, method: Method[Request, Reply], request: Request
    ) -> Reply:
        """Execute a request on a range's leader, or on any voter if the request allows stale data.

        Raises `NoLeader` if the request was definitely not executed, and `OutcomeUnknown` if a write may have been. Errors from
        the method keep their text and status, and `Moved` and `InvalidRequest` also keep their type.
        """
        send = self._send_batched if method.batched and not is_blocking(request) else self._send_alone
        reply: Reply = await self._call(send, range_id, method, request)
        return reply

    async def call_process[Request: msgspec.Struct, Reply](
        self, address: Address, method: Method[Request, Reply], request: Request
    ) -> Reply:
        """Call a method on the range process at `address` rather than on a replica, without retries. Raises `DiscoveryError`."""
        try:
            return await self._pool.call(address, method, request, compute_timeout(request))
        except NoReply as error:
            raise RequestFailed(str(error)) from None
        except RpcError as error:
            raise decode_error(error.text, error.sent_kind) from None

    async def call_many[Request: msgspec.Struct](
        self, range_id: int, method: Method[Request, Any], requests: Sequence[Request]
    ) -> list[Any]:
        """Execute writes, or reads with the same consistency mode, in batches.

        Return a reply or an error (see `call`) for each.
        """
        target = self._get_target(range_id, method, requests[0])
        address = target.current_address
        started = runtime.monotonic()
        if not address:
            return await replace_outcomes(
                [None] * len(requests), {position: self.call(range_id, method, each) for position, each in enumerate(requests)}
            )
        try:
            sending = self._batches.call_many(address, bind_method(method, range_id), requests)
            outcomes = await target.wait_for(sending, address, _CHECK_SECONDS)
        except NoReply as error:
            outcomes = [error.copy()] * len(requests)
        repeated: dict[int, Awaitable[Any]] = {}
        for position, outcome in enumerate(outcomes):
            if isinstance(outcome, RpcError | NoReply):
                outcome = outcomes[position] = target.report_failure(address, outcome, is_write=method.write)
            if isinstance(outcome, SendAlone):
                repeated[position] = self._call(self._send_alone, range_id, method, requests[position])
            elif isinstance(outcome, NoLeader) and target.search_failed_at > started:
                outcomes[position] = target.explain_absence()
            elif isinstance(outcome, NoLeader):
                repeated[position] = self.call(range_id, method, requests[position])
        return await replace_outcomes(outcomes, repeated) if repeated else outcomes

    async def _call(self, send: Callable[..., Awaitable[Any]], range_id: int, method: Method[Any, Any], request: Any) -> Any:
        target = self._get_target(range_id, method, request)
        deadline = runtime.monotonic() + self._hold_time
        check_seconds = _BLOCKING_CHECK_SECONDS if is_blocking(request) else _CHECK_SECONDS
        has_failed = False
        while True:
            if address := target.current_address or await target.find():
                started = runtime.monotonic()
                try:
                    return await target.wait_for(send(address, bind_method(method, range_id), request), address, check_seconds)
                except (RpcError, NoReply) as error:
                    failure = target.report_failure(address, error, is_write=method.write)
                if not isinstance(failure, NoLeader):
                    raise failure
                has_failed = has_failed or target.search_failed_at > started
                if is_blocking(request) or not has_failed:
                    # Time spent in the call does not count as waiting for a leader.
                    deadline += runtime.monotonic() - started
                request = reduce_wait(request, runtime.monotonic() - started)
                if not has_failed:
                    has_failed = True
                    continue
            if runtime.monotonic() >= deadline:
                raise target.explain_absence()
            await asyncio.sleep(_RETRY_SECONDS)

    def _send_alone(self, address: Address, method: Method[Any, Any], request: Any) -> Awaitable[Any]:
        return self._pool.call(address, method, request, compute_timeout(request))

    def _send_batched(self, address: Address, method: Method[Any, Any], request: Any) -> Awaitable[Any]:
        return self._batches.call(address, method, request)

    def _get_target(self, range_id: int, method: Method[Any, Any], request: Any) -> _Target:
        key = range_id, not method.write and getattr(request, "allow_stale", False)
        target = self._targets.get(key)
        if target is None:
            # Prune deleted ranges only when the cache size is a power of two. Otherwise the first list across hundreds of ranges
            # would block the agent.
            if len(self._targets).bit_count() == 1:
                self._targets = {other: each for other, each in self._targets.items() if self._find_addresses(other[0])}
            target = _Target(*key, partial(self._find_addresses, range_id), partial(self._probe, *key), self._tasks)
            self._targets[key] = target
        return target

    async def _probe(self, range_id: int, is_stale: bool, address: Address) -> None:
        timeout = 2 * (PROBE_WAIT_SECONDS + self._dialer.connect_seconds)
        try:
            is_ready = await self._pool.call(address, bind_method(PROBE, range_id), QueryOptions(allow_stale=is_stale), timeout)
        except NoReply as error:
            raise NoLeader(str(error)) from None
        except RpcError as error:
            failure = decode_error(error.text, error.sent_kind)
            raise NoLeader(f"{address}: {failure.reason if isinstance(failure, NoLeader) else failure}") from None
        if not is_ready:
            raise NoLeader(f"{address}: not the leader")


class _Target:
    """Cached replica for either a range's stale reads or its other requests. `address` is empty while it is unknown."""

    def __init__(
        self, range_id: int, is_stale: bool, list_addresses: Callable[[], Sequence[Address]], probe: Probe, tasks: BackgroundTasks
    ) -> None:
        self._range_id = range_id
        self._is_stale = is_stale
        self._found_at = -math.inf
        self._list_addresses = list_addresses
        self._probe = probe
        self._tasks = tasks
        self.address = Address("")
        self.failure = ""
        """Why the last search or call failed."""
        self.search_failed_at = -math.inf
        """Monotonic time at which a search last found no replica."""
        self._search: asyncio.Task[Address] | None = None
        self._calls: dict[asyncio.Timeout, tuple[Address, float, float]] = {}
        """Address, start time and probe interval in seconds of each pending call."""
        self._is_checking = False

    @property
    def current_address(self) -> Address:
        """`address`, or an empty address if it is time to search again."""
        return Address("") if self._is_stale and runtime.monotonic() > self._found_at + _STALE_TARGET_SECONDS else self.address

    async def find(self) -> Address:
        """Probe all replicas, and return the first that can execute requests, or an empty address. Callers share one search."""
        if self._search is None or self._search.done():
            self._search = self._tasks.spawn(self._ask_all())
        search = self._search
        # Closing the client cancels the search. `asyncio.shield` would then cancel the waiting requests too.
        await asyncio.wait([search])
        return Address("") if search.cancelled() else search.result()

    async def _ask_all(self) -> Address:
        async def ask(address: Address) -> Address | NoLeader:
            try:
                await self._probe(address)
            except NoLeader as refusal:
                return refusal.with_traceback(None)
            return address

        reasons = []
        addresses = list(self._list_addresses())
        present = self.address
        probes = []
        if self._is_stale and present in addresses:
            addresses.remove(present)
            probes.append(self._tasks.spawn(ask(present)))
            await asyncio.wait(probes, timeout=_HEAD_START_SECONDS)
            if probes[0].done() and probes[0].result() == present:
                addresses.clear()
        # The remaining probes finish on their own.
        for probe in asyncio.as_completed([*probes, *(self._tasks.spawn(ask(each)) for each in addresses)]):
            outcome: Address | NoLeader = await probe
            if not isinstance(outcome, NoLeader):
                self.address = outcome
                self._found_at = runtime.monotonic()
                return outcome
            reasons.append(outcome.reason)
        self.address = Address("")
        self.failure = "; ".join(sorted(reasons)) or "none of its replicas is known"
        self.search_failed_at = runtime.monotonic()
        return self.address

    def explain_absence(self) -> NoLeader:
        """Return the error for a call that found no usable replica."""
        return NoLeader(f"range {self._range_id} has no leader: {self.failure}")

    def report_failure(self, address: Address, error: RpcError | NoReply, *, is_write: bool) -> DiscoveryError:
        """Return the error to give the caller, and forget the replica if it failed. `NoLeader` means that a retry is safe."""
        if isinstance(error, RpcError):
            failure = decode_error(error.text, error.sent_kind)
        elif is_write and error.sent:
            failure = OutcomeUnknown(f"rpc error making call: range {self._range_id} at {error}")
        else:
            failure = NoLeader(str(error))
        if isinstance(failure, NoLeader | OutcomeUnknown) and address == self.address:
            self.address = Address("")
            self.failure = str(error) if isinstance(error, NoReply) else f"{address}: not the leader"
        return failure

    async def wait_for[T](self, call: Awaitable[T], address: Address, check_seconds: float) -> T:
        """Await a call to `address`. Raises `NoReply` if a probe shows that the replica no longer executes requests."""
        limit = asyncio.timeout(None)
        if not self._is_checking:
            self._is_checking = True
            self._tasks.spawn(self._check_while_calls_wait())
        try:
            async with limit:
                self._calls[limit] = address, runtime.monotonic(), check_seconds
                return await call
        except TimeoutError:
            raise NoReply(address, sent=True, reason="no reply, and the replica no longer executes requests") from None
        finally:
            self._calls.pop(limit, None)

    async def _check_while_calls_wait(self) -> None:
        checked_at = 0.0
        try:
            while True:
                await asyncio.sleep(_CHECK_SECONDS / 2)
                if not self._calls:
                    return
                now = runtime.monotonic()
                due = {address for address, started, seconds in self._calls.values() if max(started, checked_at) + seconds <= now}
                for address in due:
                    checked_at = now
                    await self._check(address, now)
        finally:
            self._is_checking = False

    async def _check(self, address: Address, now: float) -> None:
        """Abort the calls to `address` that started by `now`, unless that replica still executes requests."""
        if not self._is_stale:
            with suppress(NoLeader):
                await self._probe(address)
                return
        if (successor := await self.find()) != address:
            # Probing suspended replicas takes seconds, and that time counts toward the timeout.
            started_before = now if successor else min(now, runtime.monotonic() - _GIVE_UP_SECONDS)
            for limit, (called, started, _) in list(self._calls.items()):
                if called == address and started <= started_before:
                    del self._calls[limit]
                    limit.reschedule(0)
