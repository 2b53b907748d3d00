"""Delay of the signals that stop a web server.

Servers close their listeners before they call any shutdown hook of the application. So draining has to start at the signal.
"""

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import FrameType
from typing import Final

QUIT_SIGNAL: Final[int] = getattr(signal, "SIGQUIT", 3)
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, QUIT_SIGNAL)
_STOP_SIGNALS_TO_ZERO: Final = bytes.maketrans(bytes(_STOP_SIGNALS), bytes(len(_STOP_SIGNALS)))
_RELEASED: Final = b"\xff"
"""Byte that marks the end of the delay among the signal numbers. The thread that reads them may run much later."""


class SignalDelay:
    """Handlers that pass stop signals to `notify` instead of the server, until `release`. `notify` must be reentrant.

    It has no effect if it is created outside the main thread, where servers handle no signals, or without POSIX signals.
    """

    def __init__(self, notify: Callable[[int], None]) -> None:
        self._notify = notify
        self._process_id = os.getpid()
        self._is_delaying = True
        self._wakeup_descriptors: list[int] = []
        if os.name != "posix":
            return
        self._install()
        # With `--preload`, Gunicorn's master replaces the handlers after it has loaded the application, and then forks.
        os.register_at_fork(after_in_parent=self._install)

    def release(self, numbers: Iterable[int]) -> None:
        """End the delay, and send the signals `numbers` to the server. Zeros are left out."""
        self._is_delaying = False
        for descriptor in self._wakeup_descriptors:
            os.write(descriptor, _RELEASED)
        for number in filter(None, numbers):
            # Not `pthread_kill`: gevent replaces the IDs of threads.
            os.kill(os.getpid(), number)

    def _is_active(self) -> bool:
        # A forked process inherits the handlers, but not the thread that would release the signal.
        return self._is_delaying and os.getpid() == self._process_id

    def _is_installed(self, handler: object) -> bool:
        return isinstance(handler, _Handler) and (handler.delay is self or self._is_installed(handler.previous))

    def _install(self) -> None:
        if not self._is_active() or threading.current_thread() is not threading.main_thread():
            return
        is_changed = False
        for number in _STOP_SIGNALS:
            previous = signal.getsignal(number)
            if previous not in (None, signal.SIG_IGN) and not self._is_installed(previous):
                signal.signal(number, _Handler(self, previous))
                is_changed = True
        # Event loops do not learn of signals from a handler, but from the wakeup descriptor.
        if is_changed and (target := signal.set_wakeup_fd(-1)) != -1:
            reader, writer = socket.socketpair()
            writer.setblocking(False)
            self._wakeup_descriptors.append(descriptor := writer.detach())
            if not self._is_delaying:
                os.write(descriptor, _RELEASED)
            signal.set_wakeup_fd(descriptor)
            threading.Thread(target=self._forward_wakeups, args=(reader, target), name="discovery-signals", daemon=True).start()

    def _forward_wakeups(self, reader: socket.socket, target: int) -> None:
        reader.setblocking(True)
        is_released = False
        while number := reader.recv(1):
            if number == _RELEASED:
                is_released = True
                continue
            # A zero wakes an event loop without any other effect. A full buffer wakes it too.
            with suppress(OSError):
                os.write(target, number if is_released else number.translate(_STOP_SIGNALS_TO_ZERO))


class _Handler:
    def __init__(self, delay: SignalDelay, previous: object) -> None:
        self.delay = delay
        self.previous = previous

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self.delay._is_active():
            self.delay._notify(number)
        elif callable(self.previous):
            self.previous(number, frame)
        else:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
