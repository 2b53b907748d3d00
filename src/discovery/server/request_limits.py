"""Rate limits for the requests that a server executes for clients.

`limits.client_request_rate` limits each client address, and `limits.request_limits` limits all clients together. The server's own
requests are not limited, because the cluster would lose nodes if they were rejected.

The limit for all clients is a token bucket. Its size is the *burst*: the number of requests that may arrive at once after a quiet
period. Half of the bucket is a *reserve* for *moderate* clients, which are clients that use at most a quarter of the rate. So one
fast client cannot take the last tokens from the other clients.
"""

import asyncio
import logging
from collections.abc import AsyncIterable, Callable
from typing import Any, Final

import msgspec

from discovery.base.errors import DiscoveryError, RequestLimitExceeded
from discovery.base.rate_limit import ClientRateLimit, TokenBucket
from discovery.model.rpc.delegate import ArchiveSink, Delegate, LeaderContact, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.settings import sections
from discovery.tasks import client_address, is_request_counted, runtime
from discovery.telemetry import Counter
from discovery.telemetry.rate_limited_log import RateLimitedLog

_BURST_FACTOR: Final = 10
"""Size of the burst that all clients together may send at once, as a multiple of the rate per second.

Consul has the same factor.
"""
_MODERATE_SHARE: Final = 0.25
"""Maximum fraction of the total rate that one client may use before it loses access to the reserved half of the token bucket."""


class _SharedRate:
    """Token bucket that limits the request rate of all clients together.

    Half of its tokens are reserved for clients that use at most `_MODERATE_SHARE` of the rate, so that one fast client cannot
    empty the bucket.
    """

    def __init__(self, rate: float, now: float) -> None:
        burst = int(rate * _BURST_FACTOR) or 1
        self._bucket = TokenBucket(rate, burst, now)
        self._reserve = burst // 2
        self._shares = ClientRateLimit(rate * _MODERATE_SHARE) if rate > 0 else None

    def try_acquire(self, address: str | None, now: float) -> bool:
        is_moderate = address is None or self._shares is None or self._shares.reserve(address, now) is not None
        return self._bucket.try_acquire(now, 0 if is_moderate else self._reserve)

    def try_acquire_unreserved(self, address: str, now: float) -> bool:
        """Take a token for a request and return True, unless only the reserved half of the bucket is left.

        In that case, return False and do not count the request at all.
        """
        if not self._bucket.try_acquire(now, self._reserve):
            return False
        if self._shares is not None:
            self._shares.reserve(address, now)
        return True


class RequestLimits:
    """Rate limits for the reads and for the writes of all clients together.

    `exceeded` is the metric that counts the requests above these limits.
    """

    def __init__(self, options: sections.RequestLimits, exceeded: Counter, log: logging.Logger) -> None:
        self._clock = runtime.current().clock
        self._exceeded = exceeded
        self._log = RateLimitedLog(log)
        self._reset(options)

    def reconfigure(self, options: sections.RequestLimits) -> None:
        """Apply new limits. If the options are unchanged, keep the token buckets, so that a reload does not refill them."""
        if options != self._options:
            self._reset(options)

    def _reset(self, options: sections.RequestLimits) -> None:
        now = self._clock.monotonic()
        self._options = options
        self.is_enabled = options.mode != "disabled"
        self._reads = _SharedRate(options.read_rate, now)
        self._writes = _SharedRate(options.write_rate, now)

    def check(self, method: Method[Any, Any], *, is_leader: bool, is_forwarded: bool = False) -> None:
        """Count a request towards the rate limit, or raise `RequestLimitExceeded` if the limit is enforced and used up.

        A rejected request takes no token from the bucket that all clients share. `is_forwarded` says that the request comes from
        another server. Such a request may use the reserved tokens, because that server has already limited the original client.
        """
        if self.is_enabled and not (method.servers_only or method.startswith("Status.")):
            self._count(method, None if is_forwarded else client_address.get(), write=method.write, is_leader=is_leader)

    def try_acquire(self, address: str, *, write: bool) -> bool:
        """Count a fast path request and return True, if the rate limits let it pass (`model.rpc.delegate.RequestLimit`).

        Otherwise count nothing and return False. The request then takes the normal path, where `check` accepts or rejects it.
        """
        if self._options.mode == "enforcing":
            return (self._writes if write else self._reads).try_acquire_unreserved(address, self._clock.monotonic())
        if self.is_enabled:
            self._count("HTTP", address, write=write, is_leader=False)
        return True

    def _count(self, method: str, address: str | None, *, write: bool, is_leader: bool) -> None:
        if (self._writes if write else self._reads).try_acquire(address, self._clock.monotonic()):
            return
        self._exceeded.inc()
        setting = f"limits.request_limits.{'write' if write else 'read'}_rate"
        is_enforced = self._options.mode == "enforcing"
        self._log.warning("request above the limit", method=method, setting=setting, refused=is_enforced)
        if is_enforced:
            raise RequestLimitExceeded(needs_leader=write and is_leader)


