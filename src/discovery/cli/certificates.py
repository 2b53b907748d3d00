"""CAs and certificates in files, for the commands below `tls`.

Keys use the elliptic curve P-256. Names follow Consul's checks: `server.<datacenter>.<domain>` identifies a server.

Source: Consul documentation, "consul tls"; certificates as observed.
"""

import datetime
import ipaddress
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple, cast

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from discovery.storage.files import atomic_write
from discovery.tasks import runtime

from .errors import CommandError
from .values import read_file

ROLES: Final = ("server", "client", "cli")
USAGES: Final = {
    "server": (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH),
    "client": (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH),
    "cli": (),
}
"""Extended key usages of the certificates for each role."""

CERTIFICATE_MODE: Final = 0o644
SECRET_MODE: Final = 0o600

BROWSER_FILE: Final = "browser.p12"
BROWSER_PASSWORD: Final = "discovery"
"""Password of the PKCS #12 file for browsers, because some systems cannot import a key without one.

It is not a secret: the file's permissions protect the key, as they do for the PEM file.
"""


class Authority(NamedTuple):
    """CA certificate and key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


# --- CAs ----------------------------------------------------------------------------------------------------


def create_authority(common_name: str, days: int, permitted_domains: Sequence[str] = (), uri: str = "") -> Authority:
    """Create a CA. It may only sign names in `permitted_domains`, if there are any."""
    key = create_key()
    serial = x509.random_serial_number()
    name = create_name(common_name or f"Discovery Agent CA {serial:x}")
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    builder = (
        _create_builder(name, key.public_key(), serial, days)
        .issuer_name(name)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_create_key_usage(ca=True), critical=True)
        .add_extension(identifier, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False)
    )
    if uri:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=False)
    if permitted_domains:
        permitted = [x509.DNSName(_validate_dns_name(domain)) for domain in permitted_domains]
        builder = builder.add_extension(x509.NameConstraints(permitted, None), critical=True)
    return Authority(builder.sign(key, hashes.SHA256()), key)


def load_authority(certificate_path: str, key_path: str) -> Authority:
    """Read a CA and its key. Raise `CommandError` if they cannot be used or do not belong together."""
    certificate_data = read_file(certificate_path, "Error reading CA")
    key_data = read_file(key_path, "Error reading CA key")
    authority = Authority(_parse_authority(certificate_path, certificate_data), _parse_key(key_path, key_data))
    if authority.key.public_key() != authority.certificate.public_key():
        raise CommandError(f"{key_path} is not the key of {certificate_path}")
    return authority


def load_key(path: str) -> ec.EllipticCurvePrivateKey:
    """Read a private key. Raises `CommandError`."""
    return _parse_key(path, read_file(path, "Error reading the key"))


def _parse_authority(path: str, data: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(data)
    except ValueError:
        raise CommandError(f'{path} is not a PEM certificate. Pass the CA certificate that "tls ca create" wrote.') from None


def _parse_key(path: str, data: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(data, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise CommandError(
            f'{path} is not a PEM private key without a password. Pass the CA key that "tls ca create" wrote.'
        ) from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CommandError(f'{path} is not an elliptic curve key. Pass the CA key that "tls ca create" wrote.')
    return key


# --- Certificates ---------------------------------------------------------------------------------------------------


def create_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def create_name(name: str) -> x509.Name:
    """Return the subject of a certificate. Raises `CommandError`."""
    try:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    except ValueError as error:
        raise CommandError(f"{name!r} is not a valid certificate name: {error}") from None


def create_alternative_names(hosts: Iterable[str], addresses: Iterable[str]) -> list[x509.GeneralName]:
    """Return the alternative names of a certificate. Raises `ValueError` for an invalid IP address."""
    ips = [x509.IPAddress(ipaddress.ip_address(one)) for one in addresses]
    return [*(x509.DNSName(_validate_dns_name(host)) for host in hosts), *ips]


def sign_certificate(
    authority: Authority,
    subject: x509.Name,
    names: Sequence[x509.GeneralName],
    usages: Sequence[x509.ObjectIdentifier],
    public_key: CertificatePublicKeyTypes,
    days: int,
) -> x509.Certificate:
    """Create a certificate for an agent or a user. Raise `CommandError` if the CA has expired or may not sign `names`."""
    if (end := authority.certificate.not_valid_after_utc) <= runtime.now():
        raise CommandError(
            f"The CA expired on {end:%Y-%m-%d}, so agents would reject its certificates. "
            'See "Recover from expired certificates" in docs/operations/rotate-credentials.md.'
        )
    _check_constraints(authority.certificate, names)
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(
        cast(ec.EllipticCurvePublicKey, authority.certificate.public_key())
    )
    builder = (
        _create_builder(subject, public_key, x509.random_serial_number(), days)
        .issuer_name(authority.certificate.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_create_key_usage(ca=False), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(issuer_key, critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
    )
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    return builder.sign(authority.key, hashes.SHA256())


def _create_builder(subject: x509.Name, public_key: CertificatePublicKeyTypes, serial: int, days: int) -> x509.CertificateBuilder:
    if days < 1:
        raise CommandError(f"-days must be at least 1, not {days}")
    now = runtime.now()
    try:
        end = now + datetime.timedelta(days=days)
        builder = x509.CertificateBuilder().subject_name(subject).public_key(public_key).serial_number(serial)
        return builder.not_valid_before(now).not_valid_after(end)
    except (OverflowError, ValueError):
        raise CommandError(f"-days={days} is too long") from None


def _create_key_usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=not ca,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )


def _validate_dns_name(name: str) -> str:
    if not name or not name.isascii():
        raise CommandError(f"{name!r} is not a DNS name; write international names in their xn-- form")
    return name


def _check_constraints(ca: x509.Certificate, names: Sequence[x509.GeneralName]) -> None:
    """Reject names that the CA's name constraints do not permit, because clients would reject the certificate."""
    try:
        constraints = ca.extensions.get_extension_for_class(x509.NameConstraints).value.permitted_subtrees or []
    except x509.ExtensionNotFound:
        return
    permitted = [one.value.lower().lstrip(".") for one in constraints if isinstance(one, x509.DNSName)]
    for name in names:
        if isinstance(name, x509.DNSName) and permitted and not _is_within(name.value.lower(), permitted):
            raise CommandError(
                "x509: a root or intermediate certificate is not authorized to sign for this name: "
                f'DNS name "{name.value}" is not permitted by any constraint'
            )


