"""Agents that start from etcd's configuration file."""

import signal
import urllib.request
from pathlib import Path

import pytest

from tests.features.etcd.members.startup import Member, run_members
from tests.framework.agents import fresh_address
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import etcdctl, run_real_etcd
from tests.framework.network import can_create_namespaces, network
from tests.framework.waiting import until

from .samples import PRODUCTION


def create_production_member(directory: Path, ca: Ca, name: str, address: str, certified: str) -> Member:
    """Return a member with the production file. Only its name, its own address and the paths differ."""
    lines = (
        line if line.startswith("initial-cluster") else line.replace("10.0.1.10", address) for line in PRODUCTION.split("\n")
    )
    text = "\n".join(lines).replace("name: etcd-1", f"name: {name}").replace("/var/lib/etcd", str(directory / name))
    for role in ("server", "peer"):
        certificate, key = ca.issue(f"{name}-{role}", address=certified)
        text = text.replace(f"/etc/etcd/{role}.crt", certificate).replace(f"/etc/etcd/{role}.key", key)
    return Member(directory, name, text.replace("/etc/etcd/ca.crt", ca.file), address)


@pytest.mark.skipif(not can_create_namespaces(), reason="needs network namespaces")
def test_production_file_forms_a_cluster_once_all_certificates_match(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("client")
    tls = (f"--cacert={ca.file}", f"--cert={certificate}", f"--key={key}")
    with network(3, "10.0.1.10") as hosts:
        members = []
        for host, address in enumerate(hosts.addresses):
            certified = address if host == 0 else "10.0.1.99"
            members.append(create_production_member(tmp_path, ca, f"etcd-{host + 1}", address, certified))
            members[host].prefix = hosts.prefix(host)
            members[host].flags += ("-http-port=8500",)
        with run_members(members):
            members[0].wait_for_log("TLS handshake with 10.0.1.1")
            for member in members[1:]:
                create_production_member(tmp_path, ca, member.name, member.address, member.address)
                member.wait_for_log("agent running!")
                member.signal(signal.SIGHUP)
            for member in members:
                member.wait_for_leader()
            assert etcdctl("https://10.0.1.10:2379", *tls, "put", "a", "1") == "OK\n"
            for member in members:
                assert etcdctl(f"https://{member.address}:2379", *tls, "get", "a") == "a\n1\n"
                assert (member.data_dir / "wal/raft.db").exists()
                assert "no effect" not in member.log()
            etcdctl("https://10.0.1.10:2379", tls[0], "--command-timeout=1s", "get", "a", succeeds=False)
            members[0].wait_for_log("rejected TLS connection")


def create_neighbour(directory: Path, address: str, number: int, token: str) -> Member:
    text = f"""
        name: m{number}
        data-dir: {directory}/m{number}
        wal-dir: {directory}/wal{number}
        listen-client-urls: http://{address}:{number}2379
        listen-peer-urls: http://{address}:{number}2380
        initial-cluster: m1=http://{address}:12380,m2=http://{address}:22380
        initial-cluster-token: {token}
    """
    return Member(directory, f"m{number}", text, address)


def test_members_share_an_address_and_need_the_same_token(tmp_path: Path) -> None:
    address = fresh_address()
    first, second = create_neighbour(tmp_path, address, 1, "ours"), create_neighbour(tmp_path, address, 2, "theirs")
    with run_members([first, second]):
        second.wait_for_log("different initial-cluster-token")
        second.kill()
        with run_members([create_neighbour(tmp_path, address, 2, "ours")]):
            until(lambda: urllib.request.urlopen(f"http://{address}:12379/health").read(), "a leader", 60)
            etcdctl(f"http://{address}:12379", "put", "a", "1")
            assert etcdctl(f"http://{address}:22379", "get", "a") == "a\n1\n"


def test_directory_of_a_running_etcd_is_refused_and_unchanged(tmp_path: Path) -> None:
    with run_real_etcd(tmp_path) as address:
        member = Member(tmp_path, "member", f"data-dir: {tmp_path}/etcd", address)
        with run_members([member]):
            assert member.wait() == 1
    assert "belongs to an etcd server" in member.log()
    assert [path.name for path in (tmp_path / "etcd").iterdir()] == ["member"]
