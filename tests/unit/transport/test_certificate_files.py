"""Certificates and their files as people bring them from Consul. Source of the expectations: Go's `crypto/x509`."""

import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.transport.tls import InvalidTls, TlsOptions, find_rejection, read_contexts
from tests.framework.certificates import Ca, remove_chain

STRICT = TlsOptions(verify_incoming=True, verify_outgoing=True, verify_server_hostname=True, has_raft_peers=True)


def create_options(issuer: Ca, name: str = "server.dc1.consul", **settings) -> TlsOptions:
    certificate, key = issuer.issue("server", name)
    return replace(STRICT, cert_file=certificate, key_file=key, **settings)


def check(options: TlsOptions) -> str:
    read_contexts(options)
    return find_rejection(options, is_server=True)


def test_each_certificate_of_the_chain_is_an_anchor_and_no_other(tmp_path: Path) -> None:
    root = Ca(tmp_path)
    parent = Ca(tmp_path, "parent", root)
    issuer = Ca(tmp_path, "issuer", parent)
    options = create_options(issuer)
    for trusted in (root.file, parent.file, issuer.file, options.cert_file):
        remove_chain(str(Path(trusted).copy(tmp_path / "trusted")))
        assert check(replace(options, ca_file=str(tmp_path / "trusted"))) == ""
    assert "issuer certificate" in check(replace(options, ca_file=Ca(tmp_path, "sibling", root).file))


def test_ca_path_includes_its_subdirectories(tmp_path: Path) -> None:
    (nested := tmp_path / "cas" / "a" / "b").mkdir(parents=True)
    assert check(create_options(Ca(nested), ca_path=str(tmp_path / "cas"))) == ""


@pytest.mark.parametrize("name", ["*.dc1.consul", "Server.DC1.consul"])
def test_own_name_is_matched_as_a_hostname(tmp_path: Path, name: str) -> None:
    ca = Ca(tmp_path)
    assert check(create_options(ca, name, ca_file=ca.file)) == ""


@pytest.mark.parametrize("seed", range(25))
def test_layout_of_pem_files_has_no_effect(tmp_path: Path, seed: int) -> None:
    choose = random.Random(seed).choice
    root = Ca(tmp_path)
    options = create_options(Ca(tmp_path, "issuer", root), ca_file=root.file)
    for path in map(Path, (options.ca_file, options.cert_file, options.key_file)):
        line_end = choose([b"\n", b"\r\n", b"\r", b"\r\r\n", b"\n\n", b" \t\n", b"\n  "])
        comment = choose([b"", b"\xef\xbb\xbf", "# Société\n".encode(), "# Société\n".encode("cp1252"), b"Bag: 1\n\n"])
        text = path.read_bytes().replace(b"-----BEGIN", comment + b"-----BEGIN").replace(b"\n", line_end)
        path.write_bytes(choose([text, text.rstrip(), text + b"\0"]))
    assert check(options) == ""


@pytest.mark.parametrize("lines", [1, -1])
def test_ca_that_is_commented_out_is_not_trusted(tmp_path: Path, lines: int) -> None:
    ca, other = Ca(tmp_path), Ca(tmp_path, "other")
    comment = f"\n{Path(ca.file).read_text()}".replace("\n", "\n# ", lines)
    Path(ca.file).write_text(Path(other.file).read_text() + comment)
    assert "issuer certificate" in check(create_options(ca, ca_file=ca.file))


def test_truncated_ca_is_not_skipped(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    Path(ca.file).write_text(Path(ca.file).read_text() + Path(Ca(tmp_path, "next").file).read_text()[:200])
    with pytest.raises(InvalidTls, match=r"ca_file \S+ can't be used"):
        check(create_options(ca, ca_file=ca.file))
