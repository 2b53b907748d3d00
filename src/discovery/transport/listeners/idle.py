"""Detection of connections that can be closed without losing data."""

import select
import socket


def is_quiet(connection: socket.socket) -> bool:
    """Return whether the kernel has no unread data for `connection`, and its send buffer is not full."""
    poll = select.poll()
    poll.register(connection, select.POLLIN | select.POLLOUT)
    return [events for _, events in poll.poll(0)] == [select.POLLOUT]
