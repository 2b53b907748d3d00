"""TLS contexts with the current roots and the current certificate of the service."""

import asyncio
import logging
import ssl
from typing import Any, Final

from discovery.api_client.client import Client
from discovery.features.mesh.ca.identity import parse_uri, service_uri, service_uri_prefix
from discovery.features.mesh.entries.cluster import MeshTLS
from discovery.features.mesh.entries.stored import to_record
from discovery.features.mesh.entries.tls import TLSParameters
from discovery.features.mesh.envoy.tls import list_cipher_suites
from discovery.features.mesh.envoy.values import Json
from discovery.telemetry import fields
from discovery.tls_contexts import create_context, load_cas, load_key_pair

from .watches import Watch

_log = logging.getLogger("discovery.cli")

_DEFAULT_CIPHER_SUITES: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""Envoy's default cipher suites, in OpenSSL's notation."""


class Certificates:
    """Certificates of one service. The contexts exist once `loaded` is set. A change does not affect open connections."""

    server_context: ssl.SSLContext
    client_context: ssl.SSLContext

    def __init__(self, client: Client, service: str) -> None:
        self._client = client
        self._service = service
        self._roots: dict[str, Any] = {}
        self._leaf: dict[str, Any] = {}
        self._parameters = MeshTLS()
        self.is_current = False
        """Whether the contexts have the latest roots and settings. Otherwise they must not be used."""
        self.loaded = asyncio.Event()

    def set_parameters(self, document: Json) -> None:
        """Apply the field `TLS` of the `mesh` entry. Raises `ValueError` if the proxy cannot comply with it."""
        parameters = to_record(document, MeshTLS, "mesh", "mesh")
        for direction in filter(None, (parameters.incoming, parameters.outgoing)):
            list_cipher_suites(direction)
            if direction.tls_max_version in ("TLSv1_0", "TLSv1_1"):
                raise ValueError("the built-in proxy needs at least TLS 1.2, raise TLSMaxVersion in the mesh entry")
        if parameters != self._parameters:
            self._parameters = parameters
            self._replace_contexts()

    def is_service(self, uri: str) -> bool:
        """Return whether a URI names a service of this trust domain."""
        return uri.startswith(service_uri_prefix(self._roots["TrustDomain"]))

    def build_uri(self, service: str, datacenter: str) -> str:
        """Return the URI that the certificate of a service must have. An empty `datacenter` is that of this proxy."""
        own = parse_uri(self._leaf["ServiceURI"])
        assert own is not None
        return service_uri(self._roots["TrustDomain"], datacenter or own.datacenter, service)

    async def watch_roots(self) -> None:
        watch = Watch(self._client, "/v1/agent/connect/ca/roots")
        while True:
            roots = await watch.read_with_retries()
            if roots.get("Roots") and roots != self._roots:
                self._roots = roots
                self._replace_contexts()

    async def watch_leaf(self) -> None:
        watch = Watch(self._client, f"/v1/agent/connect/ca/leaf/{self._service}")
        while True:
            leaf = await watch.read_with_retries()
            if leaf != self._leaf:
                self._leaf = leaf
                self._replace_contexts()

    def _replace_contexts(self) -> None:
        if not (self._roots and self._leaf):
            return
        try:
            # If either context fails to load, both keep their old value.
            server_context = self._create_context(is_server=True)
            self.client_context = self._create_context(is_server=False)
            self.server_context = server_context
        except OSError as error:
            _log.error("certificates cannot be loaded, connections are rejected until they change", extra=fields(error=error))
            self.is_current = False
            return
        self.is_current = True
        values = fields(serial=self._leaf["SerialNumber"], expires=self._leaf["ValidBefore"], roots=len(self._roots["Roots"]))
        _log.info("certificates loaded", extra=values)
        self.loaded.set()

    def _create_context(self, *, is_server: bool) -> ssl.SSLContext:
        context = create_context(ssl.SSLContext, is_server=is_server)
        parameters = (self._parameters.incoming if is_server else self._parameters.outgoing) or TLSParameters()
        context.minimum_version = ssl.TLSVersion.TLSv1_3 if parameters.tls_min_version == "TLSv1_3" else ssl.TLSVersion.TLSv1_2
        if parameters.tls_max_version == "TLSv1_2":
            context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(":".join(list_cipher_suites(parameters)) or _DEFAULT_CIPHER_SUITES)
        # The identity is a URI, which the caller compares after the handshake.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        # A session that is resumed with a ticket would skip the verification of the certificate.
        context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
        if is_server:
            context.num_tickets = 0
        else:
            # On some CPUs, OpenSSL's default X25519 is several times slower. Every proxy supports P-256 for its own key.
            context.set_ecdh_curve("prime256v1")
        load_cas(context, "\n".join(root["RootCert"] for root in self._roots["Roots"]))
        load_key_pair(context, self._leaf["CertPEM"], self._leaf["PrivateKeyPEM"])
        return context
