"""`discovery doctor` in virtual time, where it sees the links and the disk of one agent's machine."""

import errno
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from discovery.features.diagnostics import blocking_calls, connections
from discovery.features.diagnostics.doctor import clocks, findings, gossip, lookup, resources, services, target
from discovery.tasks import runtime
from tests.framework.agents import Agent, current_back_end

from .agents import _WaitingSocket, current_links, disk_of


def _create_socket_module(agent: Agent) -> SimpleNamespace:
    """Return a replacement for the module `socket` whose traffic has the faults of the agent's links."""
    find_link = current_links()._find_link

    def is_lost(peer: tuple[str, int], data: bytes) -> bool:
        host, port = peer
        return find_link(agent.address, host, port).drops(data) or find_link(host, agent.address, port).drops(b"")

    class LinkedSocket(_WaitingSocket):
        def sendto(self, data: Any, *rest: Any) -> int:
            (peer,) = rest
            is_dropped = is_lost(peer, data) or find_link(agent.address, *peer).state == "cut"
            return len(data) if is_dropped else super().sendto(data, peer)

        def sendall(self, data: Any, flags: int = 0) -> None:
            if not is_lost(self.getpeername(), data):
                super().sendall(data, flags)

    def connect(peer: tuple[str, int], timeout: float) -> socket.socket:
        link = find_link(agent.address, *peer)
        if link.state == "cut":
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        if is_lost(peer, b"") or not link.is_accepting:
            current_back_end().sleep(timeout)
            raise TimeoutError("timed out")
        connection = LinkedSocket(fileno=socket.create_connection(peer, timeout).detach())
        connection.settimeout(timeout)
        return connection

    return SimpleNamespace(**vars(socket) | {"socket": LinkedSocket, "create_connection": connect})


@contextmanager
def on_machine_of(agent: Agent) -> Iterator[None]:
    """Let `doctor` run in this process as on the agent's machine. With real processes, change nothing."""
    back_end = current_back_end()
    if not back_end.is_virtual:
        yield
        return
    disk = disk_of(agent)
    clock = SimpleNamespace(monotonic=back_end.now, sleep=back_end.sleep, time=runtime.time)
    sockets = _create_socket_module(agent)

    def measure_usage(directory: Path) -> SimpleNamespace:
        free, total = disk.measure_space(directory)
        return SimpleNamespace(free=free, total=total)

    with ExitStack() as stack:
        for module in (clocks, findings, services, target):
            stack.enter_context(mock.patch.object(module, "time", clock))
        for module in (connections, gossip, lookup):
            stack.enter_context(mock.patch.object(module, "socket", sockets))
        stack.enter_context(mock.patch.object(resources, "_is_hung", return_value=disk.is_hanging))
        stack.enter_context(mock.patch.object(resources, "_measure_fsync_ms", return_value=disk.draw_write_seconds() * 1000))
        stack.enter_context(mock.patch.object(resources, "shutil", SimpleNamespace(disk_usage=measure_usage)))
        threads = back_end.create_executor(512)
        stack.enter_context(mock.patch.object(blocking_calls, "_THREADS", threads))
        with threads:
            yield
