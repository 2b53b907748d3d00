"""Links between virtual agents, which a test can cut, silence and delay.

A link is one direction between two addresses, so its state remains when an agent restarts. The agents use real sockets. What
they send on a slow or silent link waits here, and then enters the same socket. Connections of the test itself have no link.
"""

import asyncio
import contextlib
import ctypes
import errno
import heapq
import itertools
import math
import os
import socket
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal
from unittest import mock

from tests.framework.agents import SERF_PORT, SERVER_PORT, Agent

from .event_loop import VirtualTimeLoop, send_without_delay

Agents = Agent | Iterable[Agent]

_BUFFER_BYTES: Final = 4 << 20
"""Data of a connection that may wait for its link before the sender must wait too. Linux has the same limit by default."""
_CONNECT_RETRY_SECONDS: Final = 1.0
_PORTS: Final = (SERF_PORT, SERVER_PORT, 0)
"""Ports that have links of their own. 0 stands for all others."""
_RAW: Final = socket.SocketType
"""Base class of `socket.socket`, which has the original methods."""
_LIBC: Final = ctypes.CDLL(None)


@dataclass
class _Link:
    state: Literal["open", "cut", "silent"] = "open"
    delay_seconds: float = 0.0
    max_bytes: float = math.inf
    is_accepting: bool = True

    def drops(self, item: object) -> bool:
        return self.state == "silent" or (isinstance(item, bytes | bytearray | memoryview) and len(item) > self.max_bytes)

    def heal(self) -> None:
        self.state = "open"
        self.max_bytes = math.inf
        self.is_accepting = True


def _reset(connection: socket.socket) -> None:
    """Let both ends fail with ECONNRESET. Linux does this for the address family AF_UNSPEC, which Python does not accept."""
    _LIBC.connect(connection.fileno(), bytes(16), 16)


class _Sender:
    """One direction of a TCP connection. `opened_on` is the link from the agent that has connected."""

    def __init__(self, loop: VirtualTimeLoop, connection: socket.socket, link: _Link, opened_on: _Link) -> None:
        self.loop, self.connection, self.link, self.opened_on = loop, connection, link, opened_on
        self.queue: deque[tuple[float, memoryview | Callable[[socket.socket], object]]] = deque()
        """Time of arrival, and data or an operation such as `shutdown`."""
        self.size = 0
        self.has_timed_out = False
        self._duplicate: socket.socket | None = None

    def is_direct(self, data: object = None) -> bool:
        return not (self.queue or self.link.delay_seconds or self.link.drops(data))

    def put(self, now: float, item: memoryview | Callable[[socket.socket], object]) -> None:
        # The duplicate keeps the connection open, so that the peer learns of a `close` only through the link.
        self._duplicate = self._duplicate or self.connection.dup()
        self.queue.append((now + self.link.delay_seconds, item))
        self.size += len(item) if isinstance(item, memoryview) else 0

    def find_due(self) -> float:
        """Return the time at which the first item arrives. If it is dropped, return the end of TCP_USER_TIMEOUT (RFC 5482)."""
        assert self._duplicate
        due, item = self.queue[0]
        if not self.link.drops(item):
            return due
        milliseconds = self._duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        return due + milliseconds / 1000 if milliseconds and isinstance(item, memoryview) else math.inf

    def deliver(self, now: float) -> None:
        assert self._duplicate
        if self.link.drops(self.queue[0][1]):
            # The sender sees the end of the connection now, and the receiver when the link works again.
            with contextlib.suppress(OSError):
                self._duplicate.shutdown(socket.SHUT_RD)
            self.queue, self.size, self.has_timed_out = deque([(now, _reset)]), 0, True
            return
        try:
            while self.queue and self.queue[0][0] <= now and not self.link.drops(self.queue[0][1]):
                due, item = self.queue[0]
                if isinstance(item, memoryview):
                    sent = self._duplicate.send(item)
                    self.size -= sent
                    if sent < len(item):
                        self.queue[0] = (due, item[sent:])
                        return
                else:
                    item(self._duplicate)
                self.queue.popleft()
        except BlockingIOError:
            return
        except OSError:
            # The peer has reset the connection. The agent sees this on its own socket.
            self.queue.clear()
        if not self.queue:
            self.discard()

    def reset(self) -> None:
        _reset(self._duplicate or self.connection)
        self.discard()

    def discard(self) -> None:
        if self._duplicate:
            self._duplicate.close()
        self.queue, self.size, self._duplicate = deque(), 0, None


