"""Allowed names and client certificates between members."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from discovery.transport.tls_handshake import _is_name_of
from tests.features.etcd.members.virtual_members import Member, create_members
from tests.framework.agents import SEEDS, BackEnd
from tests.framework.certificates import Ca
from tests.framework.virtual.agents import run_virtual_agents


@pytest.fixture(params=SEEDS, ids="seed{}".format)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def certify(member: Member, ca: Ca, server_name: str, client_name: str) -> None:
    """Give a member two certificates that each work in one direction. Their names are the common name and a host name."""
    member.settings["peer-trusted-ca-file"] = ca.file
    for prefix, name, usage in (
        ("peer", server_name, ExtendedKeyUsageOID.SERVER_AUTH),
        ("peer-client", client_name, ExtendedKeyUsageOID.CLIENT_AUTH),
    ):
        files = ca.issue(name, f"{name}.example", address=member.address, usage=usage)
        for kind, file in zip(("cert", "key"), files, strict=True):
            member.settings[f"{prefix}-{kind}-file"] = str(Path(file).rename(member.log_file.with_suffix(f".{prefix}.{kind}")))


@pytest.mark.parametrize(("kind", "allowed"), [("cn", "other,peer"), ("hostname", "other.example,PEER.example")])
@pytest.mark.effect_of(
    "etcd.peer_cert_allowed_cn", "etcd.peer_cert_allowed_hostname", "etcd.peer_client_cert_file", "etcd.peer_client_key_file"
)
def test_only_members_with_an_allowed_name_connect(tmp_path: Path, back_end: BackEnd, kind: str, allowed: str) -> None:
    ca = Ca(tmp_path)
    with create_members(tmp_path, 3, "https") as (first, second, third):
        for member in (first, second):
            certify(member, ca, "peer", "peer")
            member.settings[f"peer-cert-allowed-{kind}"] = allowed
        certify(third, ca, "client", "client")
        for member in (first, third):
            member.start()
        first.wait_for_log("rejected connection: peer=" + third.address)
        first.wait_for_log(f"TLS handshake with {third.address}:2380 failed: the peer's certificate")
        assert f"peer_cert_allowed_{kind}" in first.log()
        assert "member=c" not in first.log()
        third.kill()
        second.start().write("key")
        assert first.list_keys() == {"key"}


@pytest.mark.parametrize(
    ("host", "kind", "name", "is_valid"),
    [
        ("a.example.", "DNS", "A.example", True),
        ("a.example", "DNS", "*.example", True),
        ("a.b.example", "DNS", "*.example", False),
        ("example", "DNS", "*.example", False),
        ("a.example", "URI", "a.example", False),
        ("10.0.0.1", "DNS", "10.0.0.1", False),
        ("10.0.0.1", "IP Address", "10.0.0.1", True),
        ("10.0.0.1", "IP Address", "<invalid length=5>", False),
        ("[::1]", "IP Address", "0:0:0:0:0:0:0:1", True),
    ],
)
def test_allowed_host_is_compared_like_the_name_of_a_server(host: str, kind: str, name: str, is_valid: bool) -> None:
    assert _is_name_of(host, kind, name) == is_valid
