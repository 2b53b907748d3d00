"""Tests of `tls`. The certificates are verified by OpenSSL and compared with those of Consul 1.8.7."""

import ssl
import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.verification import PolicyBuilder, Store

from tests.framework.command_line import Result, run_in_process


def run_tls(directory: Path, *arguments: str) -> Result:
    return run_in_process("tls", *arguments, directory=directory)


def format_saved(*names: str) -> str:
    return "".join(f"==> Saved {name}\n" for name in names)


def load_certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    assert run_tls(tmp_path, "ca", "create") == (0, format_saved("consul-agent-ca.pem", "consul-agent-ca-key.pem"), "")
    return tmp_path


def test_ca_certificate_has_the_required_extensions(directory: Path) -> None:
    ca = load_certificate(directory / "consul-agent-ca.pem")
    assert (ca.not_valid_after_utc - ca.not_valid_before_utc).days == 1825
    assert ca.issuer == ca.subject
    basic = ca.extensions.get_extension_for_class(x509.BasicConstraints)
    assert (basic.critical, basic.value.ca) == (True, True)
    usage = ca.extensions.get_extension_for_class(x509.KeyUsage)
    assert usage.critical
    assert usage.value.key_cert_sign
    assert usage.value.crl_sign
    key = ca.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert isinstance(key.curve, ec.SECP256R1)


def test_ca_key_is_readable_only_by_its_owner(directory: Path) -> None:
    key = directory / "consul-agent-ca-key.pem"
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert key.read_text().startswith("-----BEGIN EC PRIVATE KEY-----\n")


def test_ca_create_never_overwrites_files(directory: Path) -> None:
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    assert run_tls(directory, "ca", "create") == (1, "", "consul-agent-ca.pem already exists.\n")
    (directory / "other-agent-ca-key.pem").write_text("precious")
    assert run_tls(directory, "ca", "create", "-domain=other") == (1, "", "other-agent-ca-key.pem already exists.\n")
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == {**before, "other-agent-ca-key.pem": b"precious"}


@pytest.mark.parametrize(
    ("role", "names", "usages"),
    [
        ("server", ["server.dc1.consul", "localhost", "127.0.0.1"], ["SERVER_AUTH", "CLIENT_AUTH"]),
        ("client", ["client.dc1.consul", "localhost", "127.0.0.1"], ["CLIENT_AUTH", "SERVER_AUTH"]),
        ("cli", ["cli.dc1.consul", "localhost"], []),
    ],
)
def test_certificate_matches_its_role(role: str, names: list[str], usages: list[str], directory: Path) -> None:
    result = run_tls(directory, "cert", "create", f"-{role}")
    assert (result.code, result.err) == (0, "")
    assert result.out.endswith(
        "==> Using consul-agent-ca.pem and consul-agent-ca-key.pem\n"
        + format_saved(f"dc1-{role}-consul-0.pem", f"dc1-{role}-consul-0-key.pem")
    )
    assert result.out.startswith("==> WARNING: ") == (role == "server")
    made = load_certificate(directory / f"dc1-{role}-consul-0.pem")
    assert made.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value == f"{role}.dc1.consul"
    assert (made.not_valid_after_utc - made.not_valid_before_utc).days == 365
    alternatives = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in alternatives] == names
    extended_usages = [use for use in made.extensions if isinstance(use.value, x509.ExtendedKeyUsage)]
    assert [use for one in extended_usages for use in one.value] == [getattr(ExtendedKeyUsageOID, name) for name in usages]


def test_certificate_is_verified_by_its_ca(directory: Path) -> None:
    run_tls(directory, "cert", "create", "-server", "-node=n1")
    made = load_certificate(directory / "dc1-server-consul-0.pem")
    ca = load_certificate(directory / "consul-agent-ca.pem")
    made.verify_directly_issued_by(ca)
    builder = PolicyBuilder().store(Store([ca]))
    chain = builder.build_server_verifier(x509.DNSName("n1.server.dc1.consul")).verify(made, [])
    assert chain[-1] == ca


def test_additional_names_precede_default_names(directory: Path) -> None:
    flags = ("-node=n1", "-dc=dc5", "-additional-dnsname=a.b", "-additional-ipaddress=1.2.3.4", "-additional-ipaddress=::1")
    assert run_tls(directory, "cert", "create", "-server", *flags).code == 0
    made = load_certificate(directory / "dc5-server-consul-0.pem")
    alternatives = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    hosts = ["a.b", "n1.server.dc5.consul", "server.dc5.consul", "localhost"]
    assert [str(name.value) for name in alternatives] == [*hosts, "1.2.3.4", "::1", "127.0.0.1"]


