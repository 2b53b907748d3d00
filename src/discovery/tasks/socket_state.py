"""Checks of a connection's state in the kernel, which the event loop has not seen yet."""

import select
import socket
import struct
import sys
from typing import Final

_LAST_DATA_RECEIVED: Final = struct.Struct("52xI")
"""Field `tcpi_last_data_recv` of Linux's `struct tcp_info`, in milliseconds."""


def is_quiet(connection: socket.socket) -> bool:
    """Return whether the kernel has no unread data for `connection`, and its send buffer is not full."""
    poll = select.poll()
    poll.register(connection, select.POLLIN | select.POLLOUT)
    return [events for _, events in poll.poll(0)] == [select.POLLOUT]


def is_closed_by_peer(sock: socket.socket) -> bool:
    """Return whether the peer has closed the connection, even if the socket still has unread data.

    This uses `poll`, because `recv` reports the end of a connection only after all data has been read.
    """
    poll = select.poll()
    # Only Linux has this event. Errors and resets are reported in any case.
    poll.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poll.poll(0))


def measure_data_age(sock: socket.socket) -> float:
    """Return the seconds since the kernel last received data for `sock`, or 0 if it does not tell."""
    if sys.platform != "linux" or sock.family == socket.AF_UNIX:
        return 0.0
    (milliseconds,) = _LAST_DATA_RECEIVED.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECEIVED.size))
    return float(milliseconds) / 1000
