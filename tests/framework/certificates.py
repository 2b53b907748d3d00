"""CA for tests."""

import datetime
import ipaddress
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from discovery.tasks import runtime


def _to_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()


def remove_chain(file: str) -> None:
    """Keep only the first certificate in a file."""
    first = x509.load_pem_x509_certificate(Path(file).read_bytes())
    Path(file).write_bytes(first.public_bytes(serialization.Encoding.PEM))


class Ca:
    """CA that writes its certificates and their keys to a directory.

    With a `parent` it is an intermediate one, and the files that it issues end with its chain. Many real CAs omit the extensions
    that RFC 5280 requires, and so does this one unless `is_strict`.
    """

    def __init__(self, directory: Path, name: str = "ca", parent: Ca | None = None, *, is_strict: bool = False) -> None:
        self._is_strict = is_strict
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        constraints = x509.BasicConstraints(ca=True, path_length=None)
        signer = parent or self
        certificate = signer._builder(self._name, self._key).add_extension(constraints, critical=True)
        if is_strict:
            certificate = certificate.add_extension(x509.KeyUsage(*[False] * 5, True, True, False, False), critical=True)
        self._chain: bytes = parent._chain if parent else b""
        self.file = self._write(f"{name}.pem", certificate.sign(signer._key, hashes.SHA256()))
        self._chain = Path(self.file).read_bytes() if parent else b""

    def issue(
        self,
        name: str,
        *dns_names: str,
        days: float = 1,
        address: str = "",
        usage: x509.ObjectIdentifier | None = None,
        uri: str = "",
    ) -> tuple[str, str]:
        """Create a certificate for 127.0.0.1, `address` and the names, which expires in `days` days. Negative: it has expired.

        Return the paths of the certificate and its key. `usage` is its only extended key usage.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        names: list[x509.GeneralName] = [x509.DNSName(dns_name) for dns_name in dns_names]
        names += [x509.IPAddress(ipaddress.ip_address(address))] if address else []
        names += [x509.UniformResourceIdentifier(uri)] if uri else []
        alternatives = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1")), *names])
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        certificate = self._builder(subject, key, days).add_extension(alternatives, critical=False)
        if usage:
            certificate = certificate.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
        key_file = self._directory / f"{name}.key"
        key_file.write_text(_to_pem(key))
        return self._write(f"{name}.pem", certificate.sign(self._key, hashes.SHA256())), str(key_file)

    def create_context(self, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH) -> ssl.SSLContext:
        """Return a context that trusts this CA. By default, Python would require key identifiers, unlike the agent."""
        context = ssl.create_default_context(purpose, cafile=self.file)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context

    def export_key(self) -> str:
        """Return the private key in PEM."""
        return _to_pem(self._key)

    def _builder(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: float = 1) -> x509.CertificateBuilder:
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(runtime.now() - datetime.timedelta(days=2))
            .not_valid_after(runtime.now() + datetime.timedelta(days=days))
        )
        if not self._is_strict:
            return builder
        builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        return builder.add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)

    def _write(self, name: str, certificate: x509.Certificate) -> str:
        path = self._directory / name
        path.write_bytes(certificate.public_bytes(serialization.Encoding.PEM) + self._chain)
        return str(path)
