"""The CAs that the library trusts, which must be the same as those of the CLI."""

import shutil
import ssl
from pathlib import Path

import pytest

from discovery_client.connection import _create_tls_context
from tests.framework.certificates import Ca


@pytest.mark.parametrize(
    ("file", "path"), [("cas/below/ca.pem", "other"), ("cas/below/ca.pem", "missing"), ("", "cas/below/ca.pem"), ("", "cas")]
)
def test_only_the_chosen_cas_are_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, path: str) -> None:
    ca = Ca(tmp_path)
    for source, directory in (ca, tmp_path / "cas" / "below"), (Ca(tmp_path, "sibling"), tmp_path / "other"):
        directory.mkdir(parents=True)
        shutil.copy(source.file, directory / "ca.pem")
    monkeypatch.setenv("CONSUL_CACERT", file and str(tmp_path / file))
    monkeypatch.setenv("CONSUL_CAPATH", str(tmp_path / path))
    assert _create_tls_context().get_ca_certs(binary_form=True) == [ssl.PEM_cert_to_DER_cert(Path(ca.file).read_text())]
