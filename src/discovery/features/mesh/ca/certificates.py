"""Creation and signing of X.509 certificates. Keys and certificates are text in PEM, times are nanoseconds since 1970.

These functions may take long, for example to create an RSA key. Call them in a thread.

Source of the fields: certificates of Consul 1.8.7.
"""

import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Final

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.features.mesh.schema import CaRoot, IssuedCertificate, StoredCa
from discovery.syntax.pem import extract_blocks, load_certificate, load_certificates, load_private_key
from discovery.syntax.timestamp import Timestamp

from .identity import (
    AgentIdentity,
    GatewayIdentity,
    Identity,
    ServerIdentity,
    ServiceIdentity,
    agent_uri,
    ca_uri,
    common_name,
    gateway_uri,
    parse_uri,
    server_uri,
    service_uri,
    trust_domain,
)
from .roots import intermediate_id
from .settings import InvalidSettings

_ROOT_NAME: Final = "Consul CA Root Cert"
_CURVES: Final[dict[int, ec.EllipticCurve]] = {
    224: ec.SECP224R1(), 256: ec.SECP256R1(), 384: ec.SECP384R1(), 521: ec.SECP521R1(),
}  # fmt: skip
_CLOCK_DRIFT: Final = timedelta(minutes=1)
_CROSS_SIGNED_LIFETIME: Final = timedelta(days=7)
_MAX_REQUEST_LENGTH: Final = 64 * 1024

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


class SigningRequest(msgspec.Struct, frozen=True):
    """Checked request to sign a certificate. `dns_names` and `ip_addresses` are signed only for an agent or a server."""

    identity: Identity | ServerIdentity
    public_key: CertificatePublicKeyTypes
    dns_names: tuple[str, ...] = ()
    ip_addresses: tuple[str, ...] = ()
    gateway_names: tuple[str, ...] = ()
    """DNS names that the server has approved for a service."""
    csr: str = ""


# --- Keys -------------------------------------------------------------------------------------------------------------


def create_key(key_type: str, bits: int) -> str:
    """Return a new private key."""
    key = rsa.generate_private_key(65537, bits) if key_type == "rsa" else ec.generate_private_key(_CURVES[bits])
    return _format_key(key)


def _format_key(key: PrivateKey) -> str:
    form = serialization.PrivateFormat.TraditionalOpenSSL
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()).decode()


def _load_key(text: str) -> PrivateKey:
    """Read a private key. The error does not contain it."""
    try:
        key = load_private_key(text)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise InvalidSettings("PrivateKey is not a private key in PEM without a password") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise InvalidSettings("PrivateKey must be an EC or an RSA key")
    return key


def _key_id(key: CertificatePublicKeyTypes) -> bytes:
    encoded = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).digest()


def is_same_key(first: str, second: str) -> bool:
    """Return whether two texts contain the same private key."""
    return first == second or _key_id(_load_key(first).public_key()) == _key_id(_load_key(second).public_key())


# --- Roots ------------------------------------------------------------------------------------------------------------


def create_root(private_key: str, cluster_id: str, serial: int, now: int, lifetime: int) -> CaRoot:
    """Return a new self-signed root that is valid for `lifetime` nanoseconds."""
    key = _load_key(private_key)
    public_key = key.public_key()
    identifier = _key_id(public_key)
    domain = trust_domain(cluster_id)
    name = _create_name(f"pri-{identifier.hex()[:8]}.consul.ca.{cluster_id[:8]}.consul")
    start = _to_datetime(now)
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(public_key)
        .serial_number(serial)
        .not_valid_before(start)
        .not_valid_after(start + timedelta(microseconds=lifetime // 1000))
    )
    builder = _add_ca_extensions(builder, identifier, identifier, domain)
    return describe_root(_to_pem(builder.sign(key, hashes.SHA256())), private_key, cluster_id)


def describe_root(root_cert: str, private_key: str, cluster_id: str) -> CaRoot:
    """Return the record of a root certificate. Raises `InvalidSettings` if it cannot be used with the key."""
    try:
        certificate = load_certificate(root_cert)
        is_ca = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except ValueError, x509.ExtensionNotFound:
        raise InvalidSettings("RootCert is not a CA certificate in PEM format") from None
    key = _load_key(private_key)
    if not is_ca or _key_id(certificate.public_key()) != _key_id(key.public_key()):
        raise InvalidSettings("RootCert is not a CA certificate for this PrivateKey")
    return describe_ca(root_cert, cluster_id)


def describe_ca(root_cert: str, cluster_id: str, name: str = _ROOT_NAME) -> CaRoot:
    """Return the record of the first certificate in a text. Raises `RequestFailed` unless it has an EC or an RSA key."""
    certificate = load_certificate(root_cert)
    key = certificate.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey | rsa.RSAPublicKey):
        raise InvalidSettings("the CA certificate must have an EC or an RSA key")
    return CaRoot(
        id=_format_hex(certificate.fingerprint(hashes.SHA1())),
        name=name,
        serial_number=certificate.serial_number & 0xFFFF_FFFF_FFFF_FFFF,
        signing_key_id=_format_hex(_get_key_id(certificate)),
        external_trust_domain=cluster_id,
        not_before=_to_timestamp(certificate.not_valid_before_utc),
        not_after=_to_timestamp(certificate.not_valid_after_utc),
        root_cert=extract_blocks(root_cert, "CERTIFICATE").decode(),
        active=True,
        private_key_type="rsa" if isinstance(key, rsa.RSAPublicKey) else "ec",
        private_key_bits=key.key_size,
    )


