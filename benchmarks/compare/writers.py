"""Writes at a steady rate in the background, through Consul's KV API or etcd's gRPC API."""

import asyncio
import contextlib
import functools
import math
import re
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Self

import grpc
from tests.framework.agents import HTTP_PORT

from .servers import ETCD_PORT, FAILURES, Servers

Put = Callable[[str, bytes], Awaitable[None]]


def start_loop(create: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop) -> asyncio.AbstractEventLoop:
    """Run a new event loop in a thread, until the program ends."""
    loop = create()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


# The asynchronous client of grpcio supports only one loop in a process.
_get_loop = functools.cache(start_loop)


@contextlib.asynccontextmanager
async def connect_kv(address: str) -> AsyncIterator[Put]:
    reader, writer = await asyncio.open_connection(address, HTTP_PORT)

    async def put(key: str, value: bytes) -> None:
        writer.write(b"PUT /v1/kv/%s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s" % (key.encode(), len(value), value))
        head = await reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200"):
            raise OSError(head[:12])
        await reader.readexactly(int(re.findall(rb"(?i)content-length: (\d+)", head)[0]))

    with contextlib.closing(writer):
        yield put


@contextlib.asynccontextmanager
async def connect_etcd(address: str) -> AsyncIterator[Put]:
    # Without this option, all channels would share one connection.
    async with grpc.aio.insecure_channel(f"{address}:{ETCD_PORT}", [("grpc.use_local_subchannel_pool", 1)]) as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Put")

        async def put(key: str, value: bytes) -> None:
            await call(encode_field(1, key.encode()) + encode_field(2, value))

        yield put


def encode_field(number: int, data: bytes) -> bytes:
    """Encode a field of bytes in the format of Protocol Buffers."""
    size, head = len(data), bytearray([number << 3 | 2])
    while size > 127:
        head.append(size & 127 | 128)
        size >>= 7
    return bytes([*head, size]) + data


class Writers:
    """Connections that write keys and values to the leader for at most `seconds`, and at most `rate` a second.

    They start at once, and repeat failed writes.
    """

    def __init__(
        self,
        servers: Servers,
        pairs: Iterator[tuple[str, bytes]],
        seconds: float,
        *,
        connections: int = 16,
        rate: float = math.inf,
    ) -> None:
        self._servers, self._pairs, self._rate = servers, pairs, rate
        self._leader, self._leader_search = servers.find_leader(), asyncio.Lock()
        self.latencies_ms: list[float] = []
        self.written_bytes = self.errors = 0
        self.seconds = math.nan
        """Duration of all writes, once they have ended."""
        self._started = self._due = time.monotonic()
        self._deadline = self._started + seconds
        self._done = asyncio.run_coroutine_threadsafe(self._run(connections), _get_loop())

    @property
    def per_second(self) -> float:
        return len(self.latencies_ms) / self.seconds

    def compute_percentile_ms(self, share: float) -> float:
        """Return a latency: 0.5 gives the median and 1 the largest. Infinite if no write succeeded."""
        ordered = sorted(self.latencies_ms) or [math.inf]
        return ordered[min(len(ordered) - 1, int(len(ordered) * share))]

    def join(self) -> Self:
        self._done.result()
        return self

    def stop(self) -> Self:
        self._deadline = 0
        return self.join()

    async def _run(self, connections: int) -> None:
        await asyncio.gather(*(self._write() for _ in range(connections)))
        self.seconds = time.monotonic() - self._started

    async def _write(self) -> None:
        connect = connect_etcd if self._servers.uses_etcd_api else connect_kv
        put: Put | None = None
        async with contextlib.AsyncExitStack() as connection:
            while time.monotonic() < self._deadline and (pair := next(self._pairs, None)):
                self._due = max(self._due + 1 / self._rate, time.monotonic() - 1)
                await asyncio.sleep(self._due - time.monotonic())
                started = time.monotonic()
                while time.monotonic() < self._deadline:
                    try:
                        async with asyncio.timeout(20):
                            if put is None:
                                put = await connection.enter_async_context(connect(self._leader.address))
                            await put(*pair)
                    except (*FAILURES, grpc.RpcError):
                        put = None
                        self.errors += 1
                        await connection.aclose()
                        await self._find_leader()
                    else:
                        self.latencies_ms.append((time.monotonic() - started) * 1e3)
                        self.written_bytes += len(pair[1])
                        break

    async def _find_leader(self) -> None:
        await asyncio.sleep(0.2)
        if not self._leader_search.locked():
            async with self._leader_search:
                try:
                    self._leader = await asyncio.to_thread(self._servers.find_leader)
                except TimeoutError:
                    self._deadline = 0
                    raise
