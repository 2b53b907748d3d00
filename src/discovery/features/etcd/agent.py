"""Start of etcd's API. Imported only if it is enabled."""

import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from discovery.config.options import Options
from discovery.daemon import open_files, settings
from discovery.daemon.certificates import rpc_options
from discovery.daemon.errors import opening
from discovery.model.identifiers import expand_wildcard
from discovery.model.urls import Url, parse_url
from discovery.telemetry import Metrics, fields
from discovery.transport.listeners.options import Listener

from .api.options import EtcdOptions
from .api.server import EtcdServer
from .state.backend import Backend

_log = logging.getLogger(__name__)


@asynccontextmanager
async def serve_etcd(options: Options, backend: Backend, tls: settings.GetTlsContext, metrics: Metrics) -> AsyncIterator[None]:
    """Serve the API on all configured URLs. `tls` returns the context of each new connection. Raises `StartFailed`."""
    server = EtcdServer(backend, _etcd_options(options), metrics)
    etcd, timeout = options.etcd, options.limits.https_handshake_timeout
    try:
        for texts, listen in ((etcd.listen_client_urls, server.listen), (etcd.listen_metrics_urls, server.listen_for_monitoring)):
            for url in _list_bound_urls(texts):
                context = tls if url.has_tls else None
                with opening(f"etcd's API on {url}"):
                    await listen(Listener(host=url.host, port=url.port, tls_context=context, handshake_timeout=timeout))
        _log.info("serving etcd's API", extra=fields(urls=",".join(options.etcd.listen_client_urls)))
        yield
    finally:
        await server.stop()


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
        has_peer_tls=rpc_options(options).verify_outgoing,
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
        requires_remote_identity=options.acl.is_denying_by_default(),
        allowed_origins=options.http_config.allowed_origins,
        dns_domain=options.domain,
    )
