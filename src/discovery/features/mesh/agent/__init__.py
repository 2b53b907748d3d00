"""Parts of the mesh that run on every agent: the entry point of xDS, `auto_encrypt`, and a check before the start."""

from collections import Counter
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from discovery.daemon.errors import StartFailed
from discovery.daemon.features import AgentContext
from discovery.features.mesh import FEATURE, XDS_STREAM_LIMIT, XDS_STREAMS
from discovery.features.mesh.leaf_certificates import create_leaf_certificates
from discovery.model.server_members import ALIVE, find_servers
from discovery.storage.files import has_had_log
from discovery.tasks import load_module
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status

from .auto_encrypt import CertificateRequester, trust_issued_certificates

if TYPE_CHECKING:
    from discovery.features.mesh.xds.queries import SharedQueries
    from discovery.features.mesh.xds.shedding import StreamShedder
    from discovery.features.mesh.xds.sources import CatalogStreams

XDS_PATH: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
PROXYLESS_PATH: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"


def prepare(agent: AgentContext) -> None:
    """Raise `StartFailed` if this server could create a cluster that does not have all of `config_entries.bootstrap`.

    Such a cluster would run without the denials in those entries. In an existing cluster, an entry may depend on stored ones.
    """
    options = agent.options
    is_primary = options.primary_datacenter in ("", options.datacenter)
    if not (options.server and is_primary and options.config_entries.bootstrap):
        return
    can_create = options.bootstrap or options.bootstrap_expect
    if not options.dev_mode and (not can_create or has_had_log(Path(options.data_dir) / "raft")):
        return
    # Imported here, so that a client does not load the server's packages.
    from discovery.features.mesh.leader.bootstrap_trial import find_rejected
    from discovery.features.mesh.validation import read_bootstrap_entries

    if rejected := find_rejected(read_bootstrap_entries(options)):
        reasons = "; ".join(f'{request.kind} "{request.name}": {error.text.strip()}' for request, error in rejected)
        raise StartFailed(
            f"config_entries.bootstrap has entries that a new cluster would reject ({reasons}). Correct them, or add the "
            "entries that they depend on. Entries that the cluster already has are never changed"
        )


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    options = agent.options
    leaves = agent.http.api.share(create_leaf_certificates)
    queries: SharedQueries = {}
    query_counts: Counter[str] = Counter()
    stream_counts: Counter[Hashable] = Counter()
    catalog: CatalogStreams | None = None
    shedder: StreamShedder | None = None
    agent.metrics.gauge(XDS_STREAMS).read = stream_counts.total
    if agent.server:
        agent.metrics.gauge(XDS_STREAM_LIMIT).read = lambda: agent.options.limits.xds_max_streams

    async def serve_xds(stream: Call, *, is_proxyless: bool) -> None:
        nonlocal catalog, shedder
        try:
            await load_module("discovery.features.mesh.xds.server")
            from discovery.features.mesh.xds import reads, sources
            from discovery.features.mesh.xds.server import XdsServer, serve
        except ModuleNotFoundError as error:
            raise GrpcError(Status.UNIMPLEMENTED, FEATURE.describe_missing_library(error)) from None
        if agent.server:
            await load_module("discovery.features.mesh.xds.shedding")
            from discovery.features.mesh.xds import shedding

            shedder = shedder or shedding.StreamShedder(agent.server.memory, queries)
            catalog = catalog or sources.CatalogStreams(
                agent.server, lambda: agent.options.limits.xds_max_streams, lambda: agent.is_leaving, agent.start_task
            )
        server = XdsServer(
            caller=reads.Caller(agent.delegate, leaves, options.datacenter, options.node_name),
            local=agent.local,
            catalog=catalog,
            identities=agent.mode.identities,
            access=agent.access,
            advertise_address=options.advertise_addr,
            dns=lambda: reads.DnsRules(
                options.domain.strip("."),
                agent.options.dns_config.only_passing,
                options.translate_wan_addrs,
                options.alt_domain.strip("."),
                agent.http.api.options.locality,
            ),
            is_leaving=lambda: agent.is_leaving,
            queries=queries,
            query_counts=query_counts,
            stream_counts=stream_counts,
            lookups=agent.lookups,
            shedder=shedder,
        )
        with nullcontext() if shedder is None else shedder.admit(stream):
            if is_proxyless:
                await load_module("discovery.features.mesh.xds.proxyless")
                from discovery.features.mesh.xds import proxyless

                await proxyless.serve(server, stream)
            else:
                await serve(server, stream)

    agent.grpc.add_bidi_stream(XDS_PATH, partial(serve_xds, is_proxyless=False))
    agent.grpc.add_bidi_stream(PROXYLESS_PATH, partial(serve_xds, is_proxyless=True))
    if options.auto_encrypt.allow_tls:
        agent.start_task(partial(trust_issued_certificates, agent.delegate, agent.certificates))
    if options.auto_encrypt.tls and not options.tls.internal_rpc.cert_file:
        requester = CertificateRequester(
            options,
            agent.certificates,
            agent.delegate,
            list_servers=lambda: [
                server.rpc_address
                for server in find_servers(agent.gossip.servers(), options.datacenter)
                if server.status == ALIVE
            ],
            token=lambda: agent.tokens.agent or agent.tokens.default,
            on_issued=lambda: agent.syncer.request_full_sync(stagger=False),
            rng=agent.rng,
        )
        agent.start_task(requester.run)
    yield
