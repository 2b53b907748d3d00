"""TLS of listeners and clusters. They refer to the certificates as secrets, so that a renewal drains no connection.

Each transport socket trusts the roots of exactly one cluster, and a listener selects it by the server name. Envoy's SPIFFE
validator would not be enough: it selects the roots by the first URI of a certificate, but the rules for callers match any of its
names. So a cluster peer could add a local identity to its own, as it can at the TCP sidecars of Consul 1.16.4.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from discovery.features.mesh.ca.identity import service_uri
from discovery.features.mesh.chains.records import ChainTarget
from discovery.features.mesh.entries.stored import to_document
from discovery.features.mesh.entries.tls import TLSParameters
from discovery.features.mesh.proxy_values import HOST_NAME, check_cipher_suites
from discovery.features.mesh.schema import IssuedCertificate
from discovery.model.mesh.peers import MeshPeer

from .inputs import ImportedService, Inputs
from .values import FROM_AGENT, HTTP2_PROTOCOLS, HTTP_PROTOCOLS, Json, build_extension, is_ip_address, omit_unset

LEAF: Final = "leaf"
ROOTS: Final = "roots"
_CLIENT_MAX_VERSION: Final = "TLSv1_3"
"""Default for outgoing connections. Envoy's own default is TLS 1.2, which would fail with servers that require 1.3."""


def build_secrets(inputs: Inputs) -> dict[str, Json]:
    secrets = _build_roots_secret(ROOTS, (root.root_cert for root in inputs.roots.roots or ()))
    return secrets | build_leaf_secret(LEAF, inputs.leaf) if inputs.leaf else secrets


def build_peer_secret(peer: MeshPeer) -> dict[str, Json]:
    return _build_roots_secret(_name_roots(peer), peer.roots)


def _name_roots(peer: MeshPeer | None) -> str:
    return f"{ROOTS}:{peer.trust_domain}" if peer else ROOTS


def _build_roots_secret(name: str, roots: Iterable[str]) -> dict[str, Json]:
    return {name: {"name": name, "validation_context": {"trusted_ca": {"inline_string": "\n".join(sorted(roots))}}}}


def build_leaf_secret(name: str, leaf: IssuedCertificate) -> dict[str, Json]:
    pair = {"certificate_chain": {"inline_string": leaf.cert_pem}, "private_key": {"inline_string": leaf.private_key_pem}}
    return {name: {"name": name, "tls_certificate": pair}}


def build_inbound_tls(inputs: Inputs, protocol: str, secret: str, callers: Sequence[Json], peer: MeshPeer | None) -> Json:
    """Return a transport socket for certificates of `peer`, or else of this cluster, whose URI matches one of `callers`."""
    context = _build_context((inputs.mesh.tls and inputs.mesh.tls.incoming) or TLSParameters(), protocol, [secret])
    context |= _require_uri(callers, peer)
    return build_tls_socket("Downstream", common_tls_context=context, require_client_certificate=True)


def build_outbound_tls(inputs: Inputs, target: ChainTarget) -> Json:
    """Return a transport socket that accepts only the service of `target`."""
    uri = service_uri(inputs.roots.trust_domain, target.datacenter, target.service)
    return _build_client_tls(inputs, target.sni, [uri], None)


def build_peer_tls(inputs: Inputs, peer: MeshPeer, service: ImportedService) -> Json:
    """Return a transport socket that accepts only a service of a cluster peer, or the gateway in front of it."""
    return _build_client_tls(inputs, service.server_name, service.uris, peer)


def _build_client_tls(inputs: Inputs, server_name: str, uris: Sequence[str], peer: MeshPeer | None) -> Json:
    parameters = (inputs.mesh.tls and inputs.mesh.tls.outgoing) or TLSParameters()
    context = _build_context(replace(parameters, tls_max_version=parameters.tls_max_version or _CLIENT_MAX_VERSION))
    context |= _require_uri([{"exact": uri} for uri in uris], peer)
    return build_tls_socket("Upstream", common_tls_context=context, sni=server_name if HOST_NAME.fullmatch(server_name) else None)


def build_gateway_tls(parameters: TLSParameters, protocol: str, secrets: Iterable[str] = (LEAF,)) -> Json:
    """Return a transport socket for clients outside the mesh, which have no certificate."""
    return build_tls_socket("Downstream", common_tls_context=_build_context(parameters, protocol, secrets))


def build_external_tls(name: str, ca_file: str, cert_file: str, key_file: str) -> Json:
    """Return a transport socket for a server outside the mesh. Without `name`, it accepts any certificate of the CA."""
    names = []
    if name:
        names.append({"san_type": "IP_ADDRESS" if is_ip_address(name) else "DNS", "matcher": {"exact": name}})
    context = _build_context(TLSParameters(tls_max_version=_CLIENT_MAX_VERSION), secrets=())
    context["validation_context"] = {"trusted_ca": {"filename": ca_file}, "match_typed_subject_alt_names": names}
    if cert_file:
        context["tls_certificates"] = [{"certificate_chain": {"filename": cert_file}, "private_key": {"filename": key_file}}]
    return build_tls_socket("Upstream", common_tls_context=context, sni=None if is_ip_address(name) else name)


def build_tls_socket(direction: str, **fields: Any) -> Json:
    return build_extension("transport_sockets.tls", f"transport_sockets.tls.v3.{direction}TlsContext", **fields)


def _build_context(parameters: TLSParameters, protocol: str = "", secrets: Iterable[str] = (LEAF,)) -> Json:
    context: Json = {
        "tls_certificate_sds_secret_configs": [{"name": name, "sds_config": FROM_AGENT} for name in secrets],
        "tls_params": omit_unset(
            tls_minimum_protocol_version=parameters.tls_min_version or None,
            tls_maximum_protocol_version=parameters.tls_max_version or None,
            cipher_suites=list_cipher_suites(parameters),
        ),
    }
    if protocol in HTTP_PROTOCOLS:
        context["alpn_protocols"] = ["h2", "http/1.1"] if protocol in HTTP2_PROTOCOLS else ["http/1.1"]
    return context


def list_cipher_suites(parameters: TLSParameters) -> list[str]:
    """Return the `CipherSuites` with the names that OpenSSL uses. Raises `ValueError`."""
    check_cipher_suites(to_document(parameters))
    return [_to_openssl_name(suite) for suite in parameters.cipher_suites or ()]


def _to_openssl_name(suite: str) -> str:
    """Convert the IANA name of a cipher suite, such as TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA to ECDHE-RSA-AES128-SHA."""
    name = suite.removeprefix("TLS_").removeprefix("RSA_").replace("WITH_", "").replace("CBC_", "")
    return name.replace("AES_", "AES").replace("POLY1305_SHA256", "POLY1305").replace("_", "-")


def _require_uri(matchers: Sequence[Json], peer: MeshPeer | None) -> Json:
    names = [{"san_type": "URI", "matcher": matcher} for matcher in matchers]
    return {
        "combined_validation_context": {
            "default_validation_context": {"match_typed_subject_alt_names": names},
            "validation_context_sds_secret_config": {"name": _name_roots(peer), "sds_config": FROM_AGENT},
        }
    }
