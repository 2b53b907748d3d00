"""The new server on this machine: its process and its data directory."""

import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.cli.client import CommandAdvisor
from discovery.cli.errors import CommandError
from discovery.config.options import Options

from .polling import TIMEOUT_SECONDS, wait_until
from .server_process import Overrides

_SHOWN_LOG_LINES: Final = 10


class NewServer:
    """Server that runs in the background, with the flags `arguments` of `agent`. `client` reaches it at `socket_path`."""

    def __init__(self, options: Options, arguments: Sequence[str], socket_path: Path, token: str = "") -> None:
        self.name = options.node_name
        self._arguments = arguments
        self._data_dir = Path(options.data_dir)
        self.log_file = self._data_dir / "agent.log"
        self.client = Client(
            Endpoint(socket_path=str(socket_path), authority="new-server", token=token),
            timeout_seconds=TIMEOUT_SECONDS,
            advisor=CommandAdvisor(),
        )
        self._directories = [Path(each) for each in (options.data_dir, options.etcd.wal_dir) if each]
        self._foreign_paths = {path for each in self._directories for path in each.glob("*")}
        self._processes: list[subprocess.Popen[bytes]] = []
        """The running server, then a process that waits to replace it on other ports."""

    @property
    def pid(self) -> int:
        return self._processes[0].pid

    def wait_until(self, is_done: Callable[[], object], what: str, *, needs_operator: bool = False) -> None:
        """Wait like `polling.wait_until`, but fail if the server ends."""

        def check() -> object:
            if any(process.poll() is not None for process in self._processes):
                raise CommandError("\n".join(("the new server has exited:", *self._read_log().splitlines()[-_SHOWN_LOG_LINES:])))
            return is_done()

        wait_until(check, what, needs_operator=needs_operator)

    def has_leader(self) -> bool:
        return bool(self.client.get("/v1/status/leader").json())

    def list_peers(self) -> list[str]:
        """Return the Raft addresses of all new servers."""
        return sorted(self.client.get("/v1/status/peers").json() or ())

    def remove(self) -> None:
        """Stop the server, and delete what it has added to its directories."""
        if not self._processes:
            return
        while self._processes:
            self._kill_running()
        for path in {path for each in self._directories for path in each.glob("*")} - self._foreign_paths:
            # etcd's log directory has no subdirectories, and etcd continues to add files to it.
            if path.parent == self._data_dir or path.suffix not in (".wal", ".tmp"):
                delete_path(path)

    def _create_data_dir(self) -> None:
        self._data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)

    def _spawn(self) -> None:
        """Start a process, which waits for `_release`."""
        command = [sys.executable, "-P", "-m", "discovery", "migrate", "run-server", *self._arguments]
        with self.log_file.open("ab") as log:
            self._processes.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)
            )

    def _release(self, overrides: Overrides) -> None:
        pipe = self._processes[0].stdin
        assert pipe is not None
        with pipe:
            pipe.write(msgspec.json.encode(overrides))

    def _kill_running(self) -> None:
        """End the server at once. All that it has acknowledged is on disk, and it must not leave the cluster."""
        with self._processes.pop(0) as process:
            process.kill()

    def _read_log(self) -> str:
        return self.log_file.read_text(errors="replace")


def delete_path(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
