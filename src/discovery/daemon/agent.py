"""Running agent: creates all parts, connects them, and starts, reloads and stops them.

The parts start in this order: the mode (server or client), the gossip pools, the agent's own services and checks, and the DNS,
gRPC and HTTP listeners. They stop in reverse order.
"""

import asyncio
import logging
import random
import socket
import tempfile
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from discovery.config.audit import read_audit_sinks
from discovery.config.load import LoadedConfig, Sources, find_keys_requiring_restart, load
from discovery.config.options import Options
from discovery.config.statsd import COLLECTOR_KEYS, read_collector
from discovery.config.tree import ConfigError
from discovery.dns.server import DnsServer
from discovery.dns.sockets import bind_all
from discovery.features.agent_commands.agent import CommandReceiver, find_remote_refusal
from discovery.features.mesh.agent.bootstrap_entries import read_bootstrap_entries
from discovery.features.mesh.agent.xds import XDS_PATH, XdsHandler
from discovery.features.mesh.http.leaf_certificates import create_leaf_certificates
from discovery.http.server import HttpServer
from discovery.local.services import LocalState
from discovery.local.sync import Syncer
from discovery.model.errors import DiscoveryError, RequestFailed
from discovery.model.feature import Schema
from discovery.model.identifiers import ServerId, join_host_port
from discovery.model.limits import ClientQuota
from discovery.model.redaction import Redactor
from discovery.model.server_members import ALIVE, SYNCED_TAG, find_servers
from discovery.server.replication.raft_node import open_storage
from discovery.tasks import BackgroundTasks, keep_running, load_module, stop_agent_on_failure, supervise
from discovery.telemetry import Logs, Metrics, fields
from discovery.telemetry.statsd import export_metrics
from discovery.transport.grpc.server import GrpcServer
from discovery.transport.listeners.options import Listener

from . import open_files, settings
from .agent_tokens import AgentIdentities, AgentTokens
from .audit import open_audit_files
from .auto_reload import reload_on_changes, require_same_verification
from .certificate_monitor import CertificateMonitor
from .certificates import Certificates, Contexts, read_certificates
from .client import ClientMode
from .consul_servers import refuse_consul_data_dir
from .control import AgentParts, Control
from .coordinates import send_coordinates
from .errors import StartFailed, opening
from .events import UserEvents
from .garbage_collection import collect_when_grown
from .gossip import GossipPools
from .identity import DataDirectory, create_volatile_node_id
from .info import COMPATIBLE_VERSION
from .keyring import KeyringError
from .lookups import LookupDelegate
from .loop_lag import LoopLagMonitor
from .memory_limit import MemoryLimitMonitor, warn_of_low_memory
from .mode import AgentMode
from .server import ServerMode
from .slow_requests import SlowRequestLog
from .systemd import SystemdNotifier

if TYPE_CHECKING:
    from discovery.features.watches.runner import WatchRunner

_log = logging.getLogger(__name__)

_LEAVE_TIMEOUT_SECONDS: Final = 15.0


