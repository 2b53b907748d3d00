"""The server's side of one range process: supervising it, passing connections to it, and executing its main group calls."""

import asyncio
import logging
import socket
from contextlib import suppress
from typing import Final

from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.daemon.children import private_http
from discovery.daemon.children.channel import Channel
from discovery.daemon.children.supervisor import Supervisor
from discovery.features.ranges import PROCESS_RESTARTS
from discovery.server.context import ServerContext
from discovery.tasks import BackgroundTasks, cancel_task
from discovery.telemetry import fields
from discovery.wire import go_msgpack

from .calls import encode_error
from .measurements import record_measurement
from .messages import (
    Assignment,
    Call,
    Cancel,
    Measurement,
    MemoryReport,
    Outcome,
    Ready,
    Reports,
    ReportsWanted,
    Settings,
    ToServer,
)

_log = logging.getLogger(__name__)

_REPORT_SECONDS: Final = 1.0


class RangeProcess:
    """Handle for one of a server's range processes. The process runs for as long as `run` does."""

    def __init__(self, server: ServerContext, number: int, settings: Settings, assignment: Assignment) -> None:
        self._server = server
        self._number = number
        self._settings = settings
        self._assignment = assignment
        self._channel: Channel | None = None
        self._inherited: list[socket.socket] = []
        self._sender: socket.socket
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._reports: asyncio.Future[Reports] | None = None
        """Pending reply to `ReportsWanted`, if any."""

    async def run(self) -> None:
        """Keep the process running. On cancellation, stop the process and wait for it to exit."""
        self._create_sockets()
        supervisor = Supervisor(f"ranges-{self._number}", str(__package__), self._inherited, self._serve)
        try:
            await supervisor.run(self._server.metrics.counter(PROCESS_RESTARTS))
        finally:
            self._sender.close()
            self._inherited[0].close()

    def update(self, settings: Settings, assignment: Assignment) -> None:
        if self._channel is not None:
            if settings != self._settings:
                self._channel.send(settings)
            if assignment != self._assignment:
                self._channel.send(assignment)
        self._settings = settings
        self._assignment = assignment

    async def collect_reports(self) -> Reports | None:
        """Return the state of the replicas, or None if the process does not reply soon."""
        if self._channel is None:
            return None
        if self._reports is None:
            self._reports = asyncio.get_running_loop().create_future()
            self._channel.send(ReportsWanted())
        with suppress(TimeoutError):
            return await asyncio.wait_for(asyncio.shield(self._reports), _REPORT_SECONDS)
        return None

    async def may_have_views(self) -> bool:
        """Return whether a backup may still need the process. Assume so if the process is running but does not reply in time."""
        reports = await self.collect_reports()
        return reports.has_views if reports else self._channel is not None

    def _create_sockets(self) -> None:
        """Create a new socket pair for the next start. With a reused pair, connections would queue up for a dead process."""
        receiver, self._sender = private_http.create_pair()
        self._sender.setblocking(False)
        self._inherited[:] = [receiver]

    async def _serve(self, channel: Channel) -> None:
        self._inherited[0].close()
        self._channel = channel
        tasks = BackgroundTasks()
        channel.send(self._settings)
        channel.send(self._assignment)
        try:
            async for message in channel.receive(ToServer):
                match message:
                    case Ready():
                        self._server.hooks.child_processes[self._number] = self._pass_connection
                    case Reports() if self._reports is not None:
                        self._reports.set_result(message)
                        self._reports = None
                    case Measurement():
                        record_measurement(self._server.metrics, self._number, message)
                    case MemoryReport():
                        channel.send(MemoryReport(self._server.memory.exchange(f"range_process_{self._number}", message.use)))
                    case Call():
                        self._calls[message.number] = tasks.spawn(self._execute(channel, message))
                    case Cancel():
                        cancel_task(self._calls.pop(message.number, None))
        finally:
            self._server.hooks.child_processes.pop(self._number, None)
            self._server.memory.others.pop(f"range_process_{self._number}", None)
            self._channel = self._reports = None
            self._calls.clear()
            self._sender.close()
            self._create_sockets()
            await tasks.cancel_all()

    def _pass_connection(self, connection: socket.socket, client_address: str) -> None:
        private_http.pass_connection(self._sender, connection, client_address)

    async def _execute(self, channel: Channel, call: Call) -> None:
        try:
            method = self._server.reader.schema.methods[call.method]
            reply = await self._server.dispatcher.call(method, go_msgpack.decode(call.request, method.request_type))
            outcome = Outcome(call.number, go_msgpack.encode(reply))
        except DiscoveryError as error:
            outcome = Outcome(call.number, error=encode_error(error), kind=error.kind)
        except Exception as error:
            _log.exception("RPC method failed with an internal error", extra=fields(method=call.method))
            outcome = Outcome(call.number, error=encode_error(RequestFailed(type(error).__name__)))
        self._calls.pop(call.number, None)
        channel.send(outcome)
