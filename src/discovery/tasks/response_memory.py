"""One memory limit for all large HTTP and RPC responses that an agent is building or has not sent yet.

Without a limit, many simultaneous requests for large results could exhaust the agent's memory. Each request has a `Share`: its
part of the limit, which is empty at first. When a request finds that its result is large, it calls `try_acquire`. If that fails,
the request drops what it has built, awaits `acquire`, and starts again. So small responses never wait, and a waiting request
holds little memory. Raft, gossip and DNS have no share, and are not limited.

The rules:

- The size of a response is unknown until it is complete, so it counts as a quarter of the limit until then. Afterwards its real
  size counts, but never more than that quarter, so that even a huge response can be sent.
- One client gets at most half of the limit. Clients that wait take turns.
- A body that already exists, such as a cached one, is sent at once. It counts as used memory, but never makes another request
  wait. Otherwise repeated reads from the cache could delay other requests forever.
- A request that makes no progress for `STALL_SECONDS` loses its share if other requests need the memory. So neither a client that
  does not read nor a server that does not reply can block other responses, and two agents cannot wait for each other forever.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextvars import Context, ContextVar
from typing import Final
from weakref import WeakKeyDictionary

from . import OrderedSet

MAX_BYTES: Final = 32 << 20
SHARE_BYTES: Final = MAX_BYTES // 4
_CLIENT_BYTES: Final = MAX_BYTES // 2
LARGE_BYTES: Final = 256 * 1024
"""Size above which a response counts as large, and so counts against the memory limit."""
STALL_SECONDS = 5.0
"""Time without progress after which a request may lose its share of the memory limit to other requests."""
_CHECKS_PER_STALL: Final = 5


class LimitReached(Exception):
    """Signal that a request has a large result, but must wait for memory because `Share.try_acquire` has failed."""


class _Block:
    """Memory of one response body or reservation, and the number of requests that use it.

    It counts against the total limit, and also against the per-client limit unless `client` is None.
    """

    __slots__ = ("client", "key", "size", "users")

    def __init__(self, key: int, client: str | None, size: int) -> None:
        self.key = key
        self.client = client
        self.size = size
        self.users = 0


class Share:
    """Part of the memory limit for large responses that one request of `client` uses. Its creator must call `close`.

    If the request makes no progress while others need memory, its share stops counting, and `on_stall` is called. That callback
    should close the connection if the client does not read.
    """

    __slots__ = ("admitted", "client", "is_admitted", "is_closed", "memory", "on_stall", "progress_at")

    def __init__(self, client: str) -> None:
        self.client = client
        self.is_admitted = self.is_closed = False
        self.memory: ResponseMemory | None = None
        """Memory accounting of the agent, or None until this request's response turns out to be large."""
        self.admitted: asyncio.Event | None = None
        """Event for which `acquire` waits."""
        self.on_stall: Callable[[], None] | None = None
        self.progress_at = 0.0

    def try_acquire(self) -> bool:
        """Try to reserve memory for a large response, and return whether the request may build it now.

        After a success, each further call records that the request is making progress, so that it keeps its share.
        """
        return self.is_closed or self._get_memory().try_admit(self)

    async def acquire(self) -> None:
        """Wait until the request may build a large response. Several tasks of a request may wait together."""
        if not self.try_acquire():
            if self.admitted is None:
                self.admitted = asyncio.Event()
                self._get_memory().enqueue(self)
            await self.admitted.wait()

    def hold(self, body: object, size: int) -> None:
        """Count the real `size` of the finished `body`, up to `SHARE_BYTES`, instead of the estimate.

        This never waits, even if the memory limit is exceeded. If several requests hold the same object, it counts only once.
        """
        if not self.is_closed:
            self._get_memory().count(self, id(body), min(size, SHARE_BYTES))

    def release(self) -> None:
        """Free the memory, because the request holds no large result now. It may acquire it again."""
        if self.memory is not None:
            self.is_admitted = False
            self.memory.uncount(self)

    def close(self) -> None:
        """End the share. Tasks that have inherited it and outlive the request continue without a limit."""
        self.is_closed = True
        self.on_stall = None
        if self.memory is not None:
            self.memory.dequeue(self)
            self.release()

    def _get_memory(self) -> ResponseMemory:
        if self.memory is None:
            self.memory = get_response_memory()
        return self.memory


