"""Certificates that clients accept. The CA of the tests omits key identifiers, as many real ones do."""

import contextlib
import ssl
from pathlib import Path

import pytest

from discovery.api_client.client import _create_tls_context
from discovery.api_client.endpoint import TlsFiles
from discovery.api_client.errors import EndpointError
from discovery.api_client.tls_context import create_client_context
from tests.framework.certificates import Ca


def connect(client: ssl.SSLContext, issuer: Ca, name: str = "web") -> None:
    """Complete a handshake with a server called `web`. Raises `ssl.SSLCertVerificationError`."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(*issuer.issue("web", "web"))
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(back, there, server_hostname=name), server.wrap_bio(there, back, server_side=True)
    for end in ends * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert ends[0].getpeercert()


def test_root_or_intermediate_is_trusted_without_key_identifiers(tmp_path: Path) -> None:
    root = Ca(tmp_path)
    intermediate = Ca(tmp_path, "intermediate", root)
    connect(create_client_context(ca_file=root.file), intermediate)
    connect(_create_tls_context(TlsFiles(ca_file=intermediate.file)), intermediate)
    connect(create_client_context(ca_pem="# Société CA\n" + Path(intermediate.file).read_text()), intermediate)


def test_other_ca_and_other_name_are_rejected(tmp_path: Path) -> None:
    root = Ca(tmp_path)
    intermediate = Ca(tmp_path, "intermediate", root)
    context = create_client_context(ca_file=intermediate.file)
    for issuer, name in (root, "web"), (Ca(tmp_path, "sibling", root), "web"), (intermediate, "db"):
        with pytest.raises(ssl.SSLCertVerificationError):
            connect(context, issuer, name)


def test_directory_is_ignored_beside_a_file(tmp_path: Path) -> None:
    ca, other = Ca(tmp_path), Ca(tmp_path, "other")
    connect(create_client_context(ca_file=ca.file, ca_path=str(tmp_path / "missing")), ca)
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(create_client_context(ca_file=ca.file, ca_path=str(tmp_path)), other)


def test_ca_path_may_be_a_file(tmp_path: Path) -> None:
    ca, other = Ca(tmp_path), Ca(tmp_path, "other")
    context = create_client_context(ca_path=ca.file)
    connect(context, ca)
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(context, other)


def test_error_names_the_file_and_the_cause(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    (cert, key), (_, other_key) = ca.issue("a"), ca.issue("b")
    cut = tmp_path / "cut.pem"
    cut.write_text(Path(ca.file).read_text()[:200])
    for files, text in (
        (TlsFiles(ca_file=key), f"{key}: it holds no certificate in PEM"),
        (TlsFiles(ca_file=str(cut)), f"{cut}: a certificate in it is damaged or incomplete"),
        (TlsFiles(ca.file, cert=cert, key=other_key), f"{cert} and {other_key}: the key does not belong to the certificate"),
        (TlsFiles(ca.file, cert=cert), f"{cert}: the certificate or key is missing, damaged, encrypted or not in PEM"),
    ):
        with pytest.raises(EndpointError) as raised:
            _create_tls_context(files)
        assert str(raised.value).endswith(text)
