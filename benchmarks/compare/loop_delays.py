"""Delays of event loops: those of the servers, and that of the simulated agents."""

import asyncio
import contextlib
import socket
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Self

from tests.framework.agents import SERF_PORT, Agent

from .comparison import AddFigure
from .simulated_gossip import PING, pack

_PAUSE_SECONDS = 0.05
_TIMEOUT_SECONDS = 5.0


class LoopDelays:
    """Samples during a `with` block. A server answers a gossip ping at once, so its delay is also that of a message of Raft."""

    def __init__(self, servers: Sequence[Agent], simulation: asyncio.AbstractEventLoop) -> None:
        self._stop = threading.Event()
        self._seconds: dict[str, list[float]] = {"servers": [], "simulation": []}
        probes: list[tuple[str, Callable[[], bool]]] = [("servers", partial(_ping, server)) for server in servers]
        probes.append(("simulation", partial(_visit, simulation)))
        self._threads = [threading.Thread(target=self._repeat, args=probe) for probe in probes]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def report(self, add: AddFigure, label: str) -> None:
        for name, seconds in self._seconds.items():
            add(f"{label}: loop of the {name}, median delay ms", statistics.median(seconds or [0]) * 1e3)
            add(f"{label}: loop of the {name}, longest delay ms", max(seconds, default=0) * 1e3)

    def _repeat(self, name: str, probe: Callable[[], bool]) -> None:
        while not self._stop.wait(_PAUSE_SECONDS):
            started = time.monotonic()
            if probe():
                self._seconds[name].append(time.monotonic() - started)


def _ping(server: Agent) -> bool:
    """Wait for the reply to a ping, or for the timeout. Return False if the server is not running."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(_TIMEOUT_SECONDS)
        try:
            sock.connect((server.address, SERF_PORT))
            sock.send(bytes([PING]) + pack({"SeqNo": 1, "Node": server.name}))
            with contextlib.suppress(TimeoutError):
                sock.recv(1)
        except ConnectionRefusedError:
            return False
    return server.process is not None


def _visit(loop: asyncio.AbstractEventLoop) -> bool:
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
    return True
