"""Real web servers, and the agents with which they register."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import psutil

from tests.framework.paths import ROOT
from tests.framework.ports import free_port
from tests.framework.waiting import until

WAIT_SECONDS = 120
# No worker may be killed because the machine is slow.
UVICORN = "uvicorn --port {port} --no-access-log --timeout-worker-healthcheck 120"
GUNICORN = "gunicorn --bind 127.0.0.1:{port} --no-control-socket --timeout 120 --graceful-timeout 120"


@dataclass
class Server:
    process: subprocess.Popen[bytes]
    port: int

    def read_process_id(self) -> int:
        with urlopen(Request(f"http://127.0.0.1:{self.port}/", headers={"Host": "app.test"}), timeout=WAIT_SECONDS) as response:
            return int(response.read())

    def has_connections(self) -> bool:
        """Return whether a worker has accepted a connection that it has not closed yet."""
        workers = psutil.Process(self.process.pid).children()
        return any(each.raddr and each.laddr.port == self.port for worker in workers for each in worker.net_connections("tcp"))

    def signal_all(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def stop(self) -> None:
        self.process.terminate()
        # Uvicorn ends with the signal that it has received.
        assert self.process.wait(WAIT_SECONDS) in (0, -signal.SIGTERM)


@contextmanager
def run_server(command: str, directory: Path, environment: Mapping[str, str]) -> Iterator[Server]:
    """Run a Python module in a process group of its own. `command` may contain `{port}`."""
    port = free_port()
    # A test run in the background ignores SIGINT, and its children would inherit that.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    process = subprocess.Popen(
        [sys.executable, "-m", *command.format(port=port).split()],
        cwd=ROOT,
        env={**os.environ, **environment, "PORT": str(port), "TMPDIR": str(directory)},
        start_new_session=True,
    )
    signal.signal(signal.SIGINT, previous)
    server = Server(process, port)
    try:
        yield server
    finally:
        server.signal_all(signal.SIGKILL)
        process.wait()


def wait_for(probe: Any, what: str) -> Any:
    return until(probe, what, WAIT_SECONDS)
