"""CAs and certificates in files, for the commands below `tls`.

New keys use the elliptic curve P-256. Names follow Consul's checks: `server.<datacenter>.<domain>` identifies a server.

The file of an intermediate CA continues with its chain, up to the root. Agents trust only the root, and each certificate file
contains the intermediates. So an intermediate can be replaced without a change to what the agents trust.

Source: Consul documentation, "consul tls"; certificates as observed.
"""

import datetime
import functools
import ipaddress
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from discovery.storage.files import atomic_write
from discovery.syntax.pem import load_certificates, load_private_key
from discovery.tasks import runtime
from discovery.tls_contexts import provide_file
from discovery.transport.tls import InvalidTls, TlsOptions, find_rejection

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

_BACKDATING: Final = datetime.timedelta(minutes=1)
"""Time before its creation from which a certificate is valid. Even on the same machine, OpenSSL's clock can lag behind ours."""

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


class Ca:
    """CA certificate with its chain, and a key that is read only when the CA signs."""

    def __init__(self, name: str, chain: Sequence[x509.Certificate], read_key: Callable[[], PrivateKey]) -> None:
        self.name = name
        self.certificate = chain[0]
        self.intermediates = [one for one in chain if one.subject != one.issuer]
        roots = [one for one in chain if one.subject == one.issuer]
        issuers = {one.issuer for one in (self.certificate, *self.intermediates)}
        # A company's bundle may have unrelated roots, which must not get access to the cluster.
        self.roots = roots[:1] if self.certificate in roots else [one for one in roots if one.subject in issuers] or roots
        self.trust_paths = sorted(Path().glob("*/tls/ca.pem"))
        """Files that may contain the CAs that agents trust. Add others before the first signature."""
        self._read_key = read_key

    @functools.cached_property
    def key(self) -> PrivateKey:
        """Private key. Raises `CommandError`."""
        return self._read_key()

    @functools.cached_property
    def trust_files(self) -> dict[bytes, str]:
        """Distinct contents of the `trust_paths` that belong to an agent, each with one of its paths.

        The CA's own root is included, because new agents will trust it.
        """
        paths = [path for path in self.trust_paths if path.is_file() and any(path.absolute().parent.parent.glob("*.hcl"))]
        found = {read_file(str(path), "Error reading the trusted CAs"): str(path) for path in reversed(paths)}
        return ({encode_certificates(*self.roots): f"the root in {self.name}"} if self.roots else {}) | found

    def has_issued(self, certificate: x509.Certificate) -> bool:
        """Return whether this CA itself signed a certificate, rather than another CA with the same root."""
        return _is_issued_by(certificate, self.certificate)

    def is_trusted_by(self, trusted: bytes) -> bool:
        """Return whether this CA chains to one in `trusted`, the content of a `ca.pem`."""
        return chains_to([self.certificate, *self.intermediates], trusted)

    def find_distrust(self) -> tuple[bytes, str] | None:
        """Return the content and the path of an agent's `ca.pem` that has only other CAs, if this CA's chain is complete."""
        if not self.is_trusted_by(encode_certificates(*self.roots)):
            return None
        return next(((trusted, path) for trusted, path in self.trust_files.items() if not self.is_trusted_by(trusted)), None)

    def encode_with_chain(self, certificate: x509.Certificate) -> bytes:
        """Return the content of the file for a certificate from this CA."""
        return encode_certificates(certificate, *self.intermediates)


# --- CAs ----------------------------------------------------------------------------------------------------


def chains_to(chain: Sequence[x509.Certificate], trusted: bytes) -> bool:
    """Return whether a CA in the PEM text `trusted` has issued a certificate of `chain`. Expiry is ignored."""
    try:
        anchors = load_certificates(trusted)
    except ValueError:
        return False
    return any(_is_issued_by(one, anchor) for one in chain for anchor in anchors)


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def create_ca(common_name: str, days: int, permitted_domains: Sequence[str] = (), uri: str = "") -> Ca:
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
    return Ca("the new CA", [builder.sign(key, hashes.SHA256())], lambda: key)


def load_ca(certificate_path: str, key_path: str) -> Ca:
    """Read a CA and its chain, but not yet its key. Raises `CommandError`."""
    try:
        chain = load_certificates(read_file(certificate_path, "Error reading CA"))
    except ValueError:
        raise CommandError(
            f'{certificate_path} is not a PEM certificate. Pass the CA certificate that "tls ca create" wrote.'
        ) from None

    def read_key() -> PrivateKey:
        key = load_key(key_path, "Error reading CA key")
        if key.public_key() != chain[0].public_key():
            advice = ". The signing CA must be the first certificate in that file." if chain[1:] else ""
            raise CommandError(f"{key_path} is not the key of {certificate_path}{advice}")
        return key

    return Ca(certificate_path, chain, read_key)


