"""Tests of `tls init`, and of `tls cert renew` with the files of `init`."""

import datetime
import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import pkcs12

from discovery.cli.commands.tls import TLS
from discovery.cli.init.command import INIT
from discovery.tasks import runtime
from tests.unit.config.helpers import load_fragments

SERVERS = ("fd00::10", "fd00::11", "db.example.com")
TLS_SERVERS = ("10.0.1.10", "fd00::11", "db.example.com")


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the current directory, with the files of three servers."""
    monkeypatch.chdir(tmp_path)
    assert INIT(SERVERS) == 0
    return tmp_path


@pytest.fixture
def tls_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the current directory, with the files of `tls init` for three servers."""
    monkeypatch.chdir(tmp_path)
    assert TLS(["init", f"-config-dir={tmp_path}/10.0.1.10", *TLS_SERVERS]) == 0
    return tmp_path


def load_certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def names_of(certificate: x509.Certificate) -> list[str]:
    return [str(name.value) for name in certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value]


def read_all(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_each_host_gets_its_files(tls_directory: Path) -> None:
    ca = load_certificate(tls_directory / "consul-agent-ca.pem")
    for host in (*TLS_SERVERS, "client"):
        role = "client" if host == "client" else "server"
        assert {path.name for path in (tls_directory / host).iterdir()} == {"tls", f"{role}.hcl"}
        assert {path.name for path in (tls_directory / host / "tls").iterdir()} == {"ca.pem", "agent.pem", "agent-key.pem"}
        assert load_certificate(tls_directory / host / "tls/ca.pem") == ca
        certificate = load_certificate(tls_directory / host / "tls/agent.pem")
        certificate.verify_directly_issued_by(ca)
        assert {f"{role}.dc1.consul", "localhost", "127.0.0.1"} == {*names_of(certificate)} - {*TLS_SERVERS}
        assert host == "client" or host in names_of(certificate)


def test_secrets_are_readable_only_by_their_owner(tls_directory: Path) -> None:
    secrets = [
        tls_directory / "gossip.key",
        *tls_directory.glob("*-key.pem"),
        *tls_directory.glob("*/tls/*-key.pem"),
        *tls_directory.glob("*/*.hcl"),
    ]
    assert len(secrets) == 10
    assert {stat.S_IMODE(path.stat().st_mode) for path in secrets} == {0o600}


def test_configuration_requires_encryption_for_all_connections(tls_directory: Path) -> None:
    loaded = load_fragments(paths=[tls_directory / "10.0.1.10"])
    options, rpc = loaded.options, loaded.options.tls.internal_rpc
    assert (options.server, options.bootstrap_expect, options.retry_join) == (True, 3, TLS_SERVERS)
    assert (rpc.verify_incoming, rpc.verify_outgoing, rpc.verify_server_hostname) == (True, True, True)
    assert rpc.cert_file == f"{tls_directory}/10.0.1.10/tls/agent.pem"
    assert options.encrypt == (tls_directory / "gossip.key").read_text().strip()
    assert loaded.warnings == ("bootstrap_expect > 0: expecting 3 servers",)


def test_second_run_creates_only_new_hosts(tls_directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = read_all(tls_directory)
    assert TLS(["init", "-client=web1", *TLS_SERVERS, "10.0.1.13"]) == 0
    assert "10.0.1.13/  ->  10.0.1.13, /etc/discovery\n      web1/  ->  web1, /etc/discovery\n" in capsys.readouterr().out
    after = read_all(tls_directory)
    assert {name: after[name] for name in before} == before
    assert {name.split("/")[0] for name in after.keys() - before.keys()} == {"10.0.1.13", "web1"}
    load_certificate(tls_directory / "web1/tls/agent.pem").verify_directly_issued_by(
        load_certificate(tls_directory / "consul-agent-ca.pem")
    )


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("10.0.1.13",), "The cluster in this directory has more servers. List them too: 10.0.1.10 db.example.com fd00::11"),
        ((*TLS_SERVERS, "../etc"), "'../etc' is neither an IP address nor a DNS name"),
        ((*TLS_SERVERS, "10.0.1.10"), "10.0.1.10 is listed twice, expected each host once"),
        (("-dc=a b", *TLS_SERVERS), "-dc=a b is not a valid datacenter name, use only [a-z0-9-_]"),
    ],
)
def test_init_refuses_invalid_arguments(
    arguments: tuple[str, ...], text: str, tls_directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = read_all(tls_directory)
    assert TLS(["init", *arguments]) == 1
    assert capsys.readouterr().err == f"{text}\n"
    assert read_all(tls_directory) == before


def test_tls_init_and_init_name_each_other(tls_directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = read_all(tls_directory)
    assert TLS(["init", *TLS_SERVERS]) == 0
    assert "For a new cluster, use `discovery init`" in capsys.readouterr().out
    assert INIT(["db.example.com"]) == 1
    assert "This directory is from `tls init`" in capsys.readouterr().err
    assert read_all(tls_directory) == before


def test_tls_init_refuses_a_directory_of_init(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = read_all(directory)
    assert TLS(["init", "-client=web1", *SERVERS]) == 1
    assert "This directory is from `discovery init`" in capsys.readouterr().err
    assert read_all(directory) == before


def test_renew_finds_the_certificates_of_tls_init(tls_directory: Path) -> None:
    before = read_all(tls_directory)
    assert TLS(["cert", "renew"]) == 0
    changed = {name for name, data in read_all(tls_directory).items() if data != before[name]}
    assert changed == {f"{host}/tls/agent.pem" for host in (*TLS_SERVERS, "client")}


def test_renewed_certificate_keeps_its_key_and_names(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    former = load_certificate(directory / "fd00::11/tls/agent.pem")
    before = read_all(directory)
    assert TLS(["cert", "renew", "-days=500"]) == 0
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=500)
    assert f"==> Renewed fd00::11/tls/agent.pem, valid until {until:%Y-%m-%d}\n" in capsys.readouterr().out
    renewed = load_certificate(directory / "fd00::11/tls/agent.pem")
    assert renewed.serial_number != former.serial_number
    assert (renewed.public_key(), names_of(renewed)) == (former.public_key(), names_of(former))
    renewed.verify_directly_issued_by(load_certificate(directory / "consul-agent-ca.pem"))
    assert {name for name, data in read_all(directory).items() if data != before[name]} == {
        f"{host}/tls/agent.pem" for host in (*SERVERS, "client", "operator", "prometheus")
    } | {"operator/browser.p12"}
    bundle = pkcs12.load_key_and_certificates((directory / "operator/browser.p12").read_bytes(), b"discovery")
    assert bundle[1] == load_certificate(directory / "operator/tls/agent.pem")


def test_renew_can_select_certificates_by_their_expiry(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert TLS(["cert", "renew", "-days=10", "client/tls/agent.pem"]) == 0
    before = read_all(directory)
    assert TLS(["cert", "renew", "-expires-within=30"]) == 0
    assert [name for name, data in read_all(directory).items() if data != before[name]] == ["client/tls/agent.pem"]
    capsys.readouterr()
    assert TLS(["cert", "renew", "-expires-within=30"]) == 0
    assert capsys.readouterr().out == "==> No certificate expires within 30 days\n"


def test_renew_refuses_an_expired_ca(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    before, end = read_all(directory), load_certificate(directory / "consul-agent-ca.pem").not_valid_after_utc
    monkeypatch.setattr(runtime, "now", lambda: end + datetime.timedelta(days=1))
    assert TLS(["cert", "renew"]) == 1
    assert capsys.readouterr().err.startswith(f"The CA expired on {end:%Y-%m-%d}")
    assert read_all(directory) == before


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("client/tls/ca.pem", "client/tls/ca.pem is a CA. docs/operations/rotate-credentials.md explains how to replace it."),
        ("client/tls/agent-key.pem", "client/tls/agent-key.pem is not a PEM certificate"),
        ("nosuch", "Error reading the certificate: open nosuch: no such file or directory"),
    ],
)
def test_renew_refuses_other_files(path: str, text: str, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = read_all(directory)
    assert TLS(["cert", "renew", "client/tls/agent.pem", path]) == 1
    assert capsys.readouterr().err == f"{text}\n"
    assert read_all(directory) == before
