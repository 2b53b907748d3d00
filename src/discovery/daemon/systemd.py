"""Notifications about the state of the agent for systemd.

Source: sd_notify(3).
"""

import logging
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager

from discovery.telemetry import fields

_log = logging.getLogger(__name__)


class SystemdNotifier:
    """Sender of notifications. It does nothing unless the agent runs in a unit that expects them."""

    def __init__(self) -> None:
        # Script checks and handlers must not inherit the variable, or they would send notifications for this unit.
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        self._is_ready = False
        self._is_stopping = False

    @property
    def is_enabled(self) -> bool:
        return bool(self._address)

    def report_ready(self) -> None:
        self._is_ready = True
        self._send("READY=1")

    @contextmanager
    def report_reload(self) -> Iterator[None]:
        """Report the beginning and the end of a reload. After a failed reload, the agent is ready too."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
        try:
            yield
        finally:
            self._send("READY=1")

    def report_stopping(self) -> None:
        self._send("STOPPING=1")
        self._is_stopping = True

    def _send(self, message: str) -> None:
        # A reload during the start or the shutdown must not report the agent as ready.
        if not self.is_enabled or not self._is_ready or self._is_stopping:
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto(message.encode(), address)
        except OSError as error:
            _log.warning("cannot notify systemd, check NOTIFY_SOCKET", extra=fields(socket=self._address, error=error))
