"""The agent's part of the SQL port: it binds the port and supervises the SQL process. It imports none of the libraries."""

import logging
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from importlib.util import find_spec
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import expand_wildcard, join_host_port
from discovery.daemon.children import private_http
from discovery.daemon.children.channel import Channel
from discovery.daemon.children.supervisor import Supervisor
from discovery.daemon.errors import opening
from discovery.daemon.features import AgentContext
from discovery.syntax.byte_sizes import parse_size
from discovery.telemetry import fields
from discovery.transport.tls import PortableTls, TlsOptions

from . import CONNECTIONS, REQUEST_DURATION, RESTARTS
from .control import Connections, Executed, Login, Settings, ToAgent, Unwatch
from .token_watcher import TokenWatcher

_log = logging.getLogger(__name__)

_BACKLOG: Final = 1024
_SLOW_SECONDS: Final = 5.0
_VARIABLES: Final = {"DUCKDB_JE_MALLOC_CONF": "retain:false,background_thread:true"}
"""Makes DuckDB's allocator return freed memory within seconds. What it keeps would count toward the limit of the process."""

# The start and `validate` import this module to learn whether the extra is installed.
for _library in ("duckdb", "sqlglot"):
    if find_spec(_library) is None:
        raise ModuleNotFoundError(f"No module named {_library!r}", name=_library)


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    """Bind the port. It stays open while the process restarts, so that new clients wait and are not rejected."""
    options = agent.options
    with ExitStack() as sockets:
        listeners = [sockets.enter_context(_listen(host, options.ports.sql)) for host in expand_wildcard(options.addresses.sql)]
        receiver, sender = map(sockets.enter_context, private_http.create_pair())
        supervisor = Supervisor("sql", f"{__package__}.process", [sender, *listeners], _ProcessLink(agent).serve, _VARIABLES)
        agent.start_task(partial(private_http.accept_connections, receiver, agent.http.serve_connection))
        agent.start_task(partial(supervisor.run, agent.metrics.counter(RESTARTS)))
        yield


def _listen(host: str, port: int) -> socket.socket:
    address = join_host_port(host, port)
    with opening(f"SQL on {address}"):
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=_BACKLOG)
    _log.info("SQL port opened", extra=fields(address=address))
    return listener


class _ProcessLink:
    """Sends settings to the current SQL process, and handles its messages."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._channel: Channel | None = None
        limits = agent.options.sql
        self._settings = Settings(
            has_acls=agent.mode.identities.enabled,
            tls=agent.certificates.sql() or PortableTls(TlsOptions()),
            statement_timeout_seconds=limits.statement_timeout,
            max_memory_bytes=parse_size(limits.max_memory),
            max_connections=limits.max_connections,
            idle_timeout_seconds=limits.idle_timeout,
            idle_transaction_timeout_seconds=limits.idle_transaction_timeout,
        )
        agent.on_reload(self._update_settings)
        agent.certificates.on_change(self._update_settings)

    def _update_settings(self) -> None:
        limits = self._agent.options.sql
        self._settings = replace(
            self._settings,
            # A reload that removes `ports.sql` leaves the port open until a restart, so it keeps its protection.
            tls=self._agent.certificates.sql() or self._settings.tls,
            statement_timeout_seconds=limits.statement_timeout,
            max_connections=limits.max_connections,
            idle_timeout_seconds=limits.idle_timeout,
            idle_transaction_timeout_seconds=limits.idle_transaction_timeout,
        )
        if self._channel is not None:
            self._channel.send(self._settings)

    async def serve(self, channel: Channel) -> None:
        metrics = self._agent.metrics
        tokens = TokenWatcher(self._agent.mode.identities, channel)
        self._channel = channel
        channel.send(self._settings)
        try:
            async for message in channel.receive(ToAgent):
                match message:
                    case Login():
                        tokens.check(message)
                    case Unwatch():
                        tokens.unwatch(message.token)
                    case Connections():
                        metrics.gauge(CONNECTIONS).set(message.count)
                    case Executed():
                        metrics.sample(REQUEST_DURATION).observe(message.seconds)
                        _log_request(message)
        finally:
            metrics.gauge(CONNECTIONS).set(0)
            await tokens.close()


def _log_request(request: Executed) -> None:
    level = logging.INFO if request.seconds >= _SLOW_SECONDS else logging.DEBUG
    values = fields(client=request.client, accessor=request.accessor, duration=f"{request.seconds * 1000:.1f}ms")
    _log.log(level, "SQL request finished", extra=values)
