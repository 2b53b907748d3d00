"""Collection of the reports of all servers. Any server can do it, so it also works without a leader."""

import asyncio
import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import ServerId
from discovery.features.status import schema
from discovery.features.status.schema import BackupState, CertificateState, ServerReport, ServerReports, ServerReportsRequest
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty
from discovery.server.context import ServerContext
from discovery.server.leader.autopilot import find_server_meta
from discovery.state.store import StateStore
from discovery.tasks import Usage, runtime
from discovery.telemetry import Metrics

from .recorder import Recorder

_TIMEOUT_SECONDS: Final = 3.0
_FORWARD_PAUSE_SECONDS: Final = 20.0
_DAY_SECONDS: Final = 24 * 3600
_MESH_ROOT_WARNING_DAYS: Final = 30
"""The limit of the alert `DiscoveryMeshRootExpiring`."""


class Reporter:
    """Handlers of `Internal.ServerReports` and `Internal.StartRecording`."""

    def __init__(self, server: ServerContext, recorder: Recorder) -> None:
        self._server = server
        self._recorder = recorder
        self._forwarded_at = -math.inf

    async def list_reports(self, request: ServerReportsRequest) -> ServerReports:
        if request.forwarded:
            return ServerReports(servers=[self._build_own_report(request)])
        peers = self._server.replica.configuration.servers
        return ServerReports(servers=list(await asyncio.gather(*(self._fetch_report(peer.id, request) for peer in peers))))

    async def start_recording(self, request: schema.StartRecordingRequest) -> Empty:
        """Pass the request on to the other servers. Its arrival installs this feature, which starts the recorder."""
        # Thousands of client agents may serve the interface.
        if not request.forwarded and runtime.monotonic() - self._forwarded_at >= _FORWARD_PAUSE_SECONDS:
            self._forwarded_at = runtime.monotonic()
            await asyncio.gather(*(self._forward_start(other.id) for other in self._server.members.find_other_servers()))
        return Empty()

    async def _forward_start(self, server_id: ServerId) -> None:
        await self._call(server_id, schema.INTERNAL_START_RECORDING, schema.StartRecordingRequest(forwarded=True))

    async def _call[Request: msgspec.Struct, Reply](
        self, server_id: ServerId, method: Method[Request, Reply], request: Request
    ) -> Reply | None:
        """Return the reply of another server, or None if it has failed, is too slow or rejects the request."""
        others = self._server.members.find_other_servers()
        if address := next((each.rpc_address for each in others if each.id == server_id), None):
            with suppress(DiscoveryError, TimeoutError):
                async with asyncio.timeout(_TIMEOUT_SECONDS):
                    return await self._server.leader_link.call(address, method, request)
        return None

    async def _fetch_report(self, server_id: ServerId, request: ServerReportsRequest) -> ServerReport:
        if server_id == self._server.replica.server_id:
            report = self._build_own_report(request)
        else:
            reply = await self._call(server_id, schema.INTERNAL_SERVER_REPORTS, replace(request, forwarded=True))
            report = reply.servers[0] if reply else ServerReport(name=self._server.members.name_of(server_id))
        # The forwarding server adds the zone, so that this one can reply while it installs a snapshot.
        zone = "" if request.forwarded else await self._server.reader.read(self._find_zone, server_id)
        return replace(report, id=server_id, zone=zone)

    def _find_zone(self, store: StateStore, server_id: ServerId) -> str:
        """Return the zone from the catalog, which also has that of a failed server."""
        tag = self._server.autopilot.get_settings(store).redundancy_zone_tag or self._server.agent_options.ranges.zone_tag
        return find_server_meta(store, server_id).get(tag, "")

    def _build_own_report(self, request: ServerReportsRequest) -> ServerReport:
        comparison = self._server.comparisons.get_current()
        primary = self._server.primary
        return ServerReport(
            name=self._server.agent_options.node_name,
            has_replied=True,
            samples=list(self._recorder.samples) if request.with_samples else [],
            certificates=list(_list_certificates(self._server.metrics)),
            backup=_read_backup(self._server.metrics),
            comparison=comparison if len(comparison.servers) > 1 else None,
            replication=primary.report() if primary is not None and self._server.replica.leader_ready else None,
            load=_read_load(self._server.metrics.usage),
        )


def _read_load(usage: Usage) -> schema.ServerLoad:
    clients = [schema.BusyClient(address=client, endpoint=name, share=share) for (client, name), share in usage.list_busiest()]
    return schema.ServerLoad(saturation=usage.measure_saturation(), clients=clients)


def _list_certificates(metrics: Metrics) -> Iterator[CertificateState]:
    for (file, subject), gauge in metrics.certificate_days_left.items():
        yield CertificateState(
            file=file, subject=subject, days_left=gauge.value, action=metrics.certificate_actions[file, subject]()
        )
    if seconds_left := metrics.read_gauge("mesh.active-root-ca.expiry"):
        days_left = seconds_left / _DAY_SECONDS
        action = "rotate the root in the primary datacenter" if days_left < _MESH_ROOT_WARNING_DAYS else ""
        yield CertificateState(subject="Mesh root CA", days_left=days_left, action=action)


def _read_backup(metrics: Metrics) -> BackupState | None:
    overdue_seconds = metrics.read_gauge("backup.overdue_seconds")
    if overdue_seconds is None:
        return None
    return BackupState(
        saved_at=metrics.read_gauge("backup.last_saved") or 0.0,
        size_bytes=int(metrics.read_gauge("backup.size_bytes") or 0),
        overdue_seconds=overdue_seconds,
        failures=int(metrics.read_gauge("backup.consecutive_failures") or 0),
    )
