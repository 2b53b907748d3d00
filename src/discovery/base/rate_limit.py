"""Limits for the rate of requests. They use no clock: the caller passes the time."""

from typing import Final

_BURST_SECONDS: Final = 1.0
_MAX_WAIT_SECONDS: Final = 5.0
_MAX_ADDRESSES: Final = 10_000


class TokenBucket:
    """Limit of `rate` requests per second on average and `burst` requests at once. A negative rate means no limit.

    The caller passes the time, in seconds.
    """

    def __init__(self, rate: float, burst: int, now: float) -> None:
        self.rate = rate
        self._burst = burst
        self._tokens = float(burst)
        self._filled_at = now

    def configure(self, rate: float, burst: int) -> None:
        self.rate = rate
        self._burst = burst

    def try_acquire(self, now: float, reserve: float = 0.0) -> bool:
        """Take a token for one request, unless fewer than `reserve` tokens would remain. Return whether a token was taken."""
        if self.rate < 0:
            return True
        self._tokens = min(self._burst, self._tokens + (now - self._filled_at) * self.rate)
        self._filled_at = now
        if self._tokens < 1 + reserve:
            return False
        self._tokens -= 1
        return True


class ClientRateLimit:
    """Limit of `rate` requests per second from each address.

    Requests above the limit have to wait, so that a client which sends as fast as it can slows down only itself. After a pause, a
    client may send as many requests at once as in one second. The caller passes the time, in seconds.
    """

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self._due_times: dict[str, float] = {}
        """Time at which the next request of an address is due, if its requests were spread evenly."""

    def reserve(self, address: str, now: float) -> float | None:
        """Count a request from `address`, and return the seconds that it must wait.

        If the wait would be too long, count nothing and return None. The caller must then reject the request.
        """
        due_times = self._due_times
        due = max(due_times.get(address, 0.0), now - _BURST_SECONDS)
        if due - now > _MAX_WAIT_SECONDS:
            return None
        if address not in due_times and len(due_times) >= _MAX_ADDRESSES:
            self._remove_idle(now)
        due_times[address] = due + 1 / self.rate
        return max(due - now, 0.0)

    def _remove_idle(self, now: float) -> None:
        """Forget the addresses that have been idle long enough for a full burst.

        If the table is still full, forget all addresses.
        """
        self._due_times = {address: due for address, due in self._due_times.items() if due > now - _BURST_SECONDS}
        if len(self._due_times) >= _MAX_ADDRESSES:
            self._due_times.clear()