def cross_sign(new_root: str, old_root: str, old_key: str, serial: int, now: int) -> str:
    """Return a certificate for the new root's key, signed by the old root.

    With it, a client that still trusts only the old root can verify the certificates that the new root has signed.
    """
    new = load_certificate(new_root)
    old = load_certificate(old_root)
    start = _to_datetime(now) - _CLOCK_DRIFT
    builder = (
        x509.CertificateBuilder()
        .subject_name(new.subject)
        .issuer_name(old.subject)
        .public_key(new.public_key())
        .serial_number(serial)
        .not_valid_before(start)
        .not_valid_after(start + _CROSS_SIGNED_LIFETIME)
    )
    names = new.extensions.get_extension_for_class(x509.SubjectAlternativeName).value if _has_names(new) else None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier) if names is not None else []
    domain = uris[0].partition("://")[2] if uris else ""
    builder = _add_ca_extensions(builder, _get_key_id(new), _get_key_id(old), domain)
    return _to_pem(builder.sign(_load_key(old_key), hashes.SHA256()))


def select_cross_signed(root: CaRoot) -> list[str]:
    """Return the certificates in a root's `intermediate_certs` that certify the root's own key. `cross_sign` creates these."""
    key = load_certificate(root.root_cert).public_key()
    return [pem for pem in root.intermediate_certs or () if load_certificate(pem).public_key() == key]


def join_certificates(*texts: str) -> str:
    """Return all certificates in `texts` as one text, in order and without duplicates. Raises `RequestFailed` for invalid PEM."""
    try:
        found = [each for text in texts if text for each in load_certificates(text)]
    except ValueError:
        raise RequestFailed("the CA has returned something other than a PEM certificate") from None
    return "".join(dict.fromkeys(map(_to_pem, found)))


def is_issued_by(certificate: str, issuer: str) -> bool:
    """Return whether `certificate` is a valid PEM certificate that `issuer` has signed."""
    try:
        signed = load_certificate(certificate)
        signed.verify_directly_issued_by(load_certificate(issuer))
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def _has_names(certificate: x509.Certificate) -> bool:
    return any(extension.oid == x509.SubjectAlternativeName.oid for extension in certificate.extensions)


def _add_ca_extensions(
    builder: x509.CertificateBuilder, key_id: bytes, issuer_key_id: bytes, domain: str, path_length: int | None = None
) -> x509.CertificateBuilder:
    builder = (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(_create_key_usage(is_ca=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier(key_id), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier(issuer_key_id, None, None), critical=False)
    )
    if domain:
        names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(ca_uri(domain))])
        builder = builder.add_extension(names, critical=False)
    return builder


# --- Intermediates of secondary datacenters ---------------------------------------------------------------------------


