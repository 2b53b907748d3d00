"""Results of checks, and limits for the size of their output."""

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Protocol

from discovery.model.records import CRITICAL, PASSING, WARNING
from discovery.tasks import Guard

_EXHAUSTION_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN, errno.EADDRNOTAVAIL)


class NotStarted(Exception):
    """Failure of the agent to start a probe, which says nothing about the target's health. The message is the cause."""


def is_exhaustion(error: OSError) -> bool:
    """Return whether `error` means that the agent is out of file descriptors, memory, threads, processes or local ports."""
    # TLS and resolver errors have their own numbering.
    return error.errno in _EXHAUSTION_ERRORS and not isinstance(error, ssl.SSLError | socket.gaierror)


def raise_if_exhausted(error: Exception, action: str) -> None:
    """Raise `NotStarted` if `action` has failed because the agent is out of a resource."""
    if isinstance(error, OSError) and is_exhaustion(error):
        raise NotStarted(f"{action}: {str(error.strerror).lower()}") from None


class Result(NamedTuple):
    status: str
    output: str


Publish = Callable[[str, str], None]
"""Function that receives a new status and output."""

Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
"""Function that starts a background task. A stopping agent waits for these tasks, so that cancelled checks can clean up."""


def passing(output: str) -> Result:
    return Result(PASSING, output)


def warning(output: str) -> Result:
    return Result(WARNING, output)


def critical(output: str) -> Result:
    return Result(CRITICAL, output)


@contextmanager
def critical_on_failure(publish: Publish) -> Iterator[None]:
    """Report an unexpected exception, and publish it as a critical result instead of raising it."""
    with Guard("check failed") as guard:
        yield
    if guard.reason:
        with Guard("result of a check not published"):
            publish(*internal_error(guard.reason))


def internal_error(reason: str) -> Result:
    return critical(f"The agent could not run the check: {reason}")


class Probe(Protocol):
    """Test of the health of one target."""

    async def run(self) -> Result:
        """Test the target within the probe's own timeout. A failure of the target is a result. Raises `NotStarted`."""


class Tail:
    """Buffer for the last `limit` bytes of a stream."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._data = bytearray()
        self.total = 0

    def add(self, data: bytes) -> None:
        self.total += len(data)
        self._data += data
        if len(self._data) > self._limit:
            del self._data[: -self._limit]

    @property
    def text(self) -> str:
        return self._data.decode("utf-8", "replace")

    def captured(self) -> str:
        """Return the buffered text.

        If the start of the stream was dropped, begin with a note such as "Captured 10 of 50 bytes".
        """
        if self.total <= self._limit:
            return self.text
        return f"Captured {self._limit} of {self.total} bytes\n...\n{self.text}"


def truncate(text: str, limit: int) -> str:
    """Return the first `limit` bytes of `text`. If that cuts the text, append a note with its original size."""
    data = text.encode("utf-8", "replace")
    if len(data) <= limit:
        return text
    return f"{data[:limit].decode('utf-8', 'ignore')} ... (captured {limit} of {len(data)} bytes)"
