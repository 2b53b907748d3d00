"""Checks of a connection's state in the kernel, which the event loop has not seen yet."""

import select
import socket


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
