"""The kind `jwt-provider`, and references to providers."""

import re
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.syntax import base64_text
from discovery.syntax.duration import Nanoseconds

from .base import NewerEntry, Part, require, require_choice, require_one, require_set

_DEFAULT_CLOCK_SKEW_SECONDS: Final = 30


class ClaimVerification(Part, frozen=True, kw_only=True):
    path: list[str] | None = None
    value: str = ""


class ProviderReference(Part, frozen=True, kw_only=True):
    name: str = ""
    verify_claims: list[ClaimVerification] | None = None

    def validate(self) -> None:
        require_set(self, "name")


class JWTRequirement(Part, frozen=True, kw_only=True):
    providers: list[ProviderReference] | None = None


class LocalKeySet(Part, frozen=True, kw_only=True):
    jwks: str = ""
    filename: str = ""

    def validate(self) -> None:
        require_one(self, "jwks", "filename")
        try:
            base64_text.decode(self.jwks)
        except base64_text.InvalidBase64 as error:
            raise InvalidRequest(f"JWKS must be encoded in base64: {error}") from None


class RetryBackOff(Part, frozen=True, kw_only=True):
    base_interval: Nanoseconds | None = None
    max_interval: Nanoseconds | None = None

    def validate(self) -> None:
        require(not self.max_interval or (self.base_interval or 0) <= self.max_interval, "BaseInterval is above MaxInterval")


class KeySetRetryPolicy(Part, frozen=True, kw_only=True):
    num_retries: int = 0
    retry_policy_back_off: RetryBackOff | None = None


class CertificateProvider(Part, frozen=True, kw_only=True):
    instance_name: str = ""
    certificate_name: str = ""


class TrustedCA(Part, frozen=True, kw_only=True):
    filename: str = ""
    environment_variable: str = ""
    inline_string: str = ""
    inline_bytes: bytes | None = None

    def validate(self) -> None:
        require_one(self, "filename", "environment_variable", "inline_string", "inline_bytes")


class KeySetCertificates(Part, frozen=True, kw_only=True):
    trusted_ca: TrustedCA | None = None
    ca_certificate_provider_instance: CertificateProvider | None = msgspec.field(
        name="CaCertificateProviderInstance", default=None
    )

    def validate(self) -> None:
        require_one(self, "trusted_ca", "ca_certificate_provider_instance")


class KeySetCluster(Part, frozen=True, kw_only=True):
    discovery_type: str = ""
    tls_certificates: KeySetCertificates | None = None
    connect_timeout: Nanoseconds | None = None

    def validate(self) -> None:
        require_choice(self, "discovery_type", "STRICT_DNS", "STATIC", "LOGICAL_DNS", "EDS", "ORIGINAL_DST")


class RemoteKeySet(Part, frozen=True, kw_only=True):
    uri: str = ""
    request_timeout_ms: int = 0
    cache_duration: Nanoseconds | None = None
    fetch_asynchronously: bool = False
    use_sni: bool = False
    retry_policy: KeySetRetryPolicy | None = None
    jwks_cluster: KeySetCluster | None = None

    def validate(self) -> None:
        require(re.fullmatch(r"(?i)https?://\S+", self.uri), "URI must be a URL that begins with http:// or https://")


class KeySet(Part, frozen=True, kw_only=True):
    local: LocalKeySet | None = None
    remote: RemoteKeySet | None = None

    def validate(self) -> None:
        require_one(self, "local", "remote")


class NamedLocation(Part, frozen=True, kw_only=True):
    name: str = ""

    def validate(self) -> None:
        require_set(self, "name")


class HeaderLocation(NamedLocation, frozen=True, kw_only=True):
    value_prefix: str = ""
    forward: bool = False


class JWTLocation(Part, frozen=True, kw_only=True):
    header: HeaderLocation | None = None
    query_param: NamedLocation | None = None
    cookie: NamedLocation | None = None

    def validate(self) -> None:
        require_one(self, "header", "query_param", "cookie")


class JWTForwarding(Part, frozen=True, kw_only=True):
    header_name: str = ""
    pad_forward_payload_header: bool = False

    def validate(self) -> None:
        require_set(self, "header_name")


class JWTCache(Part, frozen=True, kw_only=True):
    size: int = 0


class JWTProvider(NewerEntry, frozen=True, kw_only=True):
    json_web_key_set: KeySet | None = None
    issuer: str = ""
    audiences: list[str] | None = None
    locations: list[JWTLocation] | None = None
    forwarding: JWTForwarding | None = None
    clock_skew_seconds: int = 0
    cache_config: JWTCache | None = None

    def validate(self) -> None:
        require_set(self, "json_web_key_set")


def normalize_provider(entry: JWTProvider) -> JWTProvider:
    return replace(entry, clock_skew_seconds=entry.clock_skew_seconds or _DEFAULT_CLOCK_SKEW_SECONDS)
