"""Running agent: creates all parts, connects them, and starts, reloads and stops them.

The parts start in this order: the mode (server or client), the gossip pools, the agent's own services and checks, DNS, the
features, and the gRPC and HTTP listeners. They stop in reverse order.
"""

import asyncio
import logging
import os
import socket
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.base.identifiers import join_host_port
from discovery.base.limits import ClientQuota
from discovery.base.redaction import Redactor
from discovery.base.release import COMPATIBLE_VERSION
from discovery.client.server_contact import ContactHooks
from discovery.config.audit import read_audit_sinks
from discovery.config.load import LoadedConfig, Sources, find_changed_keys, find_keys_requiring_restart, load
from discovery.config.options import Options
from discovery.config.sources.read import FileVersions, read_config_versions
from discovery.config.sources.tree import ConfigError
from discovery.config.statsd import COLLECTOR_KEYS, read_collector
from discovery.dns.server import DnsServer
from discovery.dns.sockets import bind_all
from discovery.http.audit import WriteRecord
from discovery.http.server import HttpServer
from discovery.local.anti_entropy import Syncer
from discovery.local.services import LocalState
from discovery.model.feature import Schema
from discovery.model.lookups import LookupCounter
from discovery.model.rpc import methods
from discovery.model.rpc.requests import CoordinateUpdateRequest, LivenessReport
from discovery.model.server_members import PROBLEMS_TAG, RESTART_TAG, SYNC_REJECTED, SYNCED_TAG
from discovery.tasks import (
    CONFIG_THREADS,
    DATA_THREADS,
    BackgroundTasks,
    get_scheduler,
    keep_running,
    runtime,
    stop_agent_on_failure,
    supervise,
)
from discovery.tasks.request_budget import get_request_budget
from discovery.tasks.response_memory import get_response_memory
from discovery.telemetry import Logs, Metrics, fields
from discovery.telemetry.statsd import export_metrics
from discovery.transport.grpc.calls import Router
from discovery.transport.grpc.server import GrpcServer
from discovery.transport.listeners.options import Listener

from . import open_files, settings
from .agent_tokens import AgentIdentities, AgentTokens
from .audit import AuditFiles
from .certificates import Certificates, Contexts, read_certificates
from .client_mode import ClientMode
from .control import Control
from .dns_lookups import LookupDelegate, describe_agent
from .errors import StartFailed, opening
from .features import EnabledFeatures
from .gossip.agent_gossip import GossipPools
from .gossip.keyring import KeyringError
from .gossip.tag_limit import list_allowed_problems
from .gossip.user_events import UserEvents
from .identity import DataDirectory, create_volatile_node_id
from .mode import AgentMode
from .monitors.certificate_files import CertificateMonitor
from .monitors.client_problems import NEW_CLUSTER, announce_problems
from .monitors.garbage_collection import collect_when_grown
from .monitors.loop_lag import LoopLagMonitor
from .monitors.memory_limit import MemoryLimitMonitor
from .monitors.slow_requests import SlowRequestLog
from .preflight import check_configuration, check_data_dir
from .request_budget import limit_requests, look_up_token

_log = logging.getLogger(__name__)

_LEAVE_TIMEOUT_SECONDS: Final = 15.0
_ANNOUNCEMENT_ROUNDS: Final = 3
"""Gossip rounds in which an agent spreads the announcement of its restart before it stops."""
_KEYS_OF_THE_START: Final = (
    "node_name", "datacenter", "advertise_addr", "tagged_addresses", "locality", "translate_wan_addrs", "disable_coordinates",
)  # fmt: skip
"""Configuration keys whose values a reload does not change.

Some parts of the agent read these keys repeatedly. If a reload changed a value, these parts would use the new value while gossip
and the remaining parts still used the old one.
"""
_MIN_COORDINATE_SECONDS: Final = 15.0
_COORDINATES_PER_SECOND: Final = 64.0
"""Maximum number of coordinate updates per second that all agents of the cluster send together."""
_POLL_SECONDS: Final = 0.5
_VERIFICATION_KEYS: Final = ("verify_incoming", "verify_outgoing", "verify_server_hostname", "ca_file", "ca_path")


