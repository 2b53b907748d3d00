"""TLS settings of gateways and of the mesh, and the kinds `inline-certificate` and `file-system-certificate`."""

from typing import Final

lazy from cryptography import exceptions, x509
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key  # noqa: TID251

from discovery.base.errors import InvalidRequest
from discovery.model.records import is_empty
from discovery.syntax.field_names import always

from .base import NewerEntry, Part, require, require_choice

_VERSIONS: Final = ("TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3")


class TLSParameters(Part, frozen=True, kw_only=True):
    tls_min_version: str = ""
    tls_max_version: str = ""
    cipher_suites: list[str] | None = None

    def validate(self) -> None:
        require_choice(self, "tls_min_version", "TLS_AUTO", *_VERSIONS)
        require_choice(self, "tls_max_version", "TLS_AUTO", *_VERSIONS)
        lowest = self.tls_min_version
        highest = self.tls_max_version
        if lowest in _VERSIONS and highest in _VERSIONS:
            require(lowest <= highest, f"the minimum version {lowest} is above the maximum version {highest}")
        require(not self.cipher_suites or lowest != "TLSv1_3", "CipherSuites apply only to TLS 1.2 and earlier")


class SecretDiscovery(Part, frozen=True, kw_only=True):
    cluster_name: str = ""
    cert_resource: str = ""


class GatewayTLS(TLSParameters, frozen=True, kw_only=True):
    enabled: bool = always(bool)
    sds: SecretDiscovery | None = None


class ServiceTLS(Part, frozen=True, kw_only=True):
    sds: SecretDiscovery | None = None

    def validate(self) -> None:
        require(is_empty(self) or (self.sds and self.sds.cert_resource), "SDS.CertResource is required")


class FileSystemCertificate(NewerEntry, frozen=True, kw_only=True):
    certificate: str = ""
    private_key: str = ""


class InlineCertificate(NewerEntry, frozen=True, kw_only=True):
    certificate: str = ""
    private_key: str = ""

    def validate(self) -> None:
        try:
            # Envoy gets the texts as they are, so they must be readable without `extract_blocks`.
            public_key = x509.load_pem_x509_certificate(self.certificate.encode()).public_key()  # noqa: TID251
        except ValueError, x509.InvalidVersion, exceptions.UnsupportedAlgorithm:
            raise InvalidRequest("Certificate is not a PEM certificate") from None
        try:
            # The key is only compared. The check of its primes would stop all threads for longer than Raft allows.
            key = load_pem_private_key(self.private_key.encode(), None, unsafe_skip_rsa_key_validation=True)
        except ValueError, TypeError, exceptions.UnsupportedAlgorithm:
            raise InvalidRequest("PrivateKey is not an unencrypted PEM key. Each write must contain the key.") from None
        require(key.public_key() == public_key, "PrivateKey does not belong to Certificate")
