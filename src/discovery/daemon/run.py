"""Process of an agent: signals, banner, PID file and exit status."""

import asyncio
import gc
import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import uvloop

from discovery import __version__
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import join_host_port
from discovery.base.redaction import Redactor
from discovery.base.release import COMPATIBLE_VERSION
from discovery.config.addresses import is_unspecified
from discovery.config.load import LoadedConfig, Sources
from discovery.config.options import Options
from discovery.config.sources.tree import ConfigError
from discovery.model.feature import Schema
from discovery.storage.errors import StorageError
from discovery.storage.files import atomic_write
from discovery.tasks import CONFIG_THREADS, DATA_THREADS, BackgroundTasks, load_module, stop_agent_on_failure
from discovery.tasks.event_loop import EventLoop
from discovery.telemetry import Logs, fields
from discovery.telemetry.logs import JsonFormatter
from discovery.telemetry.process_memory import configure_heap
from discovery.telemetry.prometheus import PROMETHEUS_MODULE

from . import open_files, settings
from .agent import Agent
from .errors import StartFailed
from .gossip.keyring import KeyringError
from .identity import IdentityError
from .monitors.garbage_collection import configure_collector
from .route_address import load_with_address, store_address

_log = logging.getLogger(__name__)

_START_AFTER_SIGNAL_SECONDS: Final = 10.0
"""Maximum time for which a start may continue after SIGINT or SIGTERM, so that the agent can then stop in the usual way."""
_STOP_SECONDS: Final = 15.0
"""Maximum time for stopping the agent's parts, which may wait for a hung disk. It begins after a graceful leave."""
_REPEATED_SIGNAL_SECONDS: Final = 1.0
"""Time after the first stop signal in which a SIGINT counts as its copy, which a wrapper script has forwarded."""


def run_agent(schema: Schema, sources: Sources, loaded: LoadedConfig, *, is_standby: bool = False) -> int:
    """Run an agent until it ends, and return the exit status.

    `is_standby` means that a Consul agent still owns the node during a migration.
    """
    # This must precede the logs, whose thread would get a heap of its own that never shrinks.
    if loaded.options.server and not loaded.options.dev_mode:
        configure_heap()
    redact = Redactor(loaded.secrets)
    try:
        logs = Logs(settings.log_options(loaded.options), redact=redact)
    except (ValueError, OSError) as error:
        line = JsonFormatter(redact).format_message(str(error), logging.ERROR) if loaded.options.log_json else f"==> {error}"
        print(line, file=sys.stderr)
        return 1
    logs.capture_standard_streams()
    print("==> Starting discovery agent...")
    # The user of a container may have no home directory, and kubernetes-asyncio cannot be imported without one.
    if os.path.expanduser("~") == "~":
        os.environ["HOME"] = "/"
    if loaded.options.server:
        # Later, the import would block the event loop, and the collector would keep scanning its objects.
        from . import server_mode  # noqa: F401
    configure_collector()
    if loaded.route_ip_keys:
        # The choice may take long, and the first process of a container ignores signals that have no handler.
        for number in (signal.SIGTERM, signal.SIGUSR2):
            signal.signal(number, lambda *_: os._exit(0))
    try:
        try:
            sources, loaded = load_with_address(schema.features, sources, loaded)
        except ConfigError as error:
            print(f"==> Error starting agent: {redact(str(error))}", file=sys.stderr, flush=True)
            return 1
        return uvloop.run(_Process(schema, sources, loaded, logs, os._exit).run(is_standby=is_standby), loop_factory=EventLoop)
    except Exception:
        # The traceback of the interpreter could contain secrets. The log hides them.
        _log.critical("agent stopped by an unexpected error", exc_info=True)
        return 1
    finally:
        logs.close()


