"""Network namespaces for test processes, so that tests with the same addresses and ports can run at the same time."""

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator

_CLONE_NEWNET = 0x40000000
_OUTER_NAMESPACE = "DISCOVERY_TESTS_OUTER_NAMESPACE"
"""Environment variable with the path of the namespace in which the test run began."""
_libc = ctypes.CDLL(None, use_errno=True)


def _check(status: int) -> None:
    if status != 0:
        raise OSError(ctypes.get_errno(), "cannot change the network namespace")


def isolate_process() -> None:
    """Move the calling thread, and all that it starts later, into a new namespace with only a loopback interface."""
    os.environ[_OUTER_NAMESPACE] = f"/proc/{os.getppid()}/ns/net"
    _check(_libc.unshare(_CLONE_NEWNET))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


@contextlib.contextmanager
def moved_into(path: str) -> Iterator[None]:
    """Move the calling thread into the namespace at `path` for the duration of the block."""
    with open("/proc/thread-self/ns/net") as previous, open(path) as target:
        _check(_libc.setns(target.fileno(), _CLONE_NEWNET))
        try:
            yield
        finally:
            _check(_libc.setns(previous.fileno(), _CLONE_NEWNET))


@contextlib.contextmanager
def as_user(user: int) -> Iterator[None]:
    """Let the sockets that the calling thread creates in the block belong to this user. Firewall rules can match it."""
    previous = _libc.setfsuid(user)
    try:
        yield
    finally:
        _libc.setfsuid(previous)


def package_registries() -> contextlib.AbstractContextManager[None]:
    """Return a context in which new programs can download packages. They cannot reach the agents of the test."""
    outer = os.environ.get(_OUTER_NAMESPACE)
    return moved_into(outer) if outer else contextlib.nullcontext()
