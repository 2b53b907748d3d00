"""Stop and start of the replaced servers, by the operator or by the operator's shell commands."""

import shlex
import subprocess
from collections.abc import Callable, Sequence
from typing import NamedTuple

from discovery.cli.errors import CommandError

from .new_server import NewServer
from .polling import is_closed
from .report import print_detail


class OldServer(NamedTuple):
    """Server of the replaced product. It counts as stopped when `address`, the port for its peers, is closed."""

    name: str
    host: str
    address: str


class ServerControl(NamedTuple):
    """Shell commands for one old server, with the placeholders `{name}` and `{host}`. Empty: the operator acts."""

    program: str
    stop_command: str
    start_command: str
    new_server: NewServer

    def stop(self, servers: Sequence[OldServer], consequence: str) -> None:
        """Have the servers stopped, and wait for it. Raises `CommandError`."""
        if servers:
            self.request_stop(servers, consequence)
            self.wait_for_stop(servers)

    def request_stop(self, servers: Sequence[OldServer], consequence: str) -> None:
        """Run the command, or tell the operator to act and what follows from it. Raises `CommandError`."""
        where = f"{self.program} on {format_servers(servers)}"
        print_detail(f"Stopping {where}." if self.stop_command else f"NOW STOP {where}. {consequence}")
        if self.stop_command and (failed := _run_for_each(self.stop_command, servers)):
            raise CommandError(f"-stop-command failed for {format_servers(failed)}")

    def wait_for_stop(self, servers: Sequence[OldServer], check: Callable[[], None] = lambda: None) -> None:
        """Wait until all ports are closed. `check` is called meanwhile, and may raise an error."""

        def has_stopped() -> bool:
            check()
            return all(is_closed(server.address) for server in servers)

        self.new_server.wait_until(has_stopped, f"the stop of {format_servers(servers)}", needs_operator=not self.stop_command)

    def start(self, servers: Sequence[OldServer]) -> None:
        """Start stopped servers again, or tell the operator to do so."""
        if servers and self.start_command:
            print_detail(f"Starting {self.program} on {format_servers(servers)}.")
            servers = _run_for_each(self.start_command, servers)
        if servers:
            print_detail(f"NOW START {self.program} again on {format_servers(servers)}.")


def _run_for_each(command: str, servers: Sequence[OldServer]) -> list[OldServer]:
    """Run a shell command for all servers at once, and return those for which it failed."""
    lines = (command.replace("{name}", shlex.quote(each.name)).replace("{host}", shlex.quote(each.host)) for each in servers)
    processes = [subprocess.Popen(line, shell=True, stdin=subprocess.DEVNULL) for line in lines]
    return [server for server, process in zip(servers, processes, strict=True) if process.wait()]


def format_servers(servers: Sequence[OldServer]) -> str:
    return ", ".join(f"{server.name} ({server.host})" for server in servers)