class ResponseMemory:
    """Accounting of the memory that the large responses of one agent use. Requests use it through `Share`."""

    def __init__(self) -> None:
        self.used_bytes = 0
        self._reserved_bytes = 0
        """Part of `used_bytes` that belongs to requests which were allowed to build a response. Cached bodies are not in it."""
        self._reserved_by_client: Counter[str] = Counter()
        self._blocks: dict[int, _Block] = {}
        self._holders: dict[Share, _Block] = {}
        self._waiting: dict[str, OrderedSet[Share]] = {}
        """Shares that wait for memory, by client. The clients are served in the order of this dictionary."""
        self._timer: asyncio.TimerHandle | None = None

    @property
    def waiting_count(self) -> int:
        return sum(map(len, self._waiting.values()))

    def try_admit(self, share: Share) -> bool:
        # Waiting shares get all free memory at once, so this cannot take theirs.
        if not (share.is_admitted or self._can_reserve(share.client)):
            return False
        share.is_admitted = True
        share.progress_at = asyncio.get_running_loop().time()
        if share not in self._holders:
            self._add(share, id(share), SHARE_BYTES)
            self._update_timer()
        return True

    def enqueue(self, share: Share) -> None:
        self._waiting.setdefault(share.client, OrderedSet()).add(share)
        self._update_timer()

    def dequeue(self, share: Share) -> None:
        if share.admitted is not None:
            shares = self._waiting[share.client]
            del shares[share]
            if not shares:
                del self._waiting[share.client]
            share.admitted.set()
            share.admitted = None

    def count(self, share: Share, key: int, size: int) -> None:
        share.progress_at = asyncio.get_running_loop().time()
        if share not in self._holders or self._holders[share].key != key:
            self._remove(share)
            self._add(share, key, size)
            self._admit_waiting()

    def uncount(self, share: Share) -> None:
        self._remove(share)
        self._admit_waiting()

    def _add(self, share: Share, key: int, size: int) -> None:
        block = self._blocks.get(key)
        if block is None:
            block = self._blocks[key] = _Block(key, share.client if share.is_admitted else None, size)
            self._change(block.client, size)
        block.users += 1
        self._holders[share] = block

    def _remove(self, share: Share) -> None:
        block = self._holders.pop(share, None)
        if block is None:
            return
        block.users -= 1
        if not block.users:
            del self._blocks[block.key]
            self._change(block.client, -block.size)

    def _change(self, client: str | None, size: int) -> None:
        self.used_bytes += size
        if client is not None:
            self._reserved_bytes += size
            self._reserved_by_client[client] += size
            if not self._reserved_by_client[client]:
                del self._reserved_by_client[client]

    def _is_full(self) -> bool:
        return self._reserved_bytes + SHARE_BYTES > MAX_BYTES

    def _can_reserve(self, client: str) -> bool:
        return not self._is_full() and self._reserved_by_client[client] + SHARE_BYTES <= _CLIENT_BYTES

    def _admit_waiting(self, *, newest_first: bool = False) -> None:
        while not self._is_full() and (client := next(filter(self._can_reserve, self._waiting), None)) is not None:
            shares = self._waiting[client] = self._waiting.pop(client)
            share = next(reversed(shares) if newest_first else iter(shares))
            self.dequeue(share)
            self.try_admit(share)
        self._update_timer()

    def _update_timer(self) -> None:
        is_needed = bool(self._waiting) or self.used_bytes > MAX_BYTES
        if is_needed and self._timer is None:
            # The current context refers to the connection of a client.
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(STALL_SECONDS / _CHECKS_PER_STALL, self._end_stalled, context=Context())
        elif not is_needed and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _end_stalled(self) -> None:
        self._timer = None
        stalled_before = asyncio.get_running_loop().time() - STALL_SECONDS
        is_exceeded = self.used_bytes > MAX_BYTES
        is_full = self._is_full()
        for share, block in list(self._holders.items()):
            delays_others = block.client is not None and (is_full or block.client in self._waiting)
            if share.progress_at <= stalled_before and (is_exceeded or delays_others):
                self._remove(share)
                if share.on_stall is not None:
                    share.on_stall()
        # Applications on one host have the same address. The older requests are more likely from the one that has stalled.
        self._admit_waiting(newest_first=True)


NO_SHARE: Final = Share("")
NO_SHARE.close()
response_share: Final[ContextVar[Share]] = ContextVar("response_share", default=NO_SHARE)
"""Share of the memory limit that belongs to the request for which the current task works."""

_memories: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, ResponseMemory]] = WeakKeyDictionary()


def get_response_memory() -> ResponseMemory:
    """Return the accounting of response memory that belongs to the running event loop."""
    loop = asyncio.get_running_loop()
    memory = _memories.get(loop)
    if memory is None:
        memory = _memories[loop] = ResponseMemory()
    return memory
