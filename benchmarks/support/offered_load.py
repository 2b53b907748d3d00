"""HTTP load at a fixed rate. Unlike `wrk`, it does not slow down when the responses do."""

import math
import select
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack

from .measuring import Load, LoadFailed

TIMEOUT_SECONDS = 60.0


def encode_put(key: str, value: bytes) -> bytes:
    return b"PUT /v1/kv/%b HTTP/1.1\r\nHost: agent\r\nContent-Length: %d\r\n\r\n%b" % (key.encode(), len(value), value)


def offer_writes(address: tuple[str, int], encode: Callable[[int], bytes], count: int, rate: float, connections: int) -> Load:
    """Send `encode(0)` to `encode(count - 1)`, `rate` of them per second. Raises `LoadFailed` unless each response is `true`.

    A latency starts at the planned time of its request, so it includes the wait for a free connection.
    """
    with ExitStack() as stack, select.epoll() as poll:
        idle = [stack.enter_context(socket.create_connection(address)) for _ in range(connections)]
        for connection in idle:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            poll.register(connection, select.EPOLLIN)
        waiting: dict[int, tuple[socket.socket, float]] = {}
        latencies: list[float] = []
        sent, started = 0, time.monotonic()
        while len(latencies) < count:
            while idle and sent < count and (planned := started + sent / rate) <= time.monotonic():
                connection = idle.pop()
                connection.sendall(encode(sent))
                waiting[connection.fileno()] = connection, planned
                sent += 1
            can_send = idle and sent < count
            events = poll.poll(max(0, started + sent / rate - time.monotonic()) if can_send else TIMEOUT_SECONDS)
            if not (events or can_send):
                raise LoadFailed(f"no response for {TIMEOUT_SECONDS:.0f} s")
            for descriptor, _ in events:
                if descriptor not in waiting:
                    raise LoadFailed("the agent closed an idle connection")
                connection, planned = waiting.pop(descriptor)
                # The agent sends such a short response in one piece.
                if not (response := connection.recv(4096)).rstrip().endswith(b"\r\ntrue"):
                    raise LoadFailed(f"a write failed: {response!r}")
                latencies.append(time.monotonic() - planned)
                idle.append(connection)
        return Load(count, count / (time.monotonic() - started), sorted(latencies)[math.ceil(0.99 * count) - 1] * 1e3)
