"""Ports for programs that tests start."""

import itertools
import os
import socket
from typing import Final

_FIRST: Final = 11_000
_COUNT: Final = 7000
_numbers: Final = itertools.count(os.getpid() * 500)


def free_port() -> int:
    """Return a port that is free for UDP and TCP on all addresses, and that no recent call has returned.

    It lies below the ports that the kernel chooses, so no outgoing connection takes it before the program has started.
    """
    for _ in range(_COUNT):
        port = _FIRST + next(_numbers) % _COUNT
        with socket.socket(type=socket.SOCK_DGRAM) as udp, socket.socket() as tcp:
            try:
                udp.bind(("", port))
                tcp.bind(("", port))
            except OSError:
                continue
        return port
    raise OSError(f"no port from {_FIRST} to {_FIRST + _COUNT} is free")