async def wait_for_client(limit: ClientRateLimit, address: str, count: int = 1) -> int:
    """Wait until the client at `address` may send `count` more requests. Return how many of these requests may be executed.

    The caller must reject the remaining requests, which would have had to wait too long.
    """
    now = runtime.monotonic()
    waits = [wait for _ in range(count) if (wait := limit.reserve(address, now)) is not None]
    if waits and waits[-1] > 0:
        await asyncio.sleep(waits[-1])
    return len(waits)


class PortLimits:
    """Rate limits at the server port: first the limit for each client, and then the limits for all clients together.

    `is_server` returns whether an IP address belongs to a server.
    """

    def __init__(self, limits: RequestLimits, client_rate: float, is_server: Callable[[str], bool]) -> None:
        self._limits = limits
        self._client_limit = ClientRateLimit(client_rate) if client_rate > 0 else None
        self._is_server = is_server

    @property
    def is_enabled(self) -> bool:
        return self._limits.is_enabled or self._client_limit is not None

    async def admit(self, method: Method[Any, Any], *, is_leader: bool) -> None:
        """Delay or reject the current request if it exceeds a rate limit. Raises `RequestLimitExceeded`."""
        for refusal in (await self.admit_many(method, 1, is_leader=is_leader)).values():
            raise refusal

    async def admit_many(self, method: Method[Any, Any], count: int, *, is_leader: bool) -> dict[int, DiscoveryError]:
        """Apply the rate limits to a batch of `count` requests, and wait if their client is sending too fast.

        Return an error for each rejected request. The key is the request's position in the batch.
        """
        refusals: dict[int, DiscoveryError] = {}
        if not self.is_enabled:
            return refusals
        address = client_address.get()
        admitted = count
        # Other servers forward the requests of many clients, which they have limited.
        is_forwarded = self._is_server(address)
        if self._client_limit is not None and not is_forwarded:
            admitted = await wait_for_client(self._client_limit, address, count)
        for position in range(admitted):
            try:
                self._limits.check(method, is_leader=is_leader, is_forwarded=is_forwarded)
            except DiscoveryError as error:
                refusals[position] = error.with_traceback(None)
        return refusals | {position: RequestLimitExceeded(needs_leader=False) for position in range(admitted, count)}


class LimitedDelegate:
    """Wrapper of the server that applies the rate limits to calls from its own HTTP interface (`model.rpc.delegate.Delegate`)."""

    def __init__(self, server: Delegate, limits: RequestLimits) -> None:
        self._server = server
        self._limits = limits
        self.holds_lease: Callable[[], bool] = server.holds_lease

    def _check(self, method: Method[Any, Any]) -> None:
        if self._limits.is_enabled and not is_request_counted.get():
            self._limits.check(method, is_leader=self._server.holds_lease())

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        self._check(method)
        return await self._server.call(method, request)

    async def call_watched[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        self._check(method)
        return await self._server.call_watched(method, request)

    def read_now[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request, *, watched: bool
    ) -> None:
        """Return None, so that the caller uses the normal path, on which the rate limits can reject the request."""

    def leader_contact(self) -> LeaderContact | None:
        return self._server.leader_contact()

    async def confirm_consistency(self) -> bool:
        return await self._server.confirm_consistency()

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        await self._server.save_snapshot(sink, datacenter=datacenter, token=token, stale=stale, via_socket_file=via_socket_file)

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        await self._server.restore_snapshot(archive, datacenter=datacenter, token=token, via_socket_file=via_socket_file)
