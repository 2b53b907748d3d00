"""Steps of a migration after the checks, and how they are undone."""

import signal
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Protocol

from discovery.api_client.client import RequestError
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.cli.errors import CommandError

from .decision import Decision, DecisionChannel
from .new_server import NewServer
from .report import print_detail, print_step

FAILURES: Final = (CommandError, RequestError, RequestFailed, InvalidRequest, OSError)


class Source(Protocol):
    """The cluster that is replaced, and its part of each step. Methods raise the errors in `FAILURES`."""

    program: str
    size: int
    """Number of the new servers."""
    repair_advice: str
    """What the operator does if the switch fails."""

    def start_server(self) -> None:
        """Start the new server on this machine, without serving clients."""

    def admit_servers(self) -> None:
        """Let the new cluster, which has a leader, accept all its servers."""

    def find_coordinator(self, peers: Sequence[str]) -> tuple[str, bool]:
        """Return the address of the coordinator's server, and whether it is that of this run. `peers` are all new servers."""

    def copy(self) -> float:
        """Copy the data while the old servers work, and return the seconds that the final copy will take."""

    def stop(self, channel: DecisionChannel) -> None:
        """Run the steps 4 and 5 at the coordinator: end the writes, copy the last changes, and have the old servers stopped."""

    def follow(self, channel: DecisionChannel) -> Decision:
        """Wait for the coordinator, and return its last decision."""

    def undo(self, *, is_coordinator: bool) -> None:
        """Let the old servers work again. The other runs are told meanwhile."""

    def switch(self, channel: DecisionChannel, *, is_coordinator: bool) -> None:
        """Let the new server serve the clients. The coordinator publishes `SWITCH`, and every run confirms it."""


class Migration:
    """One run of the command. `is_confirmed`: the operator is not asked before the old servers stop."""

    def __init__(self, source: Source, server: NewServer, *, is_confirmed: bool) -> None:
        self._source = source
        self._server = server
        self._is_confirmed = is_confirmed
        self._is_coordinator = False

    def run(self) -> None:
        """Run the steps 2 to 5. Raises `CommandError`."""
        program = self._source.program
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)
        try:
            self._prepare()
        except (*FAILURES, KeyboardInterrupt) as error:
            _ignore_interrupts()
            self._undo()
            reason = str(error) or "interrupted"
            raise CommandError(f"{reason}\nThe migration is undone. {program}'s data is unchanged.") from None
        _ignore_interrupts()
        try:
            self._source.switch(self._channel, is_coordinator=self._is_coordinator)
            if self._is_coordinator:
                self._channel.clear()
        except FAILURES as error:
            raise CommandError(
                f"{error}\n{program} is stopped, and the new servers have all its data: do not start it again. "
                f"Read {self._server.log_file}, {self._source.repair_advice}."
            ) from None

    def _prepare(self) -> None:
        self._start_cluster()
        if self._is_coordinator:
            self._coordinate()
        elif self._source.follow(self._channel) is Decision.UNDO:
            self._channel.confirm()
            raise CommandError("the coordinator has cancelled the migration")

    def _start_cluster(self) -> None:
        source = self._source
        server = self._server
        print_step(2, f"Start the new servers alongside {source.program}")
        source.start_server()
        print_detail(f"{server.name} logs to {server.log_file}. Press Ctrl-C to undo the migration.")
        if source.size > 1:
            print_detail(f"Waiting for {source.size} servers. NOW RUN this command for each of the others, on its machine.")
        server.wait_until(server.has_leader, "the other servers", needs_operator=True)
        source.admit_servers()
        server.wait_until(lambda: len(server.list_peers()) >= source.size, "the other servers", needs_operator=True)
        peers = server.list_peers()
        self._channel = DecisionChannel(server, server.name, peers)
        coordinator, self._is_coordinator = source.find_coordinator(peers)
        if not self._is_coordinator:
            print_detail(
                f"The command for {coordinator} coordinates the steps 3 and 4. Continue there, and leave this one running."
            )

    def _coordinate(self) -> None:
        program = self._source.program
        print_step(3, f"Copy the data while {program} continues to work")
        print_detail(f"Done. The final copy will take about {self._source.copy():.1f} s, in which clients cannot write.")
        if not self._is_confirmed:
            print_detail(f'Type "yes" to replace {program} now. Anything else undoes the migration.')
            if sys.stdin.readline().strip() != "yes":
                raise CommandError("not confirmed")
        self._source.stop(self._channel)

    def _undo(self) -> None:
        try:
            # At the same time: the other runs may have to start old servers, and a failed new cluster must not delay the old one.
            with ThreadPoolExecutor(1) as thread:
                if self._is_coordinator:
                    thread.submit(self._notify_of_undo)
                self._source.undo(is_coordinator=self._is_coordinator)
        finally:
            self._server.remove()

    def _notify_of_undo(self) -> None:
        try:
            self._channel.publish(Decision.UNDO)
            self._channel.confirm()
        except FAILURES as error:
            print_detail(f"The command for the other new servers was not notified ({error}). Press Ctrl-C there.")


def _ignore_interrupts() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        # With SIG_IGN, the servers that are started from here on would ignore these signals too.
        signal.signal(number, lambda _number, _frame: None)