class Links:
    """Links of a `VirtualBackEnd`. Each fault applies to all links from `sources` to `targets` and, if `both_ways`, back.

    With `port`, it affects only gossip (`SERF_PORT`), or only Raft and RPC (`SERVER_PORT`).
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._links: defaultdict[tuple[str, str, int], _Link] = defaultdict(_Link)
        self._addresses: dict[asyncio.AbstractEventLoop | None, str] = {}
        self._senders: dict[socket.socket, _Sender] = {}
        self._waiting: dict[_Sender, None] = {}
        self._unaccepted: dict[tuple[object, object], tuple[_Link, _Link]] = {}
        self._passed: dict[int, tuple[_Link, _Link]] = {}
        """Links of the connections that are on their way to a child process, by inode."""
        self._datagrams: list[tuple[float, int, _Link, Callable[[], object]]] = []
        self._numbers = itertools.count()

    # --- Faults ------------------------------------------------------------------------------------------------------

    def cut(self, sources: Agents, targets: Agents, *, both_ways: bool = True, port: int | None = None) -> None:
        """Reset and refuse the connections that `sources` open to `targets`, and drop their datagrams, as a firewall does."""
        for link in self._select(sources, targets, both_ways, port):
            link.state = "cut"
        for sender in [*self._senders.values(), *self._waiting]:
            if sender.opened_on.state == "cut":
                sender.reset()
                sender.link = sender.opened_on = _Link()
        self._update_waiting()

    def silence(self, sources: Agents, targets: Agents, *, both_ways: bool = True, port: int | None = None) -> None:
        """Let nothing arrive, without an error. Datagrams are lost. Data and new connections wait for `heal` or a timeout."""
        for link in self._select(sources, targets, both_ways, port):
            link.state = "silent"

    def limit_size(
        self, sources: Agents, targets: Agents, max_bytes: int, *, both_ways: bool = True, port: int | None = None
    ) -> None:
        """Drop larger packets, as a wrong MTU does. A connection is silent from its first larger write on."""
        for link in self._select(sources, targets, both_ways, port):
            link.max_bytes = max_bytes

    def block_new_connections(self, sources: Agents, targets: Agents, *, port: int | None = None) -> None:
        """Let the attempts of `sources` to connect time out, as a full conntrack table does. Open connections keep working."""
        for link in self._select(sources, targets, False, port):
            link.is_accepting = False

    def delay(self, sources: Agents, targets: Agents, seconds: float, *, both_ways: bool = True, port: int | None = None) -> None:
        """Let all that is sent from now on take `seconds` in each direction. A new connection takes one round trip."""
        for link in self._select(sources, targets, both_ways, port):
            link.delay_seconds = seconds

    def heal(self, sources: Agents, targets: Agents, *, both_ways: bool = True, port: int | None = None) -> None:
        """End the faults. Delays remain."""
        for link in self._select(sources, targets, both_ways, port):
            link.heal()

    def heal_all(self) -> None:
        """End the faults of all links. Delays remain."""
        for link in self._links.values():
            link.heal()

    def find_round_trip(self, source: Agent, target: Agent, port: int) -> float:
        """Return the seconds from one agent to another and back, or infinity if either direction is cut or silent."""
        links = self._select(source, target, True, port)
        return sum(link.delay_seconds if link.state == "open" else math.inf for link in links)

    def can_connect(self, source: Agent, target: Agent, port: int) -> bool:
        """Return whether one agent can open a connection to a port of another."""
        link, back = self._find_link(source.address, target.address, port), self._find_link(target.address, source.address, port)
        return link.state == "open" and link.is_accepting and back.state != "silent"

    def _select(self, sources: Agents, targets: Agents, both_ways: bool, port: int | None) -> Iterator[_Link]:
        for source, target in itertools.product(*([each] if isinstance(each, Agent) else each for each in (sources, targets))):
            if source.address != target.address:
                for each in _PORTS if port is None else (port,):
                    yield self._find_link(source.address, target.address, each)
                    if both_ways:
                        yield self._find_link(target.address, source.address, each)

    def _find_link(self, source: str, target: str, port: int) -> _Link:
        return self._links[source, target, port if port in _PORTS else 0]

    # --- Interface for the back end ----------------------------------------------------------------------------------

    def attach(self, loop: VirtualTimeLoop, address: str) -> None:
        """Send the traffic of a loop over the links of `address`, whatever address its sockets are bound to."""
        self._addresses[loop] = address
        vars(loop)["sock_connect"] = partial(self._connect, loop)

    def disconnect(self, loop: VirtualTimeLoop) -> None:
        """End the connections of a loop, as the death of a process does. Each peer learns of it through its link."""
        del self._addresses[loop]
        own = [sender for sender in self._senders.values() if sender.loop is loop]
        for sender in own:
            with contextlib.suppress(OSError):
                self._shutdown(sender.connection, socket.SHUT_RDWR)
            del self._senders[sender.connection]
        loop.disconnect(keep={sender.connection.fileno() for sender in own})

    def deliver(self) -> None:
        """Pass on all that has arrived by now."""
        now = self._now()
        while self._datagrams and self._datagrams[0][0] <= now:
            _, _, link, send = heapq.heappop(self._datagrams)
            if link.state == "open":
                # The datagram is lost if the socket of the sender is closed by now.
                with contextlib.suppress(OSError):
                    send()
        if arrived := [sender for sender in self._waiting if sender.find_due() <= now]:
            for sender in arrived:
                sender.deliver(now)
            self._update_waiting()

    def find_due(self) -> float:
        """Return the next time at which something arrives. Data that is overdue waits until its receiver reads."""
        now, times = self._now(), [sender.find_due() for sender in self._waiting]
        return min([*(due for due in times if due > now), self._datagrams[0][0] if self._datagrams else math.inf])

    def clear(self) -> None:
        """Forget all faults, delays and waiting data. No agent may run."""
        for sender in self._waiting:
            sender.discard()
        for each in (self._links, self._waiting, self._unaccepted, self._passed, self._datagrams):
            each.clear()

    @contextlib.contextmanager
    def intercept_sockets(self) -> Iterator[None]:
        """Replace the methods of `socket.socket` with which asyncio and the agents accept, send and close."""
        accept, close = socket.socket.accept, socket.socket.close
        with mock.patch.multiple(
            socket.socket,
            accept=lambda listener: self._register_accepted(*accept(listener)),
            close=lambda connection: self._close(connection, close),
            shutdown=lambda *arguments: self._shutdown(*arguments),
            send=lambda *arguments: self._send(*arguments),
            sendmsg=lambda *arguments: self._send_buffers(*arguments),
            sendto=lambda *arguments: self._send_datagram(*arguments),
        ):
            try:
                yield
            finally:
                self.clear()

    # --- Sockets -----------------------------------------------------------------------------------------------------

    async def _connect(self, loop: VirtualTimeLoop, connection: socket.socket, target: Any) -> None:
        _refuse_if_disconnected()
        if connection.type != socket.SOCK_STREAM or not isinstance(target, tuple):
            await VirtualTimeLoop.sock_connect(loop, connection, target)
            return
        source, host = self._addresses[loop], _unmap(target)[0]
        link = self._find_link(source, host, target[1])
        back = self._find_link(host, source, target[1])
        if round_trip := link.delay_seconds + back.delay_seconds:
            await asyncio.sleep(round_trip)
        while link.state != "cut" and ("silent" in (link.state, back.state) or not link.is_accepting):  # noqa: ASYNC110 (as TCP does)
            await asyncio.sleep(_CONNECT_RETRY_SECONDS + round_trip)
        _refuse_if_disconnected()
        if link.state == "cut":
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"Connect call failed {target}")
        await VirtualTimeLoop.sock_connect(loop, connection, target)
        if host != source and host in self._addresses.values():
            self._senders[connection] = _Sender(loop, connection, link, link)
            self._unaccepted[_unmap(connection.getsockname()), _unmap(target)] = (back, link)

    def _register_accepted(self, connection: socket.socket, peer: Any) -> tuple[socket.socket, Any]:
        # uvloop does this for each connection, but asyncio only if the listener was created with `IPPROTO_TCP`.
        send_without_delay(connection)
        loop = asyncio._get_running_loop()
        is_linked = isinstance(loop, VirtualTimeLoop) and isinstance(peer, tuple)
        if is_linked and (links := self._unaccepted.pop((_unmap(peer), _unmap(connection.getsockname())), None)):
            assert isinstance(loop, VirtualTimeLoop)
            self._senders[connection] = _Sender(loop, connection, *links)
        return connection, peer

    def _register_passed(self, connection: socket.socket) -> _Sender | None:
        """Keep a connection on its links in the child process that has received it. The child sends first."""
        if self._passed and (links := self._passed.pop(os.fstat(connection.fileno()).st_ino, None)):
            loop = asyncio.get_running_loop()
            assert isinstance(loop, VirtualTimeLoop)
            self._senders[connection] = _Sender(loop, connection, *links)
        return self._senders.get(connection)

    def _send(self, connection: socket.socket, data: Any, *flags: int) -> int:
        _refuse_if_disconnected()
        sender = self._senders.get(connection) or self._register_passed(connection)
        if sender is None or sender.is_direct(data):
            return _RAW.send(connection, data, *flags)
        if sender.has_timed_out:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        if sender.size >= _BUFFER_BYTES:
            raise BlockingIOError
        accepted = bytes(data[: _BUFFER_BYTES - sender.size])
        self._put(sender, memoryview(accepted))
        if sender.size >= _BUFFER_BYTES:
            sender.loop.full_sockets.add(connection.fileno())
        return len(accepted)

    def _send_buffers(self, connection: socket.socket, buffers: Iterable[Any], *rest: Any) -> int:
        if not rest:
            return self._send(connection, b"".join(buffers))
        sent = _RAW.sendmsg(connection, buffers, *rest)
        descriptors = {each for _, kind, data in rest[0] if kind == socket.SCM_RIGHTS for each in data}
        for passed, sender in self._senders.items():
            if passed.fileno() in descriptors:
                self._passed[os.fstat(passed.fileno()).st_ino] = (sender.link, sender.opened_on)
        return sent

    def _shutdown(self, connection: socket.socket, how: int) -> None:
        sender = self._senders.get(connection)
        if sender and not sender.is_direct():
            self._put(sender, lambda duplicate: duplicate.shutdown(how))
        elif sender or not _is_disconnected():
            _RAW.shutdown(connection, how)

    def _close(self, connection: socket.socket, close: Callable[[socket.socket], None]) -> None:
        if sender := self._senders.pop(connection, None):
            sender.loop.full_sockets.discard(connection.fileno())
            if not sender.is_direct():
                self._put(sender, lambda _: None)
        close(connection)

    def _send_datagram(self, sender: socket.socket, data: Any, *rest: Any) -> int:
        _refuse_if_disconnected()
        source = self._addresses.get(asyncio._get_running_loop())
        link = self._find_link(source, *_unmap(rest[-1])) if source and isinstance(rest[-1], tuple) else None
        if link is not None and link.drops(data):
            return len(data)
        if link is None or (link.state == "open" and not link.delay_seconds):
            return _RAW.sendto(sender, data, *rest)
        if link.state == "open":
            send: Callable[[], object] = partial(_RAW.sendto, sender, bytes(data), *rest)
            heapq.heappush(self._datagrams, (self._now() + link.delay_seconds, next(self._numbers), link, send))
        return len(data)

    def _put(self, sender: _Sender, item: memoryview | Callable[[socket.socket], object]) -> None:
        sender.put(self._now(), item)
        self._waiting[sender] = None

    def _update_waiting(self) -> None:
        for sender in self._waiting:
            if sender.size < _BUFFER_BYTES:
                sender.loop.full_sockets.discard(sender.connection.fileno())
        self._waiting = {sender: None for sender in self._waiting if sender.queue}


def _unmap(address: tuple[Any, ...]) -> tuple[str, int]:
    """Return host and port. A socket that accepts both versions of IP has a prefix before addresses of version 4."""
    return address[0].removeprefix("::ffff:"), address[1]


def _is_disconnected() -> bool:
    loop = asyncio._get_running_loop()
    return isinstance(loop, VirtualTimeLoop) and loop.is_disconnected


def _refuse_if_disconnected() -> None:
    if _is_disconnected():
        raise BrokenPipeError(errno.EPIPE, "the agent was killed")
