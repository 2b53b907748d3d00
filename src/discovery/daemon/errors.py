"""Errors that keep the agent from starting."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_ADVICE: Final[dict[int | None, str]] = {
    errno.EADDRINUSE: '. Is an agent running already? "ss -tulpn" shows the process. Stop it, or change the port. '
    '"discovery doctor" with the same options checks all ports',
    errno.EADDRNOTAVAIL: '. Configure an address of this machine. "discovery doctor" with the same options checks all of them',
}


class StartFailed(Exception):
    """Failed start of the agent. The text names the part that failed and the reason."""


@contextmanager
def opening(listener: str) -> Iterator[None]:
    """Raise `StartFailed` if the code within this context cannot open the listener named `listener`."""
    try:
        yield
    except OSError as error:
        raise StartFailed(f"can't open {listener}: {error.strerror or error}{_ADVICE.get(error.errno, '')}") from None