def load_key(path: str, context: str = "Error reading the key") -> PrivateKey:
    """Read a private key. Raises `CommandError`."""
    try:
        key = load_private_key(read_file(path, context))
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise CommandError(
            f'{path} is not a PEM private key without a password. Pass the CA key that "tls ca create" wrote.'
        ) from None
    if not isinstance(key, PrivateKey):
        raise CommandError(f"{path} is neither an ECDSA nor an RSA key. Use a key of one of these types.")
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
    ca: Ca,
    subject: x509.Name,
    names: Sequence[x509.GeneralName],
    usages: Sequence[x509.ObjectIdentifier],
    public_key: CertificatePublicKeyTypes,
    days: int,
) -> x509.Certificate:
    """Create a certificate for an agent or a user. Raise `CommandError` if the agents would reject it."""
    if (end := ca.certificate.not_valid_after_utc) <= runtime.now():
        raise CommandError(
            f"The CA expired on {end:%Y-%m-%d}, so agents would reject its certificates. "
            'See "Recover from expired certificates" in docs/operations/rotate-credentials.md.'
        )
    _check_constraints(ca.certificate, names)
    # The certificate's own key may exist only on its host, so the handshake uses an equal certificate with a temporary key.
    key = create_key()
    sample = ca.encode_with_chain(_sign(ca, subject, names, usages, key.public_key(), days)) + encode_key(key)
    for trusted, path in ca.trust_files.items():
        if reason := _find_rejection(sample, trusted, usages):
            raise CommandError(
                f"Agents that trust {path} would reject a certificate for {subject.rfc4514_string()} from {ca.name}: "
                f"{reason}. No files were changed. Sign with a CA whose root the agents trust, and append its chain to its file. "
                'See "Use your own CA" in docs/operations/tls.md, or "Rotate the CA" in docs/operations/rotate-credentials.md.'
            )
    return _sign(ca, subject, names, usages, public_key, days)


def _find_rejection(certificate_and_key: bytes, trusted: bytes, usages: Sequence[x509.ObjectIdentifier]) -> str:
    """Return why an agent that trusts the CAs in `trusted` would reject a certificate in one of its usages."""
    is_client = not usages or ExtendedKeyUsageOID.CLIENT_AUTH in usages
    with provide_file(certificate_and_key) as cert_file, provide_file(trusted) as ca_file:
        options = TlsOptions(ca_file=ca_file, cert_file=cert_file, verify_incoming=is_client, verify_outgoing=True)
        try:
            return find_rejection(options, is_server=ExtendedKeyUsageOID.SERVER_AUTH in usages)
        except InvalidTls as error:
            return str(error).replace(ca_file, "(the trusted CAs)").replace(cert_file, "(the new certificate)")


def _sign(
    ca: Ca,
    subject: x509.Name,
    names: Sequence[x509.GeneralName],
    usages: Sequence[x509.ObjectIdentifier],
    public_key: CertificatePublicKeyTypes,
    days: int,
) -> x509.Certificate:
    try:
        # CAs derive this identifier in different ways, and OpenSSL finds the issuer only by an equal one.
        identifier = ca.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        identifier = x509.SubjectKeyIdentifier.from_public_key(ca.certificate.public_key())
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)
    builder = (
        _create_builder(subject, public_key, x509.random_serial_number(), days)
        .issuer_name(ca.certificate.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_create_key_usage(ca=False), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(issuer_key, critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    return builder.sign(ca.key, hashes.SHA256())


def _create_builder(subject: x509.Name, public_key: CertificatePublicKeyTypes, serial: int, days: int) -> x509.CertificateBuilder:
    if days < 1:
        raise CommandError(f"-days must be at least 1, not {days}")
    now = runtime.now()
    try:
        end = now + datetime.timedelta(days=days)
        builder = x509.CertificateBuilder().subject_name(subject).public_key(public_key).serial_number(serial)
        return builder.not_valid_before(now - _BACKDATING).not_valid_after(end)
    except OverflowError, ValueError:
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


def encode_key(key: PrivateKey) -> bytes:
    form = serialization.PrivateFormat.TraditionalOpenSSL
    protection = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, form, protection)


def encode_certificates(*certificates: x509.Certificate) -> bytes:
    return b"".join(one.public_bytes(serialization.Encoding.PEM) for one in certificates)


def encode_for_browser(certificate: x509.Certificate, key: PrivateKey, ca: Ca) -> bytes:
    """Return a certificate with its chain and key as PKCS #12, with the older algorithms that more systems can import."""
    builder = serialization.PrivateFormat.PKCS12.encryption_builder().hmac_hash(hashes.SHA1())
    protection = builder.key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC).build(BROWSER_PASSWORD.encode())
    return pkcs12.serialize_key_and_certificates(b"discovery operator", key, certificate, ca.intermediates, protection)


def save_pair(certificate: bytes, key: PrivateKey, stem: str) -> tuple[Path, Path]:
    """Write `<stem>.pem` and `<stem>-key.pem`, and return their paths. Raise `CommandError` if one of them exists."""
    certificate_path = Path(f"{stem}.pem")
    key_path = Path(f"{stem}-key.pem")
    for path in (certificate_path, key_path):
        if path.exists():
            raise CommandError(f"{path} already exists.")
    write_new_file(certificate_path, certificate, CERTIFICATE_MODE)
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