class _Process:
    def __init__(
        self, schema: Schema, sources: Sources, loaded: LoadedConfig, logs: Logs, exit_now: Callable[[int], None]
    ) -> None:
        self._exit_now = exit_now
        self._schema = schema
        self._sources = sources
        self._loaded = loaded
        self._logs = logs
        self._signalled_at: float | None = None
        """Time of the event loop at which a signal first requested the end of the process."""
        self._started = asyncio.Event()
        """Set when the agent can leave, reload and show metrics. Signals that arrive earlier wait for it."""
        self._tasks = BackgroundTasks()

    async def run(self, *, is_standby: bool) -> int:
        open_files.raise_limit()
        self._agent = Agent(self._schema, self._sources, self._loaded, self._logs, is_standby=is_standby)
        self._handle_signals()
        # `cli/main.py` has blocked these until their handlers are installed.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGHUP, signal.SIGUSR1))
        status = await self._run_agent()
        while self._agent.wants_restart and self._signalled_at is None:
            self._agent = self._agent.create_successor()
            status = await self._run_agent(is_restart=True)
        return status

    async def _run_agent(self, *, is_restart: bool = False) -> int:
        agent = self._agent
        options = self._agent.options
        try:
            await agent.start()
        except (StartFailed, IdentityError, KeyringError, ConfigError, StorageError, ValueError) as error:
            print(f"==> Error starting agent: {self._logs.redact(str(error))}", file=sys.stderr, flush=True)
            return 1
        try:
            pid_file = _write_pid_file(options.pid_file)
        except OSError as error:
            print(f"==> Error starting agent: pid_file {options.pid_file} can't be written: {error.strerror}", file=sys.stderr)
            await agent.stop()
            return 1
        if options.data_dir and not options.dev_mode:
            await DATA_THREADS.run(store_address, self._loaded)
        if is_restart:
            # The previous agent has reference cycles, and its state would remain in memory alongside the new one.
            gc.collect()
        self._print_banner(options)
        for warning in self._loaded.warnings:
            _log.warning(warning)
        # Some tools wait for this line with the prefix `agent:`. The banner has it too, because it is shown at every level.
        _log.info("Consul agent running!")
        self._started.set()
        agent.systemd.report_ready()
        try:
            status = await agent.finished
            if agent.wants_restart:
                self._started.clear()
            else:
                _log.info("Exit code", extra=fields(code=status))
                asyncio.get_running_loop().call_later(_STOP_SECONDS, self._abandon_stop, status)
            return status
        finally:
            await agent.stop()
            if pid_file is not None:
                await CONFIG_THREADS.run(_remove_pid_file, pid_file)

    def _abandon_start(self) -> None:
        if not self._started.is_set():
            _log.warning("exiting before the start has finished, without leaving the cluster; if the start hangs, check the disk")
            self._abort(self._get_signal_status())

    def _abandon_stop(self, status: int) -> None:
        _log.error("exiting before the shutdown has finished; check the disk", extra=fields(waited=f"{_STOP_SECONDS:g}s"))
        self._abort(status)

    def _abort(self, status: int) -> None:
        """Exit without waiting for tasks or threads. For the data directory, this is the same as a crash."""
        self._logs.close()
        self._exit_now(status)

    # --- Signals -----------------------------------------------------------------------------------------------------

    def _handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        options = self._loaded.options
        loop.add_signal_handler(signal.SIGINT, self._shut_down, "interrupt", not options.skip_leave_on_interrupt)
        loop.add_signal_handler(signal.SIGTERM, self._shut_down, "terminated", options.leave_on_terminate)
        # A host shutdown also sends SIGTERM, and must get no grace period. So a restart has its own signal.
        loop.add_signal_handler(signal.SIGUSR2, self._shut_down, "restart", False)
        loop.add_signal_handler(signal.SIGHUP, lambda: self._tasks.spawn(self._reload()))
        loop.add_signal_handler(signal.SIGUSR1, lambda: self._tasks.spawn(self._dump_metrics()))

    def _shut_down(self, name: str, graceful: bool) -> None:
        _log.info("Caught", extra=fields(signal=name))
        now = asyncio.get_running_loop().time()
        if self._signalled_at is not None:
            # Only a person's second Ctrl-C aborts the stop. Supervisors and scripts repeat SIGTERM, and they have SIGKILL.
            if name == "interrupt" and now - self._signalled_at >= _REPEATED_SIGNAL_SECONDS:
                _log.info("Caught second signal, Exiting", extra=fields(signal=name))
                self._agent.finish(self._get_signal_status())
            else:
                _log.info("the agent is already stopping; to exit immediately, press Ctrl-C again or send SIGKILL")
            return
        self._signalled_at = now
        asyncio.get_running_loop().call_later(_START_AFTER_SIGNAL_SECONDS, self._abandon_start)
        if graceful or (name != "interrupt" and self._agent.is_leaving):
            _log.info("Gracefully shutting down agent...")
            self._tasks.spawn(stop_agent_on_failure(self._leave))
        elif name == "restart" and self._started.is_set():
            self._agent.before_terminate.append(self._agent.announce_restart)
            self._agent.tasks.spawn(stop_agent_on_failure(self._terminate))
        elif name == "terminated" and self._agent.before_terminate:
            self._agent.tasks.spawn(stop_agent_on_failure(self._terminate))
        else:
            self._exit()

    def _exit(self) -> None:
        _log.info("Graceful shutdown disabled. Exiting")
        self._agent.finish(self._get_signal_status())

    def _get_signal_status(self) -> int:
        # With Consul's status 1, systemd would mark the unit of a server as failed after every `systemctl stop`.
        return 0 if self._agent.systemd.is_enabled or self._sources.replaces_etcd else 1

    async def _terminate(self) -> None:
        for step in self._agent.before_terminate:
            await step()
        self._exit()

    async def _leave(self) -> None:
        await self._started.wait()
        await self._agent.leave()

    async def _reload(self) -> None:
        _log.info("Caught", extra=fields(signal="hangup"))
        await self._started.wait()
        # The agent has logged the error.
        with suppress(DiscoveryError):
            await self._agent.reload()

    async def _dump_metrics(self) -> None:
        await self._started.wait()
        await load_module(PROMETHEUS_MODULE)
        # In JSON, the lines of standard error have the level `error`.
        stream = sys.stdout if self._loaded.options.log_json else sys.stderr
        print(self._agent.metrics.as_prometheus(sees_service=None).decode(), end="", file=stream, flush=True)

    # --- Banner ------------------------------------------------------------------------------------------------------

    def _print_banner(self, options: Options) -> None:
        ports = options.ports
        addresses = options.addresses.http
        rpc_tls = options.tls.internal_rpc
        server = f"{str(options.server).lower()} (Bootstrap: {str(options.bootstrap_expect == 1).lower()})"
        rows = {
            "Version": f"discovery {__version__} (API of Consul {COMPATIBLE_VERSION})",
            "Node ID": f"'{self._agent.node_id}'",
            "Node name": f"'{options.node_name}'",
            "Datacenter": f"'{options.datacenter}' (Segment: '{'<all>' if options.server else ''}')",
            "Server": server,
            "Client Addr": f"[{' '.join(addresses)}] (HTTP: {ports.http}, HTTPS: {ports.https}, DNS: {ports.dns})",
            "Cluster Addr": f"{options.advertise_addr} (LAN: {ports.serf_lan}, WAN: {ports.serf_wan})",
            "Encrypt": f"Gossip: {_format_bool(options.encrypt or options.derived.exchanges_gossip_keys)}, "
            f"TLS-Outgoing: {_format_bool(rpc_tls.verify_outgoing)}, TLS-Incoming: {_format_bool(rpc_tls.verify_incoming)}",
        }
        if url := self._find_home_url(options):
            rows["Web UI"] = url
        lines = "".join(f"{name:>18}: {value}\n" for name, value in rows.items())
        # Tools that start an agent wait for the last line, so it keeps Consul's words.
        print(f"{lines}\n==> Log data will now stream in as it occurs:\n\n==> Consul agent running!", flush=True)

    def _find_home_url(self, options: Options) -> str:
        """Return the address of the web UI on the first TCP listener, or an empty string."""
        http = settings.http_options(options)
        path = next((feature.home(http) for feature in self._schema.features if feature.home), "")
        for listener in settings.http_listeners(options, lambda: None):
            if path and listener.host:
                host = options.advertise_addr if is_unspecified(listener.host) else listener.host
                return f"{'https' if listener.tls_context else 'http'}://{join_host_port(host, listener.port)}{path}"
        return ""


def _format_bool(value: object) -> str:
    return "true" if value else "false"


def _write_pid_file(path: str) -> Path | None:
    if not path:
        return None
    file = Path(path)
    data = str(os.getpid()).encode()
    if file.exists() and not (file.is_file() and os.access(file.parent, os.W_OK)):
        # An init script may have prepared the file in a directory of root.
        file.write_bytes(data)
    else:
        atomic_write(file, data, 0o666)
    return file


def _remove_pid_file(file: Path) -> None:
    with suppress(OSError):
        if file.is_file():
            file.unlink()