def _is_within(name: str, domains: list[str]) -> bool:
    return any(name == domain or name.endswith(f".{domain}") for domain in domains)


# --- Files ----------------------------------------------------------------------------------------------------------


def encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    form = serialization.PrivateFormat.TraditionalOpenSSL
    protection = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, form, protection)


def encode_certificate(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def encode_for_browser(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a certificate and its key as PKCS #12, with the older algorithms that more systems can import."""
    builder = serialization.PrivateFormat.PKCS12.encryption_builder().hmac_hash(hashes.SHA1())
    protection = builder.key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC).build(BROWSER_PASSWORD.encode())
    return pkcs12.serialize_key_and_certificates(b"discovery operator", key, certificate, None, protection)


def save_pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey, stem: str) -> tuple[Path, Path]:
    """Write `<stem>.pem` and `<stem>-key.pem`, and return their paths. Raise `CommandError` if one of them exists."""
    certificate_path = Path(f"{stem}.pem")
    key_path = Path(f"{stem}-key.pem")
    for path in (certificate_path, key_path):
        if path.exists():
            raise CommandError(f"{path} already exists.")
    write_new_file(certificate_path, encode_certificate(certificate), CERTIFICATE_MODE)
    write_new_file(key_path, encode_key(key), SECRET_MODE)
    return certificate_path, key_path


def write_new_file(path: Path, data: bytes, mode: int) -> None:
    """Write a new file. Raise `CommandError` if it exists, so that nothing is overwritten."""
    try:
        atomic_write(path, data, mode, may_replace=False)
    except FileExistsError:
        raise CommandError(f"{path} already exists.") from None
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}") from None


def replace_file(path: Path, data: bytes) -> None:
    """Replace the content of a file in one step, and keep its owner and mode. A running agent never sees half of it.

    Raises `CommandError`.
    """
    target = path.resolve()
    try:
        atomic_write(target, data, like=target.stat())
    except OSError as error:
        raise CommandError(f"{path} cannot be replaced: {error.strerror}") from None
