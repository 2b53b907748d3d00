"""Certificates, checked by OpenSSL as a proxy would check them."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography import x509

from discovery.base.errors import RequestFailed
from discovery.features.mesh.ca import certificates
from discovery.features.mesh.ca.identity import agent_uri, service_uri, trust_domain
from discovery.features.mesh.ca.renewal import choose_renewal_time
from discovery.features.mesh.ca.settings import InvalidSettings
from discovery.features.mesh.schema import CaRoot, IssuedCertificate
from tests.features.mesh.ca.openssl import NOW, verify

CLUSTER = "11111111-2222-3333-4444-555555555555"
DOMAIN = trust_domain(CLUSTER)
HOUR = 3600 * 10**9
DAY = 24 * HOUR
URI = service_uri(DOMAIN, "dc1", "web")


def create_root(key_type: str = "ec", bits: int = 256, serial: int = 7, lifetime: int = 3650 * DAY) -> tuple[str, CaRoot]:
    key = certificates.create_key(key_type, bits)
    return key, certificates.create_root(key, CLUSTER, serial, NOW, lifetime)


def issue(root: CaRoot, key: str, uri: str = URI, *names: Any) -> tuple[IssuedCertificate, str]:
    csr, private_key = certificates.create_signing_request(uri, *names)
    return certificates.sign(certificates.parse_signing_request(csr), root, key, 8, NOW, 72 * HOUR), private_key


@pytest.mark.parametrize(("key_type", "bits"), [("ec", 224), ("ec", 256), ("ec", 384), ("ec", 521), ("rsa", 2048)])
def test_root_of_each_key_type_signs_valid_certificates(tmp_path: Path, key_type: str, bits: int) -> None:
    key, root = create_root(key_type, bits)
    leaf, _ = issue(root, key)
    assert (root.private_key_type, root.private_key_bits, root.serial_number) == (key_type, bits, 7)
    assert "chain.pem: OK" in verify(tmp_path, root.root_cert, leaf.cert_pem)


def test_leaf_names_only_the_service() -> None:
    key, root = create_root()
    csr, private_key = certificates.create_signing_request(URI, ["server.dc1.consul"], ["127.0.0.1"])
    leaf = certificates.sign(certificates.parse_signing_request(csr), root, key, 8, NOW, 72 * HOUR)
    certificate = x509.load_pem_x509_certificate(leaf.cert_pem.encode())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [name.value for name in names] == [URI]
    assert (leaf.service, leaf.service_uri, leaf.serial_number, leaf.private_key_pem) == ("web", URI, "08", "")
    assert (leaf.valid_before - NOW, NOW - leaf.valid_after) == (72 * HOUR, 60 * 10**9)
    assert "PRIVATE KEY" in private_key


def test_agent_certificate_has_its_other_names() -> None:
    key, root = create_root()
    leaf, _ = issue(root, key, agent_uri(DOMAIN, "dc1", "n1"), ["localhost"], ["127.0.0.1", "::1"])
    certificate = x509.load_pem_x509_certificate(leaf.cert_pem.encode())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in names] == [leaf.agent_uri, "localhost", "127.0.0.1", "::1"]
    assert (leaf.agent, leaf.service) == ("n1", "")


def test_certificate_is_not_valid_longer_than_its_root(tmp_path: Path) -> None:
    key, root = create_root(lifetime=10 * HOUR)
    leaf, _ = issue(root, key)
    assert leaf.valid_before == root.not_after
    assert "expired" in verify(tmp_path, root.root_cert, leaf.cert_pem, NOW + 11 * HOUR)


def test_cross_signed_certificate_connects_new_leaf_with_old_root(tmp_path: Path) -> None:
    old_key, old = create_root()
    new_key, new = create_root("rsa", 2048, serial=9)
    cross_signed = certificates.cross_sign(new.root_cert, old.root_cert, old_key, 10, NOW)
    leaf, _ = issue(msgspec.structs.replace(new, intermediate_certs=[cross_signed]), new_key)
    for trusted in (old, new):
        assert "chain.pem: OK" in verify(tmp_path, trusted.root_cert, leaf.cert_pem)
    assert "expired" in verify(tmp_path, old.root_cert, leaf.cert_pem + cross_signed, NOW + 8 * DAY)
    _, foreign = create_root()
    assert "OK" not in verify(tmp_path, foreign.root_cert, leaf.cert_pem)


def test_given_root_must_belong_to_its_key() -> None:
    key, root = create_root()
    assert certificates.describe_root(root.root_cert, key, CLUSTER) == root
    leaf, _ = issue(root, key)
    for root_cert, private_key in ((root.root_cert, create_root()[0]), (leaf.cert_pem, key), ("x", key), (root.root_cert, "PEM")):
        with pytest.raises(InvalidSettings) as error:
            certificates.describe_root(root_cert, private_key, CLUSTER)
        assert private_key not in error.value.text.replace("in PEM", "")


def test_corrupt_and_forged_requests_are_refused() -> None:
    csr, _ = certificates.create_signing_request(URI)
    other, _ = certificates.create_signing_request(URI)
    lines = csr.splitlines()
    forged = "\n".join([*lines[:-3], *other.splitlines()[-3:]])
    for text in (
        "",
        "x",
        csr.replace("CERTIFICATE REQUEST", "CERTIFICATE"),
        "\n".join([*lines[:3], lines[-1]]),
        forged,
        csr * 500,
    ):
        with pytest.raises(RequestFailed):
            certificates.parse_signing_request(text)


def test_renewal_is_due_between_60_and_90_percent_of_the_lifetime() -> None:
    key, root = create_root()
    leaf, _ = issue(root, key)

    class Fixed:
        def __init__(self, part: float) -> None:
            self._part = part

        def uniform(self, low: float, high: float) -> float:
            return low + (high - low) * self._part

    lifetime = leaf.valid_before - leaf.valid_after
    times = [choose_renewal_time(leaf, Fixed(part)) for part in (0, 1)]
    assert [round((time - leaf.valid_after) / lifetime, 6) for time in times] == [0.6, 0.9]
