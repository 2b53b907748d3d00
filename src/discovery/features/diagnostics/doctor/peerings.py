"""Checks of the peerings of the datacenter. A cluster without peerings and exports has no findings.

The servers of the *acceptor* have created the token, and those of the *dialer* connect to them.
"""

from typing import Any, Final

from discovery.api_client.members import Member
from discovery.base.identifiers import fold, join_host_port
from discovery.features.diagnostics.connections import try_connections
from discovery.model.mesh.peers import NEW_TOKEN_ADVICE

from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target, read_if_supported

_PORT_TAG: Final = "grpc_tls_port"
_ESTABLISH: Final = (
    'Run "discovery peering generate-token" on the acceptor, and "discovery peering establish" with that token on the dialer. '
    'Keep the names. If the peering is no longer needed, run "discovery peering delete".'
)
_REACH_ACCEPTOR: Final = (
    "Check that the peer has a leader, and that this cluster's servers can reach ports.grpc_tls on all its servers. "
    "If all of them have new addresses, establish the peering with a new token."
)
_ASK_DIALER: Final = 'The peer opens the connection. Check that it still has the peering, and run "peering read" there.'
_CORRECT_EXPORTS: Final = "Fix that registration in the exporting cluster, or export fewer services there."


def check_peerings(target: Target) -> Findings:
    if (peerings := _read(target, "/v1/peerings")) is None:
        return
    yield from map(_check_state, peerings)
    if any(_is_acceptor(each) and each["State"] != "TERMINATED" for each in peerings):
        yield from _check_ports(target.list_servers())
    entry = _read(target, "/v1/config/exported-services/default") or {}
    consumers = {each.get("Peer") for service in entry.get("Services") or () for each in service.get("Consumers") or ()}
    for name in consumers - {None, "", *(each["Name"] for each in peerings)}:
        text = f"The exported-services entry lists peers that do not exist: {SUBJECTS}."
        action = "Fix or remove the names. A later peering with such a name would get these services immediately."
        yield Finding(Level.WARNING, text, action, name)
    if exported := {fold(name) for each in peerings for name in each["StreamStatus"]["ExportedServices"] or ()}:
        yield from _check_gateway(_read(target, "/v1/internal/ui/services") or [], exported)


def _read(target: Target, path: str) -> Any:
    return read_if_supported(target.client, path, stale=True)


def _is_acceptor(peering: dict[str, Any]) -> bool:
    return not peering.get("PeerID")


def needs_new_token(peering: dict[str, Any]) -> bool:
    """Return whether only a new token can repair a peering, given its JSON object."""
    if peering["State"] == "TERMINATED" or (peering["State"] == "PENDING" and not _is_acceptor(peering)):
        return True
    return NEW_TOKEN_ADVICE in peering.get("Error", "")


def _check_state(peering: dict[str, Any]) -> Finding:
    name = peering["Name"]
    state = peering["State"]
    reason = peering.get("Error", "")
    if state == "ACTIVE" and not reason:
        return Finding(Level.OK, f"Connected peers: {SUBJECTS}.", subject=name)
    repair = _ESTABLISH if needs_new_token(peering) else ""
    if state == "ACTIVE":
        return Finding(Level.WARNING, f"The peering {name} does not exchange all data: {reason}.", repair or _CORRECT_EXPORTS)
    if state == "TERMINATED":
        return Finding(Level.WARNING, f"The peer {name} has deleted the peering, so its services are gone.", repair)
    if state == "PENDING" and not repair:
        action = 'Run "discovery peering establish" with the token in that cluster, or delete the peering here.'
        return Finding(Level.WARNING, f"The peer {name} has not used its token yet.", action)
    contact = peering.get("LastContact")
    since = f"since {contact.partition('.')[0].removesuffix('Z')}Z, so its instances may be out of date" if contact else "yet"
    text = f"There has been no contact with the peer {name} {since}{reason and f': {reason}'}."
    action = repair or (_ASK_DIALER if _is_acceptor(peering) else _REACH_ACCEPTOR)
    return Finding(Level.ERROR if state == "FAILING" else Level.WARNING, text, action, is_failure=True)


def _check_ports(servers: list[Member]) -> Findings:
    """Check that a dialer can reach each server, because any of them may become the leader."""
    addresses = {each.name: (each.addr, int(each.tags[_PORT_TAG])) for each in servers if _PORT_TAG in each.tags}
    if closed := [each.name for each in servers if each.name not in addresses]:
        text = (
            f"Peers cannot connect while the leader is one of these servers, which have no gRPC TLS port: {format_names(closed)}."
        )
        yield Finding(
            Level.WARNING if addresses else Level.ERROR, text, "Set ports.grpc_tls there, and restart them one at a time."
        )
    for (name, address), error in zip(addresses.items(), try_connections(addresses.values()), strict=True):
        if error:
            text = f"This machine cannot reach the gRPC port of {SUBJECTS}, which peers need: {error}."
            action = "Add that server's advertised address to addresses.grpc_tls, and open the port for the peer's servers."
            yield Finding(Level.WARNING, text, action, f"{name} at {join_host_port(*address)}")


def _check_gateway(services: list[dict[str, Any]], exported: set[str]) -> Findings:
    """Check that exported services with a sidecar can be called. `exported` has folded names."""
    if any(each.get("Kind") == "mesh-gateway" for each in services):
        return
    for name in exported & {fold(name) for each in services for name in each.get("ProxyFor") or ()}:
        text = f"Proxies in peer clusters cannot call these exported services, because no mesh gateway is visible: {SUBJECTS}."
        yield Finding(Level.WARNING, text, "Run a mesh gateway that the peers can reach (docs/operations/peering.md).", name)