def create_intermediate_request(private_key: str, domain: str) -> str:
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    builder = builder.add_extension(_create_alternative_names(ca_uri(domain)), critical=True)
    return builder.sign(_load_key(private_key), hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def check_intermediate_request(request: str, cluster_id: str) -> CertificatePublicKeyTypes:
    """Return the public key in the signing request for an intermediate. Raises `RequestFailed` unless it is for this cluster."""
    public_key, names = _load_signing_request(request)
    uri = ca_uri(trust_domain(cluster_id))
    if names.get_values_for_type(x509.UniformResourceIdentifier) != [uri]:
        raise InvalidRequest(f"incoming CSR is not for our trust domain: expected the URI {uri}")
    return public_key


def sign_intermediate(request: str, root: CaRoot, ca: StoredCa, serial: int, now: int, lifetime: int) -> str:
    """Return the certificate of a CA that can only sign leaf certificates. Raises `RequestFailed`."""
    public_key = check_intermediate_request(request, ca.cluster_id)
    domain = trust_domain(ca.cluster_id)
    issuer = load_certificate(root.root_cert)
    identifier = _key_id(public_key)
    name = _create_name(f"sec-{identifier.hex()[:8]}.consul.ca.{ca.cluster_id[:8]}.consul")
    builder = _begin_certificate(issuer, serial, now, lifetime).subject_name(name).public_key(public_key)
    builder = _add_ca_extensions(builder, identifier, _get_key_id(issuer), domain, path_length=0)
    return _to_pem(builder.sign(_load_key(ca.private_key), hashes.SHA256()))


def describe_intermediate(certificate: str, private_key: str, root: CaRoot, cross_signed: Sequence[str]) -> CaRoot:
    """Return the row that stores an intermediate, as `roots.py` describes it.

    `private_key` is empty if the key is in Vault. Raises `RequestFailed` unless `root` has signed the certificate for this key.
    """
    if not is_issued_by(certificate, root.root_cert):
        raise RequestFailed(f"the intermediate certificate is not from the root {root.id}, which may have been replaced")
    domain = root.external_trust_domain
    row = describe_root(certificate, private_key, domain) if private_key else describe_ca(certificate, domain)
    return msgspec.structs.replace(row, id=intermediate_id(root), intermediate_certs=[*cross_signed, row.root_cert])


# --- Leaf certificates ------------------------------------------------------------------------------------------------


def create_signing_request(uri: str, dns_names: Sequence[str] = (), ip_addresses: Sequence[str] = ()) -> tuple[str, str]:
    """Create a private key, and return a signing request for it and the key itself."""
    identity = parse_uri(uri)
    assert identity is not None
    key = ec.generate_private_key(ec.SECP256R1())
    names = _create_alternative_names(uri, dns_names, ip_addresses)
    builder = x509.CertificateSigningRequestBuilder().subject_name(_create_name(common_name(identity)))
    request = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM).decode(), _format_key(key)


def _load_signing_request(text: str) -> tuple[CertificatePublicKeyTypes, x509.SubjectAlternativeName]:
    """Return the key and the names in a request with a correct signature. Raises `RequestFailed`."""
    if len(text) > _MAX_REQUEST_LENGTH:
        raise InvalidRequest(
            f"the certificate signing request has {len(text)} characters, expected at most {_MAX_REQUEST_LENGTH}"
        )
    if "-----BEGIN" not in text:
        raise InvalidRequest("no PEM-encoded data found")
    if "CERTIFICATE REQUEST-----" not in text:
        raise InvalidRequest("first PEM-block should be CERTIFICATE REQUEST type")
    try:
        request = x509.load_pem_x509_csr(extract_blocks(text))
        is_valid = request.is_signature_valid
        names = request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        public_key = request.public_key()
    except x509.ExtensionNotFound:
        raise InvalidRequest("URI must be either service or agent") from None
    except ValueError, InvalidSignature, UnsupportedAlgorithm, x509.DuplicateExtension:
        raise InvalidRequest("the certificate signing request is corrupt") from None
    if not is_valid:
        raise InvalidRequest("the certificate signing request has a wrong signature")
    return public_key, names


def parse_signing_request(text: str) -> SigningRequest:
    """Parse the signing request for a leaf certificate, and verify its signature. Raises `RequestFailed`."""
    public_key, names = _load_signing_request(text)
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    identity = parse_uri(uris[0]) if len(uris) == 1 else None
    if identity is None:
        raise InvalidRequest("SPIFFE ID in CSR must be a service or agent ID")
    return SigningRequest(
        identity,
        public_key,
        tuple(names.get_values_for_type(x509.DNSName)),
        tuple(str(address) for address in names.get_values_for_type(x509.IPAddress)),
        csr=text,
    )


