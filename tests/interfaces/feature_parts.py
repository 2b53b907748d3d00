"""The entry points of all features, each with the type that the core expects. This code never runs.

The core imports these modules by name, so only this file lets mypy compare the two sides.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import BinaryIO, Protocol

from discovery.client.features import ClientContext
from discovery.config.decode import Settings
from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Options
from discovery.daemon.features import AgentContext
from discovery.features.agent_commands import agent as agent_commands_agent
from discovery.features.agent_commands import http as agent_commands_http
from discovery.features.agent_commands import rpc as agent_commands_rpc
from discovery.features.agent_commands import state as agent_commands_state
from discovery.features.backups import agent as backups_agent
from discovery.features.backups import validation as backups_validation
from discovery.features.callers import agent as callers_agent
from discovery.features.callers import http as callers_http
from discovery.features.callers import rpc as callers_rpc
from discovery.features.cloud_join import agent as cloud_join_agent
from discovery.features.dataplane import agent as dataplane_agent
from discovery.features.diagnostics import http as diagnostics_http
from discovery.features.etcd import agent as etcd_agent
from discovery.features.etcd import http as etcd_http
from discovery.features.etcd import rpc as etcd_rpc
from discovery.features.etcd import state as etcd_state
from discovery.features.etcd import validation as etcd_validation
from discovery.features.etcd.files import conversion as etcd_conversion
from discovery.features.external_checks import agent as external_checks_agent
from discovery.features.external_checks import http as external_checks_http
from discovery.features.external_checks import rpc as external_checks_rpc
from discovery.features.history import agent as history_agent
from discovery.features.history import http as history_http
from discovery.features.history import rpc as history_rpc
from discovery.features.history import state as history_state
from discovery.features.history import validation as history_validation
from discovery.features.kubernetes_sync import agent as kubernetes_sync_agent
from discovery.features.kubernetes_sync import validation as kubernetes_sync_validation
from discovery.features.login import http as login_http
from discovery.features.login import rpc as login_rpc
from discovery.features.mesh import agent as mesh_agent
from discovery.features.mesh import http as mesh_http
from discovery.features.mesh import rpc as mesh_rpc
from discovery.features.mesh import state as mesh_state
from discovery.features.mesh import validation as mesh_validation
from discovery.features.migration.snapshot import conversion as consul_conversion
from discovery.features.peering import agent as peering_agent
from discovery.features.peering import http as peering_http
from discovery.features.peering import rpc as peering_rpc
from discovery.features.peering import state as peering_state
from discovery.features.pods import agent as pods_agent
from discovery.features.pods import rpc as pods_rpc
from discovery.features.pods import validation as pods_validation
from discovery.features.prometheus import http as prometheus_http
from discovery.features.ranges import client as ranges_client
from discovery.features.ranges import http as ranges_http
from discovery.features.ranges import local_files as ranges_local_files
from discovery.features.ranges import rpc as ranges_rpc
from discovery.features.ranges import state as ranges_state
from discovery.features.ranges import validation as ranges_validation
from discovery.features.sql import agent as sql_agent
from discovery.features.sql import validation as sql_validation
from discovery.features.status import http as status_http
from discovery.features.status import rpc as status_rpc
from discovery.features.ui import agent as ui_agent
from discovery.features.ui import http as ui_http
from discovery.features.watches import agent as watches_agent
from discovery.features.watches import validation as watches_validation
from discovery.http.routes import Route
from discovery.server.context import GroupContext, ServerContext
from discovery.server.external_data import ExternalData
from discovery.server.external_files import LocalFiles
from discovery.state.features import CoreTables, FeatureState


class Conversion(Protocol):
    @property
    def meta(self) -> object: ...
    def encode(self) -> Iterator[bytes]: ...
    def describe(self) -> str: ...
    def count_rows(self) -> object: ...
    def describe_losses(self) -> Iterable[str]: ...


RPC_INSTALL: list[Callable[[ServerContext], object]] = [
    agent_commands_rpc.install,
    callers_rpc.install,
    etcd_rpc.install,
    external_checks_rpc.install,
    history_rpc.install,
    login_rpc.install,
    mesh_rpc.install,
    peering_rpc.install,
    pods_rpc.install,
    ranges_rpc.install,
    status_rpc.install,
]
RPC_INSTALL_KEY_READS: list[Callable[[GroupContext], None]] = [history_rpc.install_key_reads, status_rpc.install_key_reads]
STATE_STATE: list[Callable[[CoreTables], FeatureState]] = [
    agent_commands_state.State,
    etcd_state.State,
    history_state.State,
    mesh_state.State,
    peering_state.State,
    ranges_state.State,
]
HTTP_ROUTES: list[Sequence[Route]] = [
    agent_commands_http.ROUTES,
    callers_http.ROUTES,
    diagnostics_http.ROUTES,
    etcd_http.ROUTES,
    external_checks_http.ROUTES,
    history_http.ROUTES,
    login_http.ROUTES,
    mesh_http.ROUTES,
    peering_http.ROUTES,
    prometheus_http.ROUTES,
    ranges_http.ROUTES,
    status_http.ROUTES,
    ui_http.ROUTES,
]
HTTP_PAGES: list[Route] = [ui_http.PAGES]
AGENT_RUN: list[Callable[[AgentContext], AbstractAsyncContextManager[None]]] = [
    agent_commands_agent.run,
    backups_agent.run,
    callers_agent.run,
    cloud_join_agent.run,
    dataplane_agent.run,
    etcd_agent.run,
    external_checks_agent.run,
    history_agent.run,
    kubernetes_sync_agent.run,
    mesh_agent.run,
    peering_agent.run,
    pods_agent.run,
    sql_agent.run,
    ui_agent.run,
    watches_agent.run,
]
AGENT_PREPARE: list[Callable[[AgentContext], None]] = [etcd_agent.prepare, history_agent.prepare, mesh_agent.prepare]
AGENT_CHECK_DIRECTORIES: list[Callable[[Options], None]] = [etcd_agent.check_directories]
CLIENT_RUN: list[Callable[[ClientContext], Awaitable[None]]] = [ranges_client.run]
VALIDATION_ADJUST: list[Callable[[Settings], Settings]] = [etcd_validation.adjust]
VALIDATION_COMPLETE: list[Callable[[Options, ErrorCollector], Options]] = [etcd_validation.complete, pods_validation.complete]
VALIDATION_VALIDATE: list[Callable[[Options, ErrorCollector], None]] = [
    history_validation.validate,
    kubernetes_sync_validation.validate,
    mesh_validation.validate,
    sql_validation.validate,
    watches_validation.validate,
]
VALIDATION_FIND_WARNINGS: list[Callable[[Options, Settings], Iterable[str]]] = [
    backups_validation.find_warnings,
    etcd_validation.find_warnings,
    history_validation.find_warnings,
    kubernetes_sync_validation.find_warnings,
    mesh_validation.find_warnings,
    pods_validation.find_warnings,
    ranges_validation.find_warnings,
    sql_validation.find_warnings,
]
LOCAL_FILES: list[LocalFiles] = [ranges_local_files]
EXTERNAL_DATA: list[Callable[[ServerContext], ExternalData]] = [lambda server: ranges_rpc.install(server).external_data]
CONVERSIONS: list[Callable[[BinaryIO], Conversion]] = [consul_conversion.Conversion, etcd_conversion.Conversion]
