"""Simulated applications, which one thread runs in turns."""

import contextlib
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Any, NamedTuple, Self

from .clients import Connection, Resolver
from .data import ADMIN_TOKEN

type Steps = Generator[Connection | Resolver | float | None, Any]
"""Code of one application. It yields a sent request to get its response, seconds to pause, or None to get its next number."""


class Application:
    """Connections of one application. `name` is unique in its cluster, and `watch` is for blocking queries."""

    def __init__(self, name: int, host: str) -> None:
        self.name = name
        self._http = Connection(host)
        self._dns = Resolver(host)
        self._cleanup: list[tuple[str, str, object]] = []
        self.watch = Connection(host)
        self.call = self._http.send
        self.resolve = self._dns.send

    def undo(self, method: str, path: str, body: object = None) -> None:
        """Send this request after the round, so that an operation leaves nothing to the next one."""
        self._cleanup.append((method, path, body))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        with contextlib.closing(self._http), contextlib.closing(self.watch), contextlib.closing(self._dns):
            for request in () if error else self._cleanup:
                self.call(*request, ADMIN_TOKEN).receive()


class Operation(NamedTuple):
    name: str
    run: Callable[[Application], Steps]
    is_serial: bool = False
    """Whether only one application runs it, in every mode."""


def advance(applications: Sequence[Steps], numbers: Iterable[int | None]) -> None:
    """Send each application its number, and run all of them until they need the next one or end."""
    pending: list[tuple[Steps, Any]] = list(zip(applications, numbers, strict=True))
    while pending:
        waiting = []
        for application, value in pending:
            with contextlib.suppress(StopIteration):
                if (step := application.send(value)) is not None:
                    waiting.append((application, step))
        if pauses := [step for _, step in waiting if isinstance(step, float)]:
            time.sleep(max(pauses))
        pending = [(application, None if isinstance(step, float) else step.receive()) for application, step in waiting]
