"""Certificates that clients accept. The CA of the tests omits key identifiers, as many real ones do."""

import contextlib
import ssl
from pathlib import Path

import pytest

from discovery.api_client.client import _create_tls_context
from discovery.api_client.endpoint import TlsFiles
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
