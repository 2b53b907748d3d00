"""Attempts of a local process to get the data of a server that starts from etcd's file, with authentication on."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.etcd_store import operations as o
from discovery.model import methods
from discovery.model.requests import EtcdWriteRequest
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcError, RpcPool
from tests.cluster.agents import Agent, fresh_address, run_agent, until
from tests.etcd.helpers import etcdctl
from tests.etcd.test_configuration import load_file
from tests.etcd.test_configuration_file import Member, run_members

ROOT = "--user=root:secret"


def create_member(folder: Path, name: str, addresses: dict[str, str], state: str = "new") -> Member:
    text = f"""
        name: {name}
        data-dir: {folder}/{name}
        listen-client-urls: http://{addresses[name]}:2379
        listen-peer-urls: http://{addresses[name]}:2380
        initial-cluster: {",".join(f"{each}=http://{address}:2380" for each, address in addresses.items())}
        initial-cluster-state: {state}
        bcrypt-cost: 4
        enable-grpc-gateway: false
    """
    return Member(folder, name, text, addresses[name])


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    """Run three members. The operator has opened the HTTP port of the last two, so at least one of these is a follower."""
    folder, addresses = tmp_path_factory.mktemp("members"), {name: fresh_address() for name in ("m1", "m2", "m3")}
    members = [create_member(folder, name, addresses) for name in addresses]
    for member in members[1:]:
        member.flags += ("-http-port=8500",)
    with run_members(members):
        members[0].wait_for_log("agent running!")
        members[1].ready()
        members[2].ready()
        for words in ("put a hidden", "user add root:secret", "user grant-role root root", "auth enable"):
            etcdctl(members[0].address, *words.split())
        for member in members:
            etcdctl(member.address, ROOT, "put", "a", "hidden")
        yield members


def test_ports_that_etcd_lacks_are_closed(members: list[Member]) -> None:
    for port in (8300, 8302, 8500, 8501, 8502, 8503, 8600):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((members[0].address, port))


def test_gateway_is_off_if_the_file_says_so(members: list[Member]) -> None:
    with socket.create_connection((members[0].address, 2379)) as connection:
        connection.sendall(b"POST /v3/maintenance/status HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}")
        assert b" 404 " in connection.makefile("rb").readline()


def test_snapshots_are_saved_only_through_servers(members: list[Member], tmp_path: Path) -> None:
    archives = [member.http("GET", "/v1/snapshot") for member in members[1:]]
    assert all(archive.startswith(b"\x1f\x8b") for archive in archives)
    with run_agent(tmp_path, "intruder", f"-retry-join={members[0].address}") as intruder:
        for method, target, body in (("GET", "", None), ("GET", "?stale", None), ("PUT", "?token=a", archives[0])):
            status, _, text = intruder.status_of(method, f"/v1/snapshot{target}", body)
            assert (status, b"etcd's API is protected" in text) == (403, True)


async def test_address_of_a_server_is_not_enough_to_forward_writes(members: list[Member]) -> None:
    pool = RpcPool(Dialer(None, bind_address=members[1].address))
    try:
        for member in members:
            for token in ("", "guess"):
                request = EtcdWriteRequest(datacenter="dc1", token=token, requests=[o.encode(o.Request(o.Put(b"a")))])
                with pytest.raises(RpcError, match="cluster id"):
                    await pool.call(f"{member.address}:2380", methods.ETCD_WRITE, request)
    finally:
        await pool.close()
    assert etcdctl(members[0].address, ROOT, "get", "a") == "a\nhidden\n"


def test_new_server_needs_member_add(members: list[Member], tmp_path: Path) -> None:
    intruder = Agent(tmp_path, "server", "-server", f"-retry-join={members[0].address}")
    joining = create_member(tmp_path, "m4", {"m1": members[0].address, "m4": fresh_address()}, "existing")
    etcdctl(members[0].address, ROOT, "member", "add", "m4", f"--peer-urls=http://{joining.address}:2380")
    with run_members([intruder, joining]):
        until(lambda: any("etcdctl member add" in member.log() for member in members), "the refusal", 60)
        until(lambda: f"{joining.address}:2380" in members[1].http("GET", "/v1/status/peers"), "the announced member", 60)
        assert f"{intruder.address}:8300" not in members[1].http("GET", "/v1/status/peers")


def test_open_http_port_gets_a_warning(tmp_path: Path) -> None:
    def warns(*fragments: str) -> bool:
        return any("can save a snapshot" in warning for warning in load_file(tmp_path, "name: a", *fragments).warnings)

    assert not warns()
    assert warns("ports { http = 8500 }")
    assert not warns("ports { http = 8500 }", 'addresses { http = "unix:///run/api" }')
    assert not warns("ports { http = 8500 }", 'acl { enabled = true default_policy = "deny" }')
