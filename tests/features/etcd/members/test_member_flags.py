"""The same flags and commands for members of etcd and for ours."""

import json
from pathlib import Path

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from discovery.features.etcd.urls import parse_url
from tests.framework.agents import fresh_address
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import Client, etcdctl, require
from tests.framework.ports import free_port
from tests.framework.waiting import until

from .startup import Link, run_members, wait_for_log, wait_until_ready


def create_member(directory: Path, name: str, urls: dict[str, str], ca: Ca, common_name: str = "peer") -> Link:
    """Return a member whose certificates each work in one direction."""
    host, listen = fresh_address(), parse_url(urls[name])
    flags = [f"--listen-client-urls=http://{host}:2379", f"--advertise-client-urls=http://{host}:2379"]
    flags += [f"--listen-peer-urls={listen}", f"--initial-advertise-peer-urls={urls[name]}"]
    flags += [f"--listen-metrics-urls=http://{host}:2381", f"--initial-cluster={','.join(map('='.join, urls.items()))}"]
    flags += [f"--peer-trusted-ca-file={ca.file}", "--peer-cert-allowed-cn=peer"]
    for prefix, usage in (("peer", ExtendedKeyUsageOID.SERVER_AUTH), ("peer-client", ExtendedKeyUsageOID.CLIENT_AUTH)):
        certificate, key = ca.issue(common_name, "localhost", address=listen.host, usage=usage)
        flags += [f"--{prefix}-cert-file={Path(certificate).rename(directory / f'{name}-{prefix}.pem')}"]
        flags += [f"--{prefix}-key-file={Path(key).rename(directory / f'{name}-{prefix}.key')}"]
    return Link(directory, name, *flags, address=host)


def list_members(member: Link) -> list[tuple[str, list[str], bool]]:
    listed = json.loads(etcdctl(member.address, "member", "list", "-w=json"))["members"]
    return sorted((each["name"], each["peerURLs"], "clientURLs" in each) for each in listed)


@pytest.mark.long
@pytest.mark.parametrize("program", ["etcd", "discovery"])
def test_majority_serves_refuses_other_names_and_is_forced_apart(tmp_path: Path, program: str) -> None:
    ca = Ca(tmp_path)
    urls = {"a": f"https://localhost:{free_port()}"} | {name: f"https://{fresh_address()}:2380" for name in "bc"}
    first, second = (create_member(tmp_path, name, urls, ca) for name in "ab")
    refused = create_member(tmp_path, "c", urls, ca, "client")
    for member in (first, second, refused):
        member.program = [require("etcd")] if program == "etcd" else member.program
    with run_members([first, second]):
        for member in (first, second):
            wait_until_ready(member)
            etcdctl(member.address, "put", "key", "value")
        with run_members([refused]):
            wait_for_log(first, "client certificate authentication failed" if program == "etcd" else "peer_cert_allowed_cn")
            until(lambda: list_members(second) == [(name, [url], name != "c") for name, url in urls.items()], "the members")
    first.flags += ("--force-new-cluster",)
    for _ in range(2):
        with run_members([first]):
            wait_until_ready(first)
            assert etcdctl(first.address, "get", "key") == "key\nvalue\n"
            assert list_members(first) == [("a", [urls["a"]], True)]


def test_status_has_the_quota(client: Client) -> None:
    assert client.call("Status").dbSizeQuota == 2 << 30