class SystemdNotifier:
    """Sender of status notifications to systemd.

    It does nothing unless the agent runs in a unit that expects them. Source: sd_notify(3).
    """

    def __init__(self) -> None:
        # Script checks and handlers must not inherit the variable, or they would send notifications for this unit.
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        self._is_ready = False
        self._is_stopping = False

    @property
    def is_enabled(self) -> bool:
        return bool(self._address)

    def report_ready(self) -> None:
        self._is_ready = True
        self._send("READY=1")

    @contextmanager
    def report_reload(self) -> Iterator[None]:
        """Tell systemd that the agent is reloading, and that it is ready again when this context ends, even after an error."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
        try:
            yield
        finally:
            self._send("READY=1")

    def report_stopping(self) -> None:
        self._send("STOPPING=1")
        self._is_stopping = True

    def _send(self, message: str) -> None:
        # A reload during the start or the shutdown must not report the agent as ready.
        if not self.is_enabled or not self._is_ready or self._is_stopping:
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto(message.encode(), address)
        except OSError as error:
            _log.warning("cannot notify systemd, check NOTIFY_SOCKET", extra=fields(socket=self._address, error=error))


async def reload_on_changes(sources: Sources, current: Callable[[], LoadedConfig], reload: Callable[[], Awaitable[None]]) -> None:
    """Call `reload` whenever the configuration files have changed since the `current` configuration was read.

    Return once `auto_reload_config` is off. If the files are invalid, `reload` logs the error and raises `RequestFailed`, and is
    not called again until they change once more. The files are polled, which also notices replaced symbolic links (Kubernetes)
    and changes on network file systems.

    Source: Consul documentation (reloadable configuration).
    """
    previous = current().file_versions
    refused: FileVersions | None = None
    while current().options.auto_reload_config:
        found = await CONFIG_THREADS.run(read_config_versions, sources.paths, sources.format)
        # Files may be written in several steps, so wait until no file changes any more.
        if found == previous and found not in (current().file_versions, refused):
            _log.info("configuration files changed, reloading")
            try:
                await reload()
                refused = None
            except RequestFailed:
                refused = found
        previous = found
        await asyncio.sleep(_POLL_SECONDS)


def require_same_verification(old: Options, new: Options) -> None:
    """Raise `ConfigError` if `new` verifies TLS peers differently than `old`.

    Otherwise a reload after a configuration file was removed by mistake could open a port to unverified peers.
    """
    # The flat keys are only the defaults of those in the block `tls`.
    keys = (key for key in find_changed_keys(old, new, "") if "." in key)
    if changed := [key for key in keys if key.endswith(_VERIFICATION_KEYS)]:
        raise ConfigError(f'auto_reload_config does not change {", ".join(changed)}. Run "discovery reload" if this is intended')


class Agent:
    """Running agent. It also implements `AgentContext`, the interface through which features use the agent.

    `loaded` is the configuration at the start, and `sources` are the files and flags that a reload reads again. The agent takes
    its clocks, random numbers and threads from the running event loop (`tasks/runtime.py`).
    """

    def __init__(
        self,
        schema: Schema,
        sources: Sources,
        loaded: LoadedConfig,
        logs: Logs,
        *,
        is_standby: bool = False,
    ) -> None:
        self._schema = schema
        self.is_standby = is_standby
        self._sources = sources
        self._loaded = loaded
        self._options_at_start = loaded.options
        self._empty_templates_at_start = loaded.empty_templates
        self.options = loaded.options
        self.logs = logs
        self.rng = runtime.current().rng
        self.tasks = BackgroundTasks()
        self.before_terminate: list[Callable[[], Awaitable[None]]] = []
        self.readiness_checks: list[Callable[[], str]] = []
        self.feature_stats: dict[str, Callable[[], dict[str, str]]] = {}
        self.lookups: LookupCounter | None = None
        self._cleanup = AsyncExitStack()
        self.is_leaving = False
        self._features = EnabledFeatures(schema.features)
        self.grpc = Router()
        self._reload_callbacks: list[Callable[[], object]] = []
        self._is_listening = asyncio.Event()
        self._auto_reload: asyncio.Task[None] | None = None
        self._api_tokens: frozenset[str] = frozenset()
        self._inherited_tokens: AgentTokens | None = None
        self._is_successor = False
        self.systemd = SystemdNotifier()
        self._reload_lock = asyncio.Lock()
        """Lock that serializes reloads, so that a reload with older files is never applied after one with newer files."""
        self._waiting_reload: asyncio.Task[str] | None = None
        """Reload that has not read the files yet. All callers share it."""
        self._is_reload_automatic = True
        """Whether only `auto_reload_config` has asked for the waiting reload."""
        self.finished: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """Resolves to the exit status when the agent wants to end."""
        self.wants_restart = False
        """Whether the process must start a new agent from `create_successor` after `stop`, instead of exiting."""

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
        options = self.options
        await self._features.load(options)
        self.certificates = Certificates(check_configuration(self._schema.features, self._loaded))
        data_dir = self._open_data_dir()
        token_dir = data_dir if options.acl.enable_token_persistence else None
        self._tokens = self._inherited_tokens or AgentTokens(settings.token_slots(options), token_dir)
        self._cleanup.push_async_callback(self._tokens.close)
        self.tokens = self._tokens.slots
        self._hide_tokens()
        self.access = settings.access_options(options, self.tokens)
        self.metrics = self._start_metrics()
        self._certificate_monitor = CertificateMonitor(self.certificates, self._reload_certificates, self.metrics)
        self.gossip = GossipPools(
            self._schema,
            options,
            self.node_id,
            data_dir,
            metrics=self.metrics,
            rng=self.rng,
            tasks=self.tasks,
            finish=self.finish,
        )
        self._features.prepare(self)
        self.mode = await self._create_server_mode(data_dir) if options.server else self._create_client_mode()
        self.delegate = self.mode.delegate
        self.server = self.mode.server
        self.local = LocalState(
            settings.local_settings(options, self.certificates.checks(), self.tokens),
            self.delegate,
            data_dir=data_dir,
            rng=self.rng,
            require_memory=self.server.memory.require_memory if self.server is not None else lambda: None,
            resolve_token=self.mode.identities.resolve,
        )
        self.events = UserEvents(options.node_name, lambda: self.local.services().values())
        self.syncer = self._create_syncer()
        self._slow_requests = SlowRequestLog(self.delegate, self.metrics.loop_delays, self.tasks)
        self.http = HttpServer(
            self._schema,
            self.mode.client_delegate,
            self.local,
            Control(self),
            self.metrics,
            settings.http_options(options, self._schema.features),
            identities=AgentIdentities(self.mode.identities, self.tokens, options.node_name),
            access=self.access,
            records=self.mode.records,
            direct_keys=self.mode.direct_keys,
            request_limit=self.mode.request_limit,
            write_audit_event=await self._open_audit_log(),
            report_slow=self._slow_requests.report,
        )
        self.dns = DnsServer(
            LookupDelegate(self.mode),
            settings.dns_options(options, self.tokens),
            self.rng,
            node_name=options.node_name,
            metrics=self.metrics,
            records=self.mode.records,
            agent=describe_agent(options, self.mode, self.local),
            report_slow=self._slow_requests.report,
        )
        self._has_loaded_answers = data_dir is not None and await self.dns.load_answers(data_dir)
        self.metrics.rpc_queries_blocking.read = lambda: float(self.http.blocking_queries + self.mode.blocking_queries)
        responses = get_response_memory()
        self.metrics.responses_bytes.read = lambda: float(responses.used_bytes)
        self.metrics.responses_waiting.read = lambda: float(responses.waiting_count)
        budget = self.metrics.requests = get_request_budget()
        budget.on_logged = partial(look_up_token, self.mode.identities, self.tasks)
        limit_requests(options)

    def _open_data_dir(self) -> Path | None:
        """Lock the data directory, read the node ID from it, and return its path.

        Return None in development mode, which has no data directory.
        """
        options = self.options
        if options.dev_mode:
            self.node_id = create_volatile_node_id(options.node_id, derive_from_host=not options.disable_host_node_id)
            return None
        check_data_dir(self._schema.features, self._loaded)
        directory = DataDirectory(Path(options.data_dir))
        directory.acquire()
        self._cleanup.push_async_callback(DATA_THREADS.run, directory.release)
        self.node_id = directory.load_node_id(
            options.node_id, derive_from_host=not options.disable_host_node_id, is_server=options.server
        )
        return directory.path

    async def _open_audit_log(self) -> WriteRecord | None:
        """Return the function that writes a line to the audit log, or None if it is disabled."""
        sinks = read_audit_sinks(self.options)
        if not sinks:
            return None
        files = AuditFiles()
        self._cleanup.push_async_callback(files.close)
        with opening("the audit log"):
            await files.open(sinks)
        self.metrics.count_lost_audit_records = files.count_lost_records
        return files.write

    def _start_metrics(self) -> Metrics:
        telemetry = self.options.telemetry
        host = "" if telemetry.disable_hostname else socket.gethostname()
        metrics = Metrics(
            prefix=telemetry.metrics_prefix,
            host=host,
            node=self.options.node_name,
            datacenter=self.options.datacenter,
            version=COMPATIBLE_VERSION,
            of_features=self._schema.metrics,
        )
        metrics.set_filter(telemetry.prefix_filter, default=telemetry.filter_default)
        loop = asyncio.get_running_loop()
        supervise(metrics.task_failures.inc, lambda: self.finish(1))
        metrics.count_dropped_log_lines = self.logs.count_dropped_lines
        metrics.usage = get_scheduler().usage
        metrics.start(loop)
        self._cleanup.callback(metrics.stop)
        loop_lag = LoopLagMonitor(loop, metrics.loop_lag, metrics.loop_delays, is_server=self.options.server)
        loop_lag.start()
        self._cleanup.callback(loop_lag.stop)
        memory_limit = MemoryLimitMonitor(loop, lambda: self.finish(1))
        memory_limit.start()
        self._cleanup.callback(memory_limit.stop)
        return metrics

    async def _create_server_mode(self, data_dir: Path | None) -> AgentMode:
        # Imported here, so that a client does not load the server's packages.
        from .server_mode import ServerMode, open_main_storage, set_log_aside

        if data_dir is None:
            directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="discovery-dev-")))
        else:
            directory = data_dir / "raft"
        storage = await DATA_THREADS.run(
            open_main_storage, self._schema, self.options, self.node_id, directory, is_successor=self._is_successor
        )

        @self._cleanup.push_async_callback
        async def repair_before_restart() -> None:
            if self.wants_restart:
                await set_log_aside(directory, self.node_id)

        return ServerMode(
            self._schema,
            self.options,
            self.node_id,
            directory,
            storage,
            self.gossip,
            access=self.access,
            tls=self.certificates.rpc,
            metrics=self.metrics,
            rng=self.rng,
            on_failure=self._on_server_failure,
            restart_without_log=None if data_dir is None else self._schedule_restart,
            on_consul_cluster=lambda: self.tasks.spawn(self._leave_consul_cluster()),
        )

    def _create_client_mode(self) -> AgentMode:
        return ClientMode(
            self.options,
            self.gossip.servers,
            access=self.access,
            tls=self.certificates.rpc,
            metrics=self.metrics,
            rng=self.rng,
            on_new_server=lambda: self.syncer.request_full_sync(),
            contact_hooks=ContactHooks(
                is_suspect=self.gossip.lan.is_suspect,
                is_missing_udp=self.gossip.lan.is_missing_udp,
                may_be_alive=self.gossip.lan.may_be_alive,
                count_members=self.gossip.lan.count_members,
                extra_suspicion_seconds=self.gossip.lan.extra_suspicion_seconds,
                has_gossip=lambda: not self.gossip.lan.is_cut_off(),
                create_report=self._create_liveness_report,
                request_sync=lambda: self.syncer.request_full_sync(),
                has_loaded_answers=lambda: self._has_loaded_answers,
            ),
            features=self._schema.features,
        )

    def _create_syncer(self) -> Syncer:
        options = self.options
        return Syncer(
            self.local,
            self.delegate,
            settings.node_identity(options, self.node_id),
            tokens=self.tokens,
            cluster_size=self.gossip.cluster_size,
            check_update_interval=options.check_update_interval,
            on_synced=self._report_sync,
            when_listening=self._when_listening,
            find_removal_refusal=lambda service: settings.find_remote_refusal(
                self.options, "/v1/agent/service/deregister/", service
            ),
            metrics=self.metrics,
            rng=self.rng,
        )

    def _report_sync(self, failed_at: int) -> None:
        """Handle a full sync. If the node was marked as failed, tell the leader, which may then mark it as alive again."""
        self.tasks.spawn(self.mode.records.cluster.record_sync())
        tags = self.gossip.lan.local_member().tags
        if failed_at and tags.get(SYNCED_TAG) != str(failed_at) and RESTART_TAG not in tags:
            self.gossip.lan.update_tags(tags | {SYNCED_TAG: str(failed_at)})

    def _create_liveness_report(self, server_id: str) -> LivenessReport:
        return LivenessReport(
            server_id=server_id,
            node=self.options.node_name,
            node_id=self.node_id,
            token=self.tokens.node_token,
            synced=int(self.gossip.lan.local_member().tags.get(SYNCED_TAG, 0)),
        )

    def _when_listening(self, callback: Callable[[], None]) -> None:
        async def call_later() -> None:
            await self._is_listening.wait()
            callback()

        if self._is_listening.is_set():
            callback()
        else:
            self.tasks.spawn(call_later())

    async def _start_parts(self) -> None:
        await self.mode.start()
        self._cleanup.push_async_callback(self.mode.stop)
        self._cleanup.push_async_callback(self.gossip.stop)
        await self.gossip.start(
            self.mode, self.events, on_claim_refuted=self.syncer.confirm_registration, request_sync=self.syncer.request_full_sync
        )
        self.mode.on_gossip_started()
        if not self.is_standby:
            self._start_local_state()
        await self._start_listeners()
        self._is_listening.set()
        self._certificate_monitor.start()
        self._cleanup.push_async_callback(self._certificate_monitor.stop)
        self.tasks.spawn(stop_agent_on_failure(self.gossip.join_configured))
        telemetry = self.options.telemetry
        for protocol in COLLECTOR_KEYS:
            if address := read_collector(telemetry, protocol):
                self.tasks.spawn(keep_running(export_metrics, self.metrics, protocol, address, telemetry.dogstatsd_tags))
        self._start_auto_reload()
        self.tasks.spawn(keep_running(collect_when_grown, self.metrics))
        set_tag = partial(self.gossip.lan.set_tag, PROBLEMS_TAG)
        names = list_allowed_problems(self._schema, self.options, self.node_id)
        self.tasks.spawn(keep_running(announce_problems, self.metrics, self._find_problems, self.gossip.members, set_tag, names))
        if not self.options.disable_coordinates:
            self.tasks.spawn(keep_running(self._send_coordinates))

    async def _find_problems(self) -> set[str]:
        problems = {SYNC_REJECTED: self.syncer.has_lasting_rejection()}
        if not self.options.server:
            problems |= {"disk": not await self.local.can_write_files(), NEW_CLUSTER: await self.mode.records.cluster.refresh()}
        return {name for name, is_present in problems.items() if is_present}

    def _start_local_state(self) -> None:
        try:
            self.local.start(settings.service_specs(self.options), settings.check_specs(self.options))
        except DiscoveryError as error:
            raise StartFailed(error.text) from None
        self._cleanup.push_async_callback(self.local.close)
        self.syncer.start()
        self._cleanup.push_async_callback(self.syncer.stop)

    async def _start_listeners(self) -> None:
        dns_addresses = settings.dns_addresses(self.options)
        with opening(f"DNS on {_format_addresses(dns_addresses)}"):
            await self.dns.start(bind_all(dns_addresses, reuse_port=self.options.dns_config.reuse_port))
        self._cleanup.push_async_callback(self.dns.stop)
        self._cleanup.push_async_callback(self._features.stop)
        await self._features.start(self)
        quota = ClientQuota(open_files.get_limit() // 8, self.options.limits.grpc_max_conns_per_client)
        grpc = GrpcServer(quota, self.grpc)
        grpc_listeners = settings.grpc_listeners(self.options, self.certificates.grpc)
        with opening(f"gRPC on {_format_listeners(grpc_listeners)}"):
            await grpc.start(grpc_listeners)
        self._cleanup.push_async_callback(grpc.stop)
        http_listeners = settings.http_listeners(self.options, self.certificates.https)
        with opening(f"HTTP on {_format_listeners(http_listeners)}"):
            await self.http.start(http_listeners)
        self._cleanup.push_async_callback(self.http.stop)

    async def _send_coordinates(self) -> None:
        """Update this node's coordinate in the catalog periodically. Source: Consul documentation, network coordinates."""
        while True:
            interval = max(_MIN_COORDINATE_SECONDS, self.gossip.cluster_size() / _COORDINATES_PER_SECOND)
            await asyncio.sleep(interval + self.rng.uniform(0, interval))
            request = CoordinateUpdateRequest(
                datacenter=self.options.datacenter,
                token=self.tokens.node_token,
                node=self.options.node_name,
                coord=self.gossip.lan.coordinate(),
            )
            try:
                await self.delegate.call(methods.COORDINATE_UPDATE, request)
            except DiscoveryError as error:
                _log.debug("network coordinate not sent, will retry", extra=fields(error=error.text))

    # --- Features ----------------------------------------------------------------------------------------------------

    def start_task(self, work: Callable[[], Awaitable[object]]) -> None:
        async def run() -> None:
            await self._is_listening.wait()
            await keep_running(work)

        self.tasks.spawn(run())

    def is_configured(self, key: str) -> bool:
        return key in self._loaded.locations

    def on_reload(self, callback: Callable[[], object]) -> None:
        self._reload_callbacks.append(callback)

    def start_leaving(self) -> None:
        self.tasks.spawn(stop_agent_on_failure(self.leave))

    # --- Leave and stop ----------------------------------------------------------------------------------------------

    async def announce_restart(self) -> None:
        _log.info("announcing a restart")
        self.local.prepare_restart()
        # The tags of a server may have no space for both.
        self.gossip.lan.set_tag(SYNCED_TAG, "")
        self.gossip.lan.set_tag(RESTART_TAG, "1")
        self.mode.announce_restart()
        await asyncio.sleep(_ANNOUNCEMENT_ROUNDS * self.options.gossip_lan.gossip_interval)

    async def leave(self) -> None:
        """Leave the cluster gracefully, then set `finished`.

        `finished` is set in a later loop iteration, so that a caller over HTTP still receives its response.
        """
        if self.is_leaving:
            return
        self.is_leaving = True
        self.systemd.report_stopping()
        _log.info("leaving the cluster")
        await self.mode.prepare_leave()
        await self.syncer.stop()
        try:
            async with asyncio.timeout(_LEAVE_TIMEOUT_SECONDS):
                await self.mode.hand_over_leadership()
                await self.gossip.leave()
                await self.mode.drain()
        except TimeoutError:
            _log.warning(
                "graceful leave timed out, use force-leave on another agent if this node is listed as failed",
                extra=fields(node=self.options.node_name, timeout_seconds=_LEAVE_TIMEOUT_SECONDS),
            )
        asyncio.get_running_loop().call_soon(self.finish, 0)

    async def _leave_consul_cluster(self) -> None:
        """End the agent with an error, because it has joined Consul's servers.

        Leave the gossip pools first, so that Consul's leader removes this server from its peers.
        """
        if self.is_leaving:
            return
        self.is_leaving = True
        try:
            await self.gossip.leave()
        finally:
            self.finish(1)

    async def stop(self) -> None:
        """Stop all parts. The other agents see a failure, unless `leave` was called before."""
        await self.mode.hand_over_leadership()
        await self.tasks.cancel_all()
        await self._cleanup.aclose()

    def finish(self, status: int) -> None:
        """Request the end of the process with this exit status."""
        if not self.finished.done():
            self.systemd.report_stopping()
            self.finished.set_result(status)

    async def _schedule_restart(self, seconds: float) -> None:
        try:
            await CONFIG_THREADS.run(check_configuration, self._schema.features, self._loaded)
        except ConfigError as error:
            reason = self.logs.redact(str(error))
            raise RequestFailed(f"the server is not repaired, because its agent could not start again: {reason}") from None
        asyncio.get_running_loop().call_later(seconds, self._restart_without_log)

    def _restart_without_log(self) -> None:
        # systemd must not learn of this stop: it would kill the process after its time limit.
        if not self.finished.done() and not self.is_leaving:
            _log.warning("restarting to replace the state of this server, as an operator has requested")
            self.wants_restart = True
            self.finished.set_result(0)

    def create_successor(self) -> Agent:
        """Return a new agent with the current configuration and tokens, to start in this process after this agent has stopped."""
        successor = Agent(self._schema, self._sources, self._loaded, self.logs, is_standby=self.is_standby)
        successor.systemd = self.systemd
        successor._inherited_tokens = self._tokens
        successor._api_tokens = self._api_tokens
        successor._is_successor = True
        return successor

    def _on_server_failure(self, error: BaseException) -> None:
        _log.critical("server failed, stopping the agent", extra=fields(error=error))
        self.finish(1)

    async def set_token(self, slot: str, secret: str) -> None:
        """Replace one of this agent's own tokens. Unless it is for DNS, sync in case the old one was missing a permission."""
        self._tokens.set(slot, secret)
        self._hide_tokens()
        self.dns.reconfigure(settings.dns_options(self.options, self.tokens))
        if slot != "dns":
            self.syncer.request_full_sync(stagger=False)
        await self._tokens.wait_until_stored()

    def describe_loaded_config(self) -> dict[str, object]:
        return {
            "Checksums": dict(self._loaded.checksums),
            "NeedsRestart": self.list_keys_awaiting_restart(),
            "EmptyTemplates": list(self._empty_templates_at_start),
        }

    def list_keys_awaiting_restart(self) -> list[str]:
        changed = find_keys_requiring_restart(self._options_at_start, self._loaded.options)
        # A restart applies neither of these. The keyring and the cluster have their own values.
        has_keyring = self.gossip.keyrings.overrides_encrypt
        return [key for key in changed if not (key.startswith("autopilot.") or (key == "encrypt" and has_keyring))]

    def list_tokens_from_api(self) -> list[str]:
        """Return the keys of `acl.tokens` for which this agent uses a token that was set over the API."""
        return self._tokens.list_set_slots()

    def _hide_tokens(self) -> None:
        """Make the log hide every token that was set over the API, including those that have been replaced since."""
        self._api_tokens |= self._tokens.secrets()
        self.logs.redact = Redactor(self._loaded.secrets | self._api_tokens)

    # --- Reload ------------------------------------------------------------------------------------------------------

    def _start_auto_reload(self) -> None:
        if self.options.auto_reload_config and (self._auto_reload is None or self._auto_reload.done()):
            reload = partial(self.reload, is_automatic=True)
            self._auto_reload = self.tasks.spawn(keep_running(reload_on_changes, self._sources, lambda: self._loaded, reload))

    async def reload(self, *, is_automatic: bool = False) -> None:
        """Read the configuration again, and apply the options that can change while the agent runs. Raises `RequestFailed`."""
        if self._waiting_reload is None:
            self._waiting_reload = self.tasks.spawn(self._reload_in_turn())
            self._is_reload_automatic = True
        self._is_reload_automatic &= is_automatic
        # A client that disconnects must not cancel the reload of the others, or keep a feature from starting.
        if error := await asyncio.shield(self._waiting_reload):
            raise RequestFailed(f"Failed to reload: {error}")

    async def _reload_in_turn(self) -> str:
        """Reload after the running reload has ended. Return the error, or an empty text."""
        async with self._reload_lock:
            self._waiting_reload = None
            with self.systemd.report_reload():
                error = await self._reload(is_automatic=self._is_reload_automatic)
        self._start_auto_reload()
        return error

    async def _reload(self, *, is_automatic: bool) -> str:
        try:
            loaded = await CONFIG_THREADS.run(load, self._schema.features, self._sources)
            if is_automatic:
                require_same_verification(self.options, loaded.options)
            contexts = await CONFIG_THREADS.run(check_configuration, self._schema.features, loaded)
            # Later log lines may still contain secrets of the previous configuration.
            self.logs.redact = Redactor(self._loaded.secrets | loaded.secrets | self._api_tokens)
            self._apply(loaded.options, contexts)
            self._loaded = loaded
        except (ConfigError, DiscoveryError, KeyringError, ValueError) as error:
            _log.error("configuration not reloaded, correct the error and reload again", extra=fields(error=error))
            return self.logs.redact(str(error)) or type(error).__name__
        for callback in self._reload_callbacks:
            callback()
        await self._start_new_features()
        for warning in loaded.warnings:
            _log.warning(warning)
        _log.info("configuration reloaded")
        return ""

    async def _start_new_features(self) -> None:
        try:
            await self._features.load(self.options, is_reload=True)
            await self._features.start(self)
        except StartFailed as error:
            _log.error("feature not started, correct the error and restart the agent", extra=fields(error=error))

    async def _reload_certificates(self) -> None:
        """Read all certificate files again, but not the configuration. Raises `ConfigError`, and then changes nothing."""
        async with self._reload_lock:
            contexts = await CONFIG_THREADS.run(read_certificates, self._loaded)
            self.certificates.replace(contexts)
            self.local.reconfigure(settings.local_settings(self.options, contexts.checks, self.tokens))

    def _apply(self, options: Options, contexts: Contexts) -> None:
        """Apply changed options. Raises `DiscoveryError` for an invalid definition, and then changes nothing."""
        unapplied = find_keys_requiring_restart(self._loaded.options, options)
        options = replace(options, **{key: getattr(self.options, key) for key in _KEYS_OF_THE_START})
        self._reload_definitions(options, contexts)
        for key in unapplied:
            if key == "encrypt" and self.gossip.keyrings.overrides_encrypt:
                self.gossip.keyrings.check_configured_key(options.encrypt)
            elif key.startswith("autopilot."):
                text = 'option changed, but applies only to a new cluster; run "discovery operator autopilot set-config"'
                _log.warning(text, extra=fields(option=key))
            else:
                _log.warning("option changed, restart the agent to apply it", extra=fields(option=key))
        self.certificates.replace(contexts)
        self._certificate_monitor.start()
        self.options = options
        self.logs.set_level(options.log_level)
        self.logs.set_sublevels(settings.log_options(options).sublevels)
        self.metrics.set_filter(options.telemetry.prefix_filter, default=options.telemetry.filter_default)
        self.http.reconfigure(settings.http_options(options, self._schema.features))
        limit_requests(options)
        self._tokens.configure(settings.token_slots(options))
        self.dns.reconfigure(settings.dns_options(options, self.tokens))
        self.syncer.set_identity(settings.node_identity(options, self.node_id))
        self.mode.reconfigure(options)

    def _reload_definitions(self, options: Options, contexts: Contexts) -> None:
        self.syncer.pause()
        try:
            self.local.reconfigure(settings.local_settings(options, contexts.checks, self.tokens))
            self.local.reload_definitions(settings.service_specs(options), settings.check_specs(options))
        except DiscoveryError:
            self.local.reconfigure(settings.local_settings(self.options, self.certificates.checks(), self.tokens))
            raise
        finally:
            self.syncer.resume()
            self.syncer.request_full_sync(stagger=False)


def _format_listeners(listeners: Iterable[Listener]) -> str:
    return _format_addresses((listener.host or listener.unix_path, listener.port) for listener in listeners)


def _format_addresses(addresses: Iterable[tuple[str, int]]) -> str:
    return ", ".join(join_host_port(host, port) if port else host for host, port in addresses)
