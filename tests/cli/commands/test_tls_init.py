"""Tests of `tls cert renew` with the files of `init`."""

import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import pkcs12

from discovery.cli.commands.init import INIT
from discovery.cli.commands.tls import TLS

SERVERS = ("fd00::10", "fd00::11", "db.example.com")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the current directory, with the files of three servers."""
    monkeypatch.chdir(tmp_path)
    assert INIT(SERVERS) == 0
    return tmp_path


def load_certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def names_of(certificate: x509.Certificate) -> list[str]:
    return [str(name.value) for name in certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value]


def read_all(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_renewed_certificate_keeps_its_key_and_names(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    former = load_certificate(folder / "fd00::11/tls/agent.pem")
    before = read_all(folder)
    assert TLS(["cert", "renew", "-days=500"]) == 0
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=500)
    assert f"==> Renewed fd00::11/tls/agent.pem, valid until {until:%Y-%m-%d}\n" in capsys.readouterr().out
    renewed = load_certificate(folder / "fd00::11/tls/agent.pem")
    assert renewed.serial_number != former.serial_number
    assert (renewed.public_key(), names_of(renewed)) == (former.public_key(), names_of(former))
    renewed.verify_directly_issued_by(load_certificate(folder / "consul-agent-ca.pem"))
    assert {name for name, data in read_all(folder).items() if data != before[name]} == {
        f"{host}/tls/agent.pem" for host in (*SERVERS, "client", "operator", "prometheus")
    } | {"operator/browser.p12"}
    bundle = pkcs12.load_key_and_certificates((folder / "operator/browser.p12").read_bytes(), b"discovery")
    assert bundle[1] == load_certificate(folder / "operator/tls/agent.pem")


def test_renew_can_select_certificates_by_their_expiry(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert TLS(["cert", "renew", "-days=10", "client/tls/agent.pem"]) == 0
    before = read_all(folder)
    assert TLS(["cert", "renew", "-expires-within=30"]) == 0
    assert [name for name, data in read_all(folder).items() if data != before[name]] == ["client/tls/agent.pem"]
    capsys.readouterr()
    assert TLS(["cert", "renew", "-expires-within=30"]) == 0
    assert capsys.readouterr().out == "==> No certificate expires within 30 days\n"


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("client/tls/ca.pem", "client/tls/ca.pem is an authority. docs/certificates.md explains how to replace it."),
        ("client/tls/agent-key.pem", "client/tls/agent-key.pem is not a PEM certificate"),
        ("nosuch", "Error reading the certificate: open nosuch: no such file or directory"),
    ],
)
def test_renew_refuses_other_files(path: str, text: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = read_all(folder)
    assert TLS(["cert", "renew", "client/tls/agent.pem", path]) == 1
    assert capsys.readouterr().err == f"{text}\n"
    assert read_all(folder) == before
