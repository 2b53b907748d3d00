"""What an event loop learns of delayed signals."""

import subprocess
import sys

# In a process of its own, because the handlers and the thread last until the exit.
_LATE_THREAD = """
import signal, socket, threading
from unittest import mock
from discovery_client.signals import SignalDelay

loop, wakeup = socket.socketpair()
wakeup.setblocking(False)
signal.set_wakeup_fd(wakeup.fileno())
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda *_: None)
delayed = []
with mock.patch.object(threading.Thread, "start", autospec=True) as start:
    delay = SignalDelay(delayed.append)
signal.raise_signal(signal.SIGTERM)
delay.release(delayed)
signal.raise_signal(signal.SIGUSR1)
start.call_args.args[0].start()
for number in iter(lambda: loop.recv(1)[0], signal.SIGUSR1):
    if number:
        print(signal.Signals(number).name)
"""


def test_signal_arrives_once_if_the_forwarding_thread_runs_only_after_the_release() -> None:
    assert subprocess.check_output([sys.executable, "-c", _LATE_THREAD], text=True).split() == ["SIGTERM"]
