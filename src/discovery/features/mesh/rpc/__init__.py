"""RPC endpoints of the mesh with their access rules, and the start of its leader tasks."""

from discovery.config.options import Options
from discovery.features.mesh import INTERMEDIATE_OVERDUE, ROOT_EXPIRY, SIGNER_EXPIRY
from discovery.features.mesh.ca.roots import find_signer, is_intermediate, renewal_time, to_public
from discovery.features.mesh.ca.settings import to_api_names
from discovery.features.mesh.leader.bootstrap_entries import EntryBootstrap
from discovery.features.mesh.leader.connect_ca import MeshCa, read_roots
from discovery.features.mesh.leader.entry_replication import has_own_entries
from discovery.features.mesh.leader.entry_writer import EntryWriter, report_oversized
from discovery.features.mesh.leader.primary import MeshTrustDomains, PrimaryDatacenter
from discovery.features.mesh.schema import CaRoot
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.replication.store_reader import StoreReader
from discovery.server.context import ServerContext
from discovery.tasks import keep_running, runtime
from discovery.telemetry import Metrics

from . import closed_proxies, entries, peers, proxies, topology, virtual_ips
from .connect_ca import ConnectCaEndpoints


def install(server: ServerContext) -> MeshCa | None:
    """Return the CA, or None if Connect is disabled."""
    connect = server.agent_options.connect
    primary = None
    if server.primary is not None:
        primary = PrimaryDatacenter(server, server.primary)
        server.primary.has_own_entries = has_own_entries
        if connect.enabled:
            server.primary.trust_domains = MeshTrustDomains(server.primary)
    ca = MeshCa(server, connect.ca_provider, to_api_names(connect.ca_config), primary) if connect.enabled else None
    if ca is not None:
        server.add_leader_task(ca.run)
        server.add_leader_task(ca.renew_vault_token)
        _report_expiry(server.metrics, server.reader)
    ConnectCaEndpoints(server, ca)
    writer = EntryWriter(server)
    server.tasks.spawn(keep_running(report_oversized, server))
    entries.install(server, writer, primary)
    proxies.install(server)
    peers.install(server)
    topology.install(server)
    closed_proxies.install(server)
    virtual_ips.install(server)
    bootstrap = EntryBootstrap(server, writer, _read_bootstrap_entries(server.agent_options), is_primary=primary is None)
    server.add_leader_task(bootstrap.run)
    server.hooks.on_reload.append(lambda options: bootstrap.reconfigure(_read_bootstrap_entries(options)))
    return ca


def _read_bootstrap_entries(options: Options) -> tuple[ConfigEntryRequest, ...]:
    if not options.config_entries.bootstrap:
        return ()
    # This large module is loaded already, because it has validated the entries.
    from discovery.features.mesh.validation import read_bootstrap_entries

    return tuple(read_bootstrap_entries(options))


def _report_expiry(metrics: Metrics, reader: StoreReader) -> None:
    """Connect the gauges. They read the store, so they also work if renewal has stopped."""
    list_roots = reader.poll(lambda store: read_roots(store).value, list[CaRoot]())
    metrics.gauge(ROOT_EXPIRY).read = lambda: _seconds_left(find_signer(to_public(list_roots())))
    metrics.gauge(SIGNER_EXPIRY).read = lambda: _seconds_left(find_signer(list_roots()))
    metrics.gauge(INTERMEDIATE_OVERDUE).read = lambda: _seconds_overdue(find_signer(list_roots()))


def _seconds_left(certificate: CaRoot | None) -> float | None:
    return None if certificate is None else certificate.not_after / 1e9 - runtime.time()


def _seconds_overdue(signer: CaRoot | None) -> float:
    if signer is None or not is_intermediate(signer):
        return 0.0
    return max(0.0, runtime.time() - renewal_time(signer) / 1e9)