class Agent:
    """One agent. `loaded` is its configuration, and `sources` is where a reload reads it again.

    With `is_standby`, a Consul agent still owns the node: this one neither runs checks nor changes the services of the node.
    """

    def __init__(self, schema: Schema, sources: Sources, loaded: LoadedConfig, logs: Logs, *, is_standby: bool = False) -> None:
        self._schema = schema
        self._is_standby = is_standby
        self._sources = sources
        self._loaded = loaded
        self._options = loaded.options
        self._logs = logs
        self._rng = random.Random()
        self._tasks = BackgroundTasks()
        self._cleanup = AsyncExitStack()
        self._leaving = False
        self._watches: WatchRunner | None = None
        self._auto_reload: asyncio.Task[None] | None = None
        self._api_tokens: frozenset[str] = frozenset()
        self.systemd = SystemdNotifier()
        self._reload_lock = asyncio.Lock()
        """Prevents that a reload which read older files is applied after a newer one."""
        self.finished: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """Resolves to the exit status when the agent wants to end."""

    # --- Start -------------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start all parts. If one fails, stop the others and raise its error.

        Raises `StartFailed`, `IdentityError`, `KeyringError` and `ConfigError`.
        """
        try:
            await self._create_parts()
        except BaseException:
            await self._cleanup.aclose()
            raise
        try:
            await self._start_parts()
        except BaseException:
            await self.stop()
            raise

    async def _create_parts(self) -> None:
        options = self._options
        data_dir = self._open_data_dir()
        self._certificates = Certificates(read_certificates(self._loaded))
        self._tokens = AgentTokens(settings.token_slots(options), data_dir if options.acl.enable_token_persistence else None)
        self._hide_tokens()
        self._access = settings.access_options(options, self._tokens.slots)
        self.metrics = self._start_metrics()
        self._certificate_monitor = CertificateMonitor(self._certificates, self._reload_certificates, self.metrics)
        self._gossip = GossipPools(
            options, self.node_id, data_dir, metrics=self.metrics, rng=self._rng, tasks=self._tasks, finish=self.finish
        )
        self._mode = await self._create_mode(data_dir)
        self._local = LocalState(
            settings.local_settings(options, self._certificates.checks(), self._tokens.slots),
            self._mode.delegate,
            data_dir=data_dir,
            rng=self._rng,
        )
        self._events = UserEvents(options.node_name, lambda: self._local.services().values())
        self._syncer = self._create_syncer()
        self._parts = AgentParts(
            options=options,
            node_id=self.node_id,
            logs=self._logs,
            gossip=self._gossip,
            mode=self._mode,
            local=self._local,
            events=self._events,
            leave=self.leave,
            reload=self.reload,
            wait_for_sync=self._syncer.wait_for_sync,
            set_token=self._set_token,
        )
        self._slow_requests = SlowRequestLog(self._mode.delegate, self.metrics.loop_delays, self._tasks)
        self._http = HttpServer(
            self._mode.client_delegate,
            self._local,
            Control(self._parts),
            self.metrics,
            settings.http_options(options),
            identities=AgentIdentities(self._mode.identities, self._tokens.slots, options.node_name),
            access=self._access,
            direct_keys=self._mode.direct_keys,
            write_audit_event=self._open_audit_log(),
            report_slow=self._slow_requests.report,
        )
        self._dns = DnsServer(
            LookupDelegate(self._mode, self._slow_requests.report),
            settings.dns_options(options, self._tokens.slots),
            self._rng,
            node_name=options.node_name,
            datacenter=options.datacenter,
            metrics=self.metrics,
            identities=self._mode.identities,
        )
        self.metrics.rpc_queries_blocking.read = lambda: float(self._http.blocking_queries + self._mode.blocking_queries)

    def _open_data_dir(self) -> Path | None:
        """Lock the data directory and read the node ID from it. Return None in development mode, which has none."""
        options = self._options
        if options.dev_mode:
            self.node_id = create_volatile_node_id(options.node_id)
            return None
        if options.server:
            refuse_consul_data_dir(Path(options.data_dir))
        if options.etcd.enabled:
            from discovery.features.etcd.directories import refuse_etcd_directories

            refuse_etcd_directories(options)
        directory = DataDirectory(Path(options.data_dir))
        directory.acquire()
        self._cleanup.callback(directory.release)
        self.node_id = directory.load_node_id(
            options.node_id, derive_from_host=not options.disable_host_node_id, is_server=options.server
        )
        return directory.path

    def _open_audit_log(self) -> Callable[[str], None] | None:
        """Return the function that writes a line to the audit log, or None if it is disabled."""
        sinks = read_audit_sinks(self._options)
        if not sinks:
            return None
        with opening("the audit log"):
            write, close = open_audit_files(sinks)
        self._cleanup.callback(close)
        return write

    def _start_metrics(self) -> Metrics:
        telemetry = self._options.telemetry
        host = "" if telemetry.disable_hostname else socket.gethostname()
        metrics = Metrics(prefix=telemetry.metrics_prefix, host=host, node=self._options.node_name, version=COMPATIBLE_VERSION)
        metrics.set_filter(telemetry.prefix_filter, default=telemetry.filter_default)
        loop = asyncio.get_running_loop()
        supervise(metrics.task_failures.inc, lambda: self.finish(1))
        metrics.start(loop)
        self._cleanup.callback(metrics.stop)
        loop_lag = LoopLagMonitor(loop, metrics.loop_lag, metrics.loop_delays)
        loop_lag.start()
        self._cleanup.callback(loop_lag.stop)
        memory_limit = MemoryLimitMonitor(loop, lambda: self.finish(1))
        memory_limit.start()
        self._cleanup.callback(memory_limit.stop)
        if self._options.etcd.enabled:
            from discovery.features.etcd.api.monitoring.raft import RaftMeasurements

            metrics.raft_observer = RaftMeasurements(settings.raft_options(self._options).timings().heartbeat_interval)
        return metrics

    async def _create_mode(self, data_dir: Path | None) -> AgentMode:
        options, tls, metrics, rng = self._options, self._certificates.rpc, self.metrics, self._rng
        if options.server:
            directory = self._prepare_raft_dir(data_dir) if data_dir is not None else self._create_temporary_dir()
            return ServerMode(
                self._schema,
                options,
                self.node_id,
                directory,
                await asyncio.to_thread(open_storage, directory, ServerId(self.node_id), _log, is_temporary=data_dir is None),
                self._gossip,
                access=self._access,
                tls=tls,
                metrics=metrics,
                rng=rng,
                on_failure=self._on_server_failure,
                on_consul_cluster=lambda: self._tasks.spawn(self._leave_consul_cluster()),
            )
        return ClientMode(
            options,
            self._gossip.members,
            access=self._access,
            tls=tls,
            metrics=metrics,
            rng=rng,
            on_new_server=lambda: self._syncer.request_full_sync(),
        )

    def _prepare_raft_dir(self, data_dir: Path) -> Path:
        directory = data_dir / "raft"
        if wal_dir := self._options.etcd.wal_dir:
            from discovery.features.etcd.directories import link_raft_directory

            link_raft_directory(directory, Path(wal_dir))
        return directory

    def _create_temporary_dir(self) -> Path:
        directory = tempfile.TemporaryDirectory(prefix="discovery-dev-")
        self._cleanup.callback(directory.cleanup)
        return Path(directory.name)

    def _create_syncer(self) -> Syncer:
        options = self._options
        return Syncer(
            self._local,
            self._mode.delegate,
            settings.node_identity(options, self.node_id),
            tokens=self._tokens.slots,
            cluster_size=self._gossip.cluster_size,
            check_update_interval=options.check_update_interval,
            on_synced_while_failed=self._report_sync,
            find_removal_refusal=lambda service: find_remote_refusal(self._options, "/v1/agent/service/deregister/", service),
            metrics=self.metrics,
            rng=self._rng,
        )

    def _report_sync(self, failed_at: int) -> None:
        """Tell the leader that the checks in the catalog are current, so that it may mark this node as alive again."""
        tags = self._gossip.lan.local_member().tags
        if tags.get(SYNCED_TAG) != str(failed_at):
            self._gossip.lan.update_tags(tags | {SYNCED_TAG: str(failed_at)})

    async def _start_parts(self) -> None:
        await self._mode.start()
        self._cleanup.push_async_callback(self._mode.stop)
        self._cleanup.push_async_callback(self._gossip.stop)
        await self._gossip.start(self._mode, self._events, on_claim_refuted=self._syncer.confirm_registration)
        self._mode.on_gossip_started()
        if not self._is_standby:
            self._start_local_state()
            self._tasks.spawn(keep_running(self._receive_commands))
        await self._start_listeners()
        self._certificate_monitor.start()
        self._cleanup.push_async_callback(self._certificate_monitor.stop)
        self._tasks.spawn(stop_agent_on_failure(self._gossip.join_configured))
        self._start_auto_encrypt()
        await self._start_metric_exporters()
        async with self._reload_lock:
            await self._configure_watches()
        self._start_auto_reload()
        if self._options.enable_external_checks and not self._is_standby:
            self._tasks.spawn(keep_running(self._run_external_checks))
        self._tasks.spawn(keep_running(collect_when_grown, self.metrics))
        if self._options.server:
            self._tasks.spawn(keep_running(warn_of_low_memory))
        if not self._options.disable_coordinates:
            self._tasks.spawn(keep_running(self._send_coordinates))

    async def _receive_commands(self) -> None:
        await CommandReceiver(
            self._local,
            self._mode.call_unmetered,
            options=lambda: self._options,
            tokens=self._tokens.slots,
            members=self._gossip.members,
            wait_for_sync=self._syncer.wait_for_sync,
            tasks=self._tasks,
        ).run()

    async def _run_external_checks(self) -> None:
        await load_module("discovery.features.external_checks.monitor")
        from discovery.features.external_checks.monitor import ExternalMonitor

        await ExternalMonitor(
            lambda: self._options,
            self._mode.delegate,
            tokens=self._tokens.slots,
            members=self._gossip.members,
            allowed_networks=self._options.external_checks_allow_local,
            create_probe=self._local.create_probe,
            metrics=self.metrics,
            rng=self._rng,
        ).run()

    async def _start_metric_exporters(self) -> None:
        telemetry = self._options.telemetry
        for protocol in COLLECTOR_KEYS:
            if address := read_collector(telemetry, protocol):
                self._tasks.spawn(keep_running(export_metrics, self.metrics, protocol, address, telemetry.dogstatsd_tags))

    async def _configure_watches(self) -> None:
        """Run the watches of the current options, instead of any earlier ones."""
        if self._watches is None and self._options.watches:
            await load_module("discovery.features.watches.runner")
            from discovery.features.watches.runner import WatchRunner

            self._watches = WatchRunner(self._http.read)
            self._cleanup.push_async_callback(self._watches.stop)
        if self._watches is not None:
            await self._watches.configure(self._options)

    def _start_auto_encrypt(self) -> None:
        options, delegate = self._options, self._mode.delegate
        if not (options.auto_encrypt.allow_tls or options.auto_encrypt.tls):
            return
        from discovery.features.mesh.agent.auto_encrypt import CertificateRequester, needs_certificate, trust_issued_certificates

        if options.auto_encrypt.allow_tls:
            self._tasks.spawn(keep_running(trust_issued_certificates, delegate, self._certificates))
        if needs_certificate(options):
            requester = CertificateRequester(
                options,
                self._certificates,
                delegate,
                list_servers=self._list_servers,
                token=lambda: self._tokens.slots.agent or self._tokens.slots.default,
                on_issued=lambda: self._syncer.request_full_sync(stagger=False),
                rng=self._rng,
            )
            self._tasks.spawn(keep_running(requester.run))

    def _list_servers(self) -> list[str]:
        """Return the RPC addresses of the live servers in the datacenter."""
        servers = find_servers(self._gossip.members(), self._options.datacenter)
        return [server.rpc_address for server in servers if server.status == ALIVE]

    def _start_local_state(self) -> None:
        try:
            self._local.start(settings.service_specs(self._options), settings.check_specs(self._options))
        except DiscoveryError as error:
            raise StartFailed(error.text) from None
        self._cleanup.push_async_callback(self._local.close)
        self._syncer.start()
        self._cleanup.push_async_callback(self._syncer.stop)

    async def _start_listeners(self) -> None:
        dns_addresses = settings.dns_addresses(self._options)
        with opening(f"DNS on {_format_addresses(dns_addresses)}"):
            await self._dns.start(bind_all(dns_addresses))
        self._cleanup.push_async_callback(self._dns.stop)
        leaves = self._http.api.share(create_leaf_certificates)
        xds = XdsHandler(self._options, self._mode, self._local, leaves, self._access)
        quota = ClientQuota(open_files.get_limit() // 8, self._options.limits.grpc_max_conns_per_client)
        grpc = GrpcServer(quota, handlers={XDS_PATH: xds})
        grpc_listeners = settings.grpc_listeners(self._options, self._certificates.grpc)
        with opening(f"gRPC on {_format_listeners(grpc_listeners)}"):
            await grpc.start(grpc_listeners)
        self._cleanup.callback(grpc.stop)
        if self._options.etcd.enabled and isinstance(self._mode, ServerMode):
            await self._start_etcd(self._mode)
        http_listeners = settings.http_listeners(self._options, self._certificates.https)
        with opening(f"HTTP on {_format_listeners(http_listeners)}"):
            await self._http.start(http_listeners)
        self._cleanup.push_async_callback(self._http.stop)

    async def _start_etcd(self, mode: ServerMode) -> None:
        await load_module("discovery.features.etcd.agent")
        from discovery.features.etcd.agent import serve_etcd

        backend = await mode.load_etcd(lambda: self._tasks.spawn(stop_agent_on_failure(self.leave)))
        await self._cleanup.enter_async_context(serve_etcd(self._options, backend, self._certificates.etcd, self.metrics))

    async def _send_coordinates(self) -> None:
        await send_coordinates(
            self._mode.delegate,
            node=self._options.node_name,
            datacenter=self._options.datacenter,
            tokens=self._tokens.slots,
            coordinate=self._gossip.lan.coordinate,
            cluster_size=self._gossip.cluster_size,
            rng=self._rng,
        )

    # --- Leave and stop ----------------------------------------------------------------------------------------------

    async def leave(self) -> None:
        """Leave the cluster gracefully, then set `finished`.

        `finished` is set in a later loop iteration, so that a caller over HTTP still receives its response.
        """
        if self._leaving:
            return
        self._leaving = True
        self.systemd.report_stopping()
        _log.info("leaving the cluster")
        await self._syncer.stop()
        try:
            await asyncio.wait_for(self._leave_cluster(), _LEAVE_TIMEOUT_SECONDS)
        except TimeoutError:
            _log.warning(
                "graceful leave timed out, use force-leave on another agent if this node is listed as failed",
                extra=fields(node=self._options.node_name, timeout_seconds=_LEAVE_TIMEOUT_SECONDS),
            )
        asyncio.get_running_loop().call_soon(self.finish, 0)

    async def _leave_cluster(self) -> None:
        await self._mode.hand_over_leadership()
        await self._gossip.leave()
        await self._mode.drain()

    async def _leave_consul_cluster(self) -> None:
        """Exit with an error. Leave the gossip pools first, so that Consul's leader removes this server from its peers."""
        if self._leaving:
            return
        self._leaving = True
        try:
            await self._gossip.leave()
        finally:
            self.finish(1)

    async def stop(self) -> None:
        """Stop all parts. The other agents see a failure, unless `leave` was called before."""
        await self._mode.hand_over_leadership()
        await self._tasks.cancel_all()
        await self._cleanup.aclose()

    def finish(self, status: int) -> None:
        """Request the end of the process with this exit status."""
        if not self.finished.done():
            self.systemd.report_stopping()
            self.finished.set_result(status)

    def _on_server_failure(self, error: BaseException) -> None:
        _log.critical("server failed, stopping the agent", extra=fields(error=str(error) or type(error).__name__))
        self.finish(1)

    def _set_token(self, slot: str, secret: str) -> None:
        """Replace a token of this agent, and repeat what the former one was not allowed to do."""
        self._tokens.set(slot, secret)
        self._hide_tokens()
        self._dns.reconfigure(settings.dns_options(self._options, self._tokens.slots))
        self._syncer.request_full_sync(stagger=False)

    def _hide_tokens(self) -> None:
        """Remove tokens that were set over the API from the log, also after they have been replaced."""
        self._api_tokens |= self._tokens.secrets()
        self._logs.redact = Redactor(self._loaded.secrets | self._api_tokens)

    # --- Reload ------------------------------------------------------------------------------------------------------

    def _start_auto_reload(self) -> None:
        if self._options.auto_reload_config and (self._auto_reload is None or self._auto_reload.done()):
            reload = partial(self.reload, is_automatic=True)
            self._auto_reload = self._tasks.spawn(keep_running(reload_on_changes, self._sources, lambda: self._loaded, reload))

    async def reload(self, *, is_automatic: bool = False) -> None:
        """Read the configuration again, and apply the options that can change while the agent runs. Raises `RequestFailed`."""
        async with self._reload_lock:
            with self.systemd.report_reload():
                await self._reload(is_automatic=is_automatic)
        self._start_auto_reload()

    async def _reload(self, *, is_automatic: bool) -> None:
        try:
            loaded = await asyncio.to_thread(load, self._sources)
            if is_automatic:
                require_same_verification(self._options, loaded.options)
            contexts = await asyncio.to_thread(read_certificates, loaded)
            await asyncio.to_thread(read_bootstrap_entries, loaded.options)
            # Later log lines may still contain secrets of the previous configuration.
            self._logs.redact = Redactor(self._loaded.secrets | loaded.secrets | self._api_tokens)
            self._apply(loaded.options, contexts)
            self._loaded = loaded
        except (ConfigError, DiscoveryError, KeyringError, ValueError) as error:
            _log.error("configuration not reloaded, correct the error and reload again", extra=fields(error=error))
            raise RequestFailed(f"Failed to reload: {self._logs.redact(str(error))}") from None
        # A client that disconnects cancels its reload, which must not leave the agent without watches.
        await asyncio.shield(self._tasks.spawn(self._configure_watches()))
        for warning in loaded.warnings:
            _log.warning(warning)
        _log.info("configuration reloaded")

    async def _reload_certificates(self) -> None:
        """Read all certificate files again, but not the configuration. Raises `ConfigError`, and then changes nothing."""
        async with self._reload_lock:
            contexts = await asyncio.to_thread(read_certificates, self._loaded)
            self._certificates.replace(contexts)
            self._local.reconfigure(settings.local_settings(self._options, contexts.checks, self._tokens.slots))

    def _apply(self, options: Options, contexts: Contexts) -> None:
        """Apply changed options. Raises `DiscoveryError` for an invalid definition, and then changes nothing."""
        self._reload_definitions(options, contexts)
        for key in find_keys_requiring_restart(self._options, options):
            if key == "encrypt" and self._gossip.uses_keyring_files():
                self._gossip.check_configured_key(options.encrypt)
            else:
                _log.warning("option changed, restart the agent to apply it", extra=fields(option=key))
        self._certificates.replace(contexts)
        self._certificate_monitor.start()
        self._options = self._parts.options = options
        self._logs.set_level(options.log_level)
        self._logs.set_sublevels(settings.log_options(options).sublevels)
        self.metrics.set_filter(options.telemetry.prefix_filter, default=options.telemetry.filter_default)
        # A key of a newer Consul release changes the default of `api_version`, which must not affect running clients.
        self._http.reconfigure(replace(settings.http_options(options), has_newer_api=self._http.has_newer_api))
        self._tokens.configure(settings.token_slots(options))
        self._dns.reconfigure(settings.dns_options(options, self._tokens.slots))
        self._syncer.set_identity(settings.node_identity(options, self.node_id))
        self._mode.reconfigure(options)
        self._http.set_delegate(self._mode.client_delegate, self._mode.direct_keys)

    def _reload_definitions(self, options: Options, contexts: Contexts) -> None:
        self._syncer.pause()
        try:
            self._local.reconfigure(settings.local_settings(options, contexts.checks, self._tokens.slots))
            self._local.reload_definitions(settings.service_specs(options), settings.check_specs(options))
        except DiscoveryError:
            self._local.reconfigure(settings.local_settings(self._options, self._certificates.checks(), self._tokens.slots))
            raise
        finally:
            self._syncer.resume()
            self._syncer.request_full_sync(stagger=False)


def _format_listeners(listeners: Iterable[Listener]) -> str:
    return _format_addresses((listener.host or listener.unix_path, listener.port) for listener in listeners)


def _format_addresses(addresses: Iterable[tuple[str, int]]) -> str:
    return ", ".join(join_host_port(host, port) if port else host for host, port in addresses)