def list_names(request: SigningRequest) -> tuple[str, Sequence[str], Sequence[str]]:
    """Return the URI, the DNS names and the IP addresses that the certificate for a request may have."""
    identity = request.identity
    if isinstance(identity, ServiceIdentity):
        return service_uri(identity.trust_domain, identity.datacenter, identity.service), request.gateway_names, ()
    if isinstance(identity, GatewayIdentity):
        return gateway_uri(identity.trust_domain, identity.datacenter), (), ()
    if isinstance(identity, ServerIdentity):
        return server_uri(identity.trust_domain, identity.datacenter), request.dns_names, ()
    return agent_uri(identity.trust_domain, identity.datacenter, identity.node), request.dns_names, request.ip_addresses


def sign(request: SigningRequest, root: CaRoot, private_key: str, serial: int, now: int, lifetime: int) -> IssuedCertificate:
    """Return a leaf certificate that is valid for `lifetime` nanoseconds, but not longer than `root`.

    After a rotation, `cert_pem` also has the certificates that connect the root with the previous root.
    """
    issuer = load_certificate(root.root_cert)
    certificate = (
        _begin_certificate(issuer, serial, now, lifetime)
        .subject_name(_create_name(common_name(request.identity)))
        .public_key(request.public_key)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_create_key_usage(is_ca=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier(_key_id(request.public_key)), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier(_get_key_id(issuer), None, None), critical=False)
        .add_extension(_create_alternative_names(*list_names(request)), critical=False)
        .sign(_load_key(private_key), hashes.SHA256())
    )
    return describe_leaf(_to_pem(certificate) + "".join(root.intermediate_certs or ()), request, serial)


def describe_leaf(chain: str, request: SigningRequest, index: int) -> IssuedCertificate:
    """Return the reply with a signed certificate. Raises `RequestFailed` if that has other names than the approved ones."""
    certificate = load_certificate(chain)
    identity = request.identity
    approved = list_names(request)
    uri = approved[0]
    serial = certificate.serial_number
    is_service = isinstance(identity, ServiceIdentity)
    names = set(
        certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value if _has_names(certificate) else ()
    )
    if x509.UniformResourceIdentifier(uri) not in names or not names <= set(_create_alternative_names(*approved)):
        raise RequestFailed(f"the CA has signed other names than those of {uri}: check the requested DNS names")
    return IssuedCertificate(
        serial_number=_format_hex(serial.to_bytes((serial.bit_length() + 7) // 8, "big")),
        cert_pem=chain,
        service=identity.service if isinstance(identity, ServiceIdentity) else "",
        service_uri=uri if is_service else "",
        agent=identity.node if isinstance(identity, AgentIdentity) else "",
        agent_uri=uri if isinstance(identity, AgentIdentity) else "",
        valid_after=_to_timestamp(certificate.not_valid_before_utc),
        valid_before=_to_timestamp(certificate.not_valid_after_utc),
        create_index=index,
        modify_index=index,
    )


def _create_alternative_names(
    uri: str, dns_names: Sequence[str] = (), ip_addresses: Sequence[str] = ()
) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName(
        [
            x509.UniformResourceIdentifier(uri),
            *map(x509.DNSName, dns_names),
            *(x509.IPAddress(ip_address(address)) for address in ip_addresses),
        ]
    )


# --- Parts of certificates --------------------------------------------------------------------------------------------


def _begin_certificate(issuer: x509.Certificate, serial: int, now: int, lifetime: int) -> x509.CertificateBuilder:
    """Begin a certificate that is not valid for longer than its issuer. Raises `RequestFailed` if that has expired."""
    start = _to_datetime(now)
    latest = issuer.not_valid_after_utc
    if latest <= start:
        raise RequestFailed(
            f"the CA certificate expired at {latest.isoformat()}: rotate the root, or restore the connection to "
            "the primary datacenter"
        )
    return (
        x509.CertificateBuilder()
        .issuer_name(issuer.subject)
        .serial_number(serial)
        .not_valid_before(start - _CLOCK_DRIFT)
        .not_valid_after(min(start + timedelta(microseconds=lifetime // 1000), latest))
    )


def _create_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _create_key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=not is_ca,
        data_encipherment=not is_ca,
        key_agreement=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def _get_key_id(certificate: x509.Certificate) -> bytes:
    """Return the key identifier in a certificate. CAs from other tools may have one that is computed differently."""
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    except x509.ExtensionNotFound:
        return _key_id(certificate.public_key())


def _to_pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _format_hex(data: bytes) -> str:
    return data.hex(":")


def _to_datetime(time: int) -> datetime:
    return datetime.fromtimestamp(time // 10**9, UTC)


def _to_timestamp(moment: datetime) -> Timestamp:
    return Timestamp(int(moment.timestamp()) * 10**9)
