"""Start of etcd's API, and the directories of a server that was configured like a member of etcd."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from discovery.base.identifiers import expand_wildcard
from discovery.config.options import Options
from discovery.daemon import open_files, settings
from discovery.daemon.certificates import rpc_options
from discovery.daemon.errors import StartFailed, opening
from discovery.daemon.features import AgentContext
from discovery.features.etcd.urls import Url, parse_socket_url, parse_url
from discovery.replication.quorum_recovery import RecoveryRefused
from discovery.storage.files import LOG_FILE, atomic_write, fsync_dir, has_had_log
from discovery.storage.log import LogStore
from discovery.tasks import DATA_THREADS, keep_running
from discovery.telemetry import fields
from discovery.transport.listeners.options import Listener

from .api.monitoring.raft import RaftMeasurements
from .api.options import EtcdOptions
from .api.server import EtcdServer
from .files.directory import EtcdDirectory, UnusableDirectory
from .forced_cluster import ForcedCluster
from .rpc import install
from .rpc.backend import ServerBackend

_log = logging.getLogger("discovery.daemon")

_REMOVED_FILE: Final = "member-removed"
_MARK_SECONDS: Final = 5.0
INCOMPLETE_MARKER: Final = "migration-incomplete"
"""File in the data directory while it has only a part of the copy that `migrate etcd` makes."""


def check_directories(options: Options) -> None:
    """Raise `StartFailed` if the directories have files of etcd whose data would be lost, or an unfinished copy."""
    if os.path.exists(marker := Path(options.data_dir) / INCOMPLETE_MARKER):
        raise StartFailed(
            f'{marker} shows that "migrate etcd" has not finished. If it has on the other servers, delete this file. Otherwise '
            'move everything except "member" out of this directory, start etcd, and run "etcdctl alarm disarm"; '
            "that loses any writes that the new servers have accepted"
        )
    try:
        with opening(options.data_dir):
            EtcdDirectory(options.data_dir, options.etcd.wal_dir).check()
    except UnusableDirectory as error:
        raise StartFailed(str(error)) from None


def link_raft_directory(link: Path, wal_dir: Path) -> None:
    """Make `link` point to `wal_dir`, so that tools find the log through the data directory. Raises `StartFailed`."""
    with opening(f"etcd.wal_dir {wal_dir}"):
        if link.resolve() == wal_dir.resolve():
            if link.is_symlink() and not (wal_dir / LOG_FILE).exists() and not has_had_log(wal_dir):
                raise StartFailed(
                    f"the log is missing in {wal_dir}. Mount its disk, or empty {link.parent} to start without data; "
                    "that loses all writes that no other member has"
                )
        elif link.is_symlink() or link.exists():
            raise StartFailed(f"etcd.wal_dir is {wal_dir}, but the log is in {link.resolve()}. Move its files, and remove {link}")
        else:
            # Create the log first. If this start fails, the next one would take a link without a log for a missing disk.
            LogStore(wal_dir / LOG_FILE).close()
            link.symlink_to(wal_dir.resolve())
            fsync_dir(link.parent)


def prepare(agent: AgentContext) -> None:
    options = agent.options
    if not options.dev_mode:
        _force_new_cluster(options)
    if not options.dev_mode and Path(options.data_dir, _REMOVED_FILE).exists():
        raise StartFailed(
            f"the member has been permanently removed from the cluster. To let it join again, empty {options.data_dir} "
            'and run "etcdctl member add"; that loses its own copy of the data'
        )
    agent.metrics.raft_observer = RaftMeasurements(settings.raft_options(options).timings().heartbeat_interval)
    if options.dev_mode:
        return
    with opening(options.data_dir):
        # A migration copies from the running etcd, and not from its files.
        if not Path(options.data_dir, INCOMPLETE_MARKER).exists():
            EtcdDirectory(options.data_dir, options.etcd.wal_dir).claim()
    if options.etcd.wal_dir:
        link_raft_directory(Path(options.data_dir) / "raft", Path(options.etcd.wal_dir))


def _force_new_cluster(options: Options) -> None:
    forced = ForcedCluster(options.data_dir)
    try:
        with opening(options.data_dir):
            if not options.etcd.force_new_cluster:
                forced.reset()
            elif forced.apply():
                # Members that all start with the flag remove each other. The operator must be able to choose one of them.
                Path(options.data_dir, _REMOVED_FILE).unlink(missing_ok=True)
    except RecoveryRefused as refusal:
        raise StartFailed(f"force-new-cluster: {refusal}. Set it only on the member with the newest data") from None


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    """Run the member and its API. Raises `StartFailed`."""
    async with serve(agent, await start_member(agent)):
        yield


async def start_member(agent: AgentContext) -> ServerBackend:
    """Start what the server needs among its peers, and return the backend of the API."""
    assert agent.server is not None
    backend = await agent.server.load_feature(install)
    backend.membership.start_leaving = lambda: agent.tasks.spawn(_leave_for_good(agent))
    if agent.options.etcd.exchange_gossip_keys:
        backend.gossip_keys.attach(agent.gossip.lan)
        agent.tasks.spawn(keep_running(backend.gossip_keys.run))
    return backend


@asynccontextmanager
async def serve(agent: AgentContext, backend: ServerBackend) -> AsyncIterator[None]:
    """Serve the API on all configured URLs. Raises `StartFailed`."""
    options = agent.options
    server = EtcdServer(backend, _etcd_options(options), agent.metrics)
    etcd = options.etcd
    timeout = options.limits.https_handshake_timeout
    get_context = partial(agent.certificates.get_feature_context, "etcd")
    try:
        for texts, listen in ((etcd.listen_client_urls, server.listen), (etcd.listen_metrics_urls, server.listen_for_monitoring)):
            for socket_url in dict.fromkeys(filter(None, map(parse_socket_url, texts))):
                context = get_context if socket_url.has_tls else None
                with opening(f"etcd's API on {socket_url.path}"):
                    await listen(Listener(unix_path=socket_url.path, tls_context=context, handshake_timeout=timeout))
            for url in _list_bound_urls([text for text in texts if not parse_socket_url(text)]):
                context = get_context if url.has_tls else None
                with opening(f"etcd's API on {url}"):
                    await listen(Listener(host=url.host, port=url.port, tls_context=context, handshake_timeout=timeout))
        _log.info("serving etcd's API", extra=fields(urls=",".join(options.etcd.listen_client_urls)))
        yield
    finally:
        await server.stop()


async def _leave_for_good(agent: AgentContext) -> None:
    """Mark the data directory, and exit. After a restart, the server might not find a leader that tells it of its removal."""
    if not agent.options.dev_mode:
        try:
            await asyncio.wait_for(DATA_THREADS.run(_mark_removed, agent.options.data_dir), _MARK_SECONDS)
        except OSError as error:
            values = fields(error=str(error) or "the disk did not respond in time")
            _log.warning("failed to mark data_dir as that of a removed member, do not start it again", extra=values)
    agent.start_leaving()


def _mark_removed(data_dir: str) -> None:
    # An unfinished `force-new-cluster` would continue at the next start, and remove the members of the running cluster.
    if (forced := ForcedCluster(data_dir)).read_dropped() is not None:
        forced.finish()
    atomic_write(Path(data_dir, _REMOVED_FILE), b"")


def _list_bound_urls(texts: Sequence[str]) -> list[Url]:
    """Return one URL for each socket."""
    hosts: dict[Url, list[str]] = {}
    for url in dict.fromkeys(map(parse_url, texts)):
        hosts.setdefault(url._replace(host=""), []).append(url.host)
    return [url._replace(host=host) for url, listed in hosts.items() for host in expand_wildcard(listed)]


def _etcd_options(options: Options) -> EtcdOptions:
    etcd = options.etcd
    return EtcdOptions(
        name=options.node_name,
        advertise_client_urls=etcd.advertise_client_urls,
        advertise_peer_urls=etcd.advertise_peer_urls,
        has_peer_tls=rpc_options(options).verify_outgoing,
        has_acls=options.acl.enabled,
        max_learners=etcd.max_learners,
        strict_reconfig_check=etcd.strict_reconfig_check,
        quota_backend_bytes=max(0, etcd.quota_backend_bytes),
        max_request_bytes=etcd.max_request_bytes,
        max_txn_ops=etcd.max_txn_ops,
        grpc_keepalive_min_time=etcd.grpc_keepalive_min_time,
        grpc_keepalive_interval=etcd.grpc_keepalive_interval,
        grpc_keepalive_timeout=etcd.grpc_keepalive_timeout,
        watch_progress_notify_interval=etcd.watch_progress_notify_interval,
        measures_calls=etcd.metrics == "extensive",
        # Clients expect the shortest lease of etcd, so `raft_multiplier` does not count.
        election_timeout=settings.raft_options(options).election_timeout,
        max_connections=open_files.get_limit() // 2,
        max_connections_per_client=etcd.max_conns_per_client,
        auth_token_ttl=etcd.auth_token_ttl,
        bcrypt_cost=etcd.bcrypt_cost,
        client_cert_auth=etcd.client_cert_auth,
        has_gateway=etcd.enable_grpc_gateway,
        requires_identity=options.acl.is_denying_by_default(),
        allowed_origins=options.http_config.allowed_origins,
        dns_domain=options.domain,
        alt_domain=options.alt_domain,
    )
