"""Clients that read, write and compare-and-set a few keys on agents, and the check that their results are linearizable."""

import base64
import http.client
import itertools
import json
import random
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Self

from tests.framework.agents import HTTP_PORT, Agent, background, current_back_end
from tests.framework.waiting import TIMEOUT_SECONDS

from .linearizability import Operation, is_linearizable, stale_read

KEYS = tuple(f"load/{number}" for number in range(8))
TIMEOUT = 3.0
"""Time in seconds after which the result of an operation is unknown."""
PAUSE = 0.02
"""Pause between the operations of a client, in seconds. It limits the time that the linearizability check needs."""


class Load[T](ABC):
    """Context manager that runs the clients. `history` has all operations with their results."""

    def __init__(self, agents: Sequence[Agent], *, clients: int = 5, seed: int = 0) -> None:
        self.seed = seed
        self._agents = agents
        self._values = itertools.count(1)
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self.history: list[T] = []
        self._clients: list[Callable[[], None]] = [
            partial(self._run, number, random.Random(seed * 1000 + number)) for number in range(clients)
        ]

    def __enter__(self) -> Self:
        self._pool = background(len(self._clients))
        self._running = [self._pool.submit(client) for client in self._clients]
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._pool.shutdown(wait=False)
        for client in self._running:
            client.result(TIMEOUT_SECONDS)

    @abstractmethod
    def succeeded(self) -> int:
        """Return the number of successful writes."""

    @abstractmethod
    def read_without_quorum(self, server: Agent) -> None:
        """Send a consistent read to a server that has missed writes. The test must fail if it returns data."""

    @abstractmethod
    def _run(self, client: int, rng: random.Random) -> None:
        """Send the requests of one client until `_stop` is set."""


class KvLoad(Load[Operation]):
    """Clients of Consul's KV store."""

    def read_without_quorum(self, server: Agent) -> None:
        status, _, body = server.status_of("GET", "/v1/kv/load/a?consistent")
        assert (status, body[:17]) == (500, b"No cluster leader")

    def succeeded(self) -> int:
        with self._lock:
            return sum(1 for operation in self.history if operation.kind != "read" and operation.result is True)

    def assert_linearizable(self) -> None:
        """Fail the test if the history is not linearizable."""
        for key in KEYS:
            history = [operation for operation in self.history if operation.key == key]
            old = stale_read(history)
            assert old is None, f"{key}: stale read: {old}"
            assert is_linearizable(history), f"{key}: not linearizable: {history}"

    # --- Client ----------------------------------------------------------------------------------------------------

    def _run(self, client: int, rng: random.Random) -> None:
        known: dict[str, tuple[str | None, int]] = dict.fromkeys(KEYS, (None, 0))
        clock = current_back_end()
        while not self._stop.is_set():
            agent, key = rng.choice(self._agents), rng.choice(KEYS)
            kind = rng.choices(("read", "write", "cas"), (5, 3, 3))[0]
            operation = Operation(client, key, kind, called=int(clock.now() * 1e9))
            if kind != "read":
                operation.argument = str(next(self._values))
            if kind == "cas":
                operation.expected = known[key][0]
            try:
                self._execute(agent, operation, known, rng.choice(("", "?consistent")))
                operation.returned = int(clock.now() * 1e9)
            except ConnectionRefusedError:
                # The request was not sent, so it is not part of the history.
                clock.sleep(PAUSE)
                continue
            except OSError, http.client.HTTPException:
                # The operation may have been executed, now or later, so it has no end time. Failed reads are left out.
                operation.result = None
            if operation.known or kind != "read":
                with self._lock:
                    self.history.append(operation)
            clock.sleep(PAUSE if operation.known else 5 * PAUSE)

    def _execute(self, agent: Agent, operation: Operation, known: dict[str, tuple[str | None, int]], consistency: str) -> None:
        if operation.kind == "read":
            status, body = _exchange(agent, "GET", f"/v1/kv/{operation.key}{consistency}")
            if status == 404:
                operation.result, operation.index = None, 0
                known[operation.key] = (None, 0)
                return
            entry = json.loads(body)[0]
            operation.result = base64.b64decode(entry["Value"]).decode()
            operation.index = entry["ModifyIndex"]
            known[operation.key] = (operation.result, operation.index)
            return
        condition = f"?cas={known[operation.key][1]}" if operation.kind == "cas" else ""
        assert operation.argument is not None
        _, body = _exchange(agent, "PUT", f"/v1/kv/{operation.key}{condition}", operation.argument.encode())
        operation.result = body.strip() == b"true"


def _exchange(agent: Agent, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    """Send a request and return the status and the body. Raises `HTTPException` for any status except 200 and 404."""
    with socket.create_connection((agent.address, HTTP_PORT), TIMEOUT) as connection:
        # Only a request that arrives in one piece takes the fast path. `http.client` would send the body separately.
        connection.sendall(f"{method} {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        with http.client.HTTPResponse(connection) as response:
            response.begin()
            data = response.read()
    if response.status not in (200, 404):
        raise http.client.HTTPException(f"{response.status} {data[:80]!r}")
    return response.status, data