def test_certificate_files_are_numbered(directory: Path) -> None:
    for number in range(3):
        out = run_tls(directory, "cert", "create", "-client", "-days=2").out
        assert out.endswith(format_saved(f"dc1-client-consul-{number}.pem", f"dc1-client-consul-{number}-key.pem"))


def test_name_constraint_restricts_the_ca_to_its_domains(tmp_path: Path) -> None:
    flags = ("-domain=foo", "-name-constraint", "-additional-name-constraint=bar")
    assert run_tls(tmp_path, "ca", "create", *flags).out == format_saved("foo-agent-ca.pem", "foo-agent-ca-key.pem")
    ca = load_certificate(tmp_path / "foo-agent-ca.pem")
    constraints = ca.extensions.get_extension_for_class(x509.NameConstraints)
    assert constraints.critical
    assert [name.value for name in constraints.value.permitted_subtrees or []] == ["bar", "foo", "localhost"]
    assert run_tls(tmp_path, "cert", "create", "-server", "-domain=foo", "-additional-dnsname=x.bar").code == 0
    refused = run_tls(tmp_path, "cert", "create", "-client", "-domain=foo", "-additional-dnsname=a.b")
    assert (refused.code, refused.out) == (1, "==> Using foo-agent-ca.pem and foo-agent-ca-key.pem\n")
    assert refused.err == (
        "x509: a root or intermediate certificate is not authorized to sign for this name: "
        'DNS name "a.b" is not permitted by any constraint\n'
    )


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("cert create", "Please provide either -server, -client, or -cli"),
        ("cert create -server -client", "Please provide either -server, -client, or -cli"),
        ("cert create -client -node=x", "-node requires -server"),
        ("cert create -server -ca=nosuch", "Error reading CA: open nosuch: no such file or directory"),
        ("cert create -server -key=nosuch", "Error reading CA key: open nosuch: no such file or directory"),
        ("ca create -domain=x -additional-name-constraint=bar", "-additional-name-constraint requires -name-constraint"),
        ("ca create -domain=x -days=0", "-days must be at least 1, not 0"),
        ("ca create -domain=x -days=99999999", "-days=99999999 is too long"),
    ],
)
def test_tls_refuses_invalid_arguments(arguments: str, text: str, directory: Path) -> None:
    before = sorted(directory.iterdir())
    assert run_tls(directory, *arguments.split(" ")) == (1, "", f"{text}\n")
    assert sorted(directory.iterdir()) == before


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (("-additional-ipaddress=bogus",), "-additional-ipaddress: 'bogus' does not appear to be an IPv4 or IPv6 address"),
        (
            ("-ca=consul-agent-ca-key.pem",),
            'consul-agent-ca-key.pem is not a PEM certificate. Pass the CA certificate that "tls ca create" wrote.',
        ),
        (
            ("-key=consul-agent-ca.pem",),
            'consul-agent-ca.pem is not a PEM private key without a password. Pass the CA key that "tls ca create" wrote.',
        ),
        (("-key=other-agent-ca-key.pem",), "other-agent-ca-key.pem is not the key of consul-agent-ca.pem"),
    ],
)
def test_cert_create_refuses_invalid_files_and_names(flags: tuple[str, ...], text: str, directory: Path) -> None:
    run_tls(directory, "ca", "create", "-domain=other")
    before = sorted(directory.iterdir())
    result = run_tls(directory, "cert", "create", "-client", *flags)
    assert (result.code, result.err) == (1, f"{text}\n")
    assert sorted(directory.iterdir()) == before


def test_certificate_and_key_load_in_openssl(directory: Path) -> None:
    run_tls(directory, "cert", "create", "-server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "dc1-server-consul-0.pem", directory / "dc1-server-consul-0-key.pem")


def test_cluster_id_becomes_the_spiffe_id_of_the_ca(tmp_path: Path) -> None:
    assert run_tls(tmp_path, "ca", "create", "-cluster-id=abc").code == 0
    certificate = x509.load_pem_x509_certificate((tmp_path / "consul-agent-ca.pem").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.UniformResourceIdentifier) == ["spiffe://abc.consul"]
