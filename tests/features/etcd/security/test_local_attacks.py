"""Attempts of a local process to get the data of a server that starts from etcd's file, with authentication on."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from discovery.features.etcd.schema import ETCD_WRITE, EtcdWriteRequest
from discovery.features.etcd.state import operations as o
from discovery.features.ranges.process.calls import bind_method
from discovery.model.rpc.methods import KVS_GET
from discovery.model.rpc.requests import KeyRequest
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from tests.features.etcd.members.startup import Member, run_members
from tests.framework.agents import Agent, Cluster, fresh_address, run_agent, running
from tests.framework.features.etcd.helpers import etcdctl
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")

ROOT = "--user=root:secret"


def create_member(directory: Path, name: str, addresses: dict[str, str], state: str = "new") -> Member:
    text = f"""
        name: {name}
        data-dir: {directory}/{name}
        listen-client-urls: http://{addresses[name]}:2379
        listen-peer-urls: http://{addresses[name]}:2380
        initial-cluster: {",".join(f"{each}=http://{address}:2380" for each, address in addresses.items())}
        initial-cluster-state: {state}
        bcrypt-cost: 4
        enable-grpc-gateway: false
    """
    return Member(directory, name, text, addresses[name])


@contextmanager
def run_protected_members(directory: Path) -> Iterator[list[Member]]:
    """Run three members. The operator has opened the HTTP port of the last two, so at least one of these is a follower."""
    addresses = {name: fresh_address() for name in ("m1", "m2", "m3")}
    members = [create_member(directory, name, addresses) for name in addresses]
    for member in members[1:]:
        member.flags += (
            "-http-port=8500",
            f'-hcl=addresses {{ http = "{member.address} unix://{directory}/{member.name}.sock" }}',
        )
    with run_members(members):
        members[0].wait_for_log("agent running!")
        members[1].ready()
        members[2].ready()
        for words in ("put a hidden", "user add root:secret", "user grant-role root root", "auth enable"):
            etcdctl(members[0].address, *words.split())
        for member in members:
            etcdctl(member.address, ROOT, "put", "a", "hidden")
        yield members


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    with run_protected_members(tmp_path_factory.mktemp("members")) as started:
        yield started


def test_ports_that_etcd_is_missing_are_closed(members: list[Member]) -> None:
    for port in (8300, 8302, 8500, 8501, 8502, 8503, 8600):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((members[0].address, port))


def test_gateway_is_off_if_the_file_says_so(members: list[Member]) -> None:
    with socket.create_connection((members[0].address, 2379)) as connection:
        connection.sendall(b"POST /v3/maintenance/status HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}")
        assert b" 404 " in connection.makefile("rb").readline()


def test_snapshots_need_the_socket_file_of_a_server(members: list[Member], tmp_path: Path) -> None:
    file = tmp_path / "backup.snap"
    for member in members[1:]:
        for action in ("save", "restore"):
            address = f"-http-addr=unix://{member.data_dir.parent}/{member.name}.sock"
            subprocess.run([sys.executable, "-m", "discovery", "snapshot", action, address, file], check=True, timeout=120)
    with run_agent(tmp_path, "intruder", f"-retry-join={members[0].address}") as intruder:
        for agent in (*members[1:], intruder):
            # The archive is valid, because a client agent may notice damage before the server has rejected the request.
            requests = (("GET", "", None), ("GET", "?stale&dc=dc1", None), ("PUT", "?token=a", file.read_bytes()))
            for method, target, body in requests:
                status, _, text = agent.status_of(method, f"/v1/snapshot{target}", body)
                assert (status, b"Unix socket" in text) == (403, True)


def test_restarted_server_without_a_leader_gives_no_snapshot(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 2, flags=("-hcl=etcd { enabled = true bcrypt_cost = 4 }",))) as cluster:
        server = cluster.leader()
        assert server.status_of("GET", "/v1/snapshot")[0] == 200
        for words in ("user add root:secret", "user grant-role root root", "auth enable"):
            etcdctl(server.address, *words.split())
        assert server.status_of("GET", "/v1/snapshot")[0] == 403
        cluster.stop()
        server.start()
        until(lambda: server.http("GET", "/v1/agent/self"), "the HTTP API")
        assert server.status_of("GET", "/v1/snapshot?stale")[0] in (403, 500)


async def test_address_of_a_server_is_not_enough_to_forward_writes(members: list[Member]) -> None:
    pool = RpcPool(Dialer(None, bind_address=members[1].address))
    try:
        for member in members:
            for token in ("", "guess"):
                request = EtcdWriteRequest(datacenter="dc1", token=token, requests=[o.encode(o.Request(o.Put(b"a")))])
                with pytest.raises(RpcError, match="cluster id"):
                    await pool.call(f"{member.address}:2380", ETCD_WRITE, request)
    finally:
        await pool.close()
    assert etcdctl(members[0].address, ROOT, "get", "a") == "a\nhidden\n"


def test_new_server_needs_member_add(tmp_path: Path) -> None:
    with run_protected_members(tmp_path) as members:
        intruder = Agent(tmp_path, "server", "-server", f"-retry-join={members[0].address}")
        joining = create_member(tmp_path, "m4", {"m1": members[0].address, "m4": fresh_address()}, "existing")
        etcdctl(members[0].address, ROOT, "member", "add", "m4", f"--peer-urls=http://{joining.address}:2380")
        with run_members([intruder, joining]):
            until(lambda: any("etcdctl member add" in member.log() for member in members), "the rejection", 60)
            until(lambda: f"{joining.address}:2380" in members[1].http("GET", "/v1/status/peers"), "the announced member", 60)
            assert f"{intruder.address}:8300" not in members[1].http("GET", "/v1/status/peers")


def test_client_agent_cannot_remove_members(members: list[Member], tmp_path: Path) -> None:
    with run_agent(tmp_path, "remover", f"-retry-join={members[0].address}") as intruder:
        for member in members:
            status, _, text = intruder.status_of("DELETE", f"/v1/operator/raft/peer?address={member.address}:2380")
            assert (status, b"cluster id" in text) == (403, True)
    assert any("rejected call without the cluster id" in member.log() for member in members)


async def test_range_processes_serve_only_servers(members: list[Member]) -> None:
    def find_range() -> Any:
        ranges = members[1].http("GET", "/v1/operator/range/list")["Ranges"]
        return next((each for each in ranges if each["Healthy"] and each["Replicas"]), None)

    members[1].http("POST", "/v1/operator/range/prefix/ranged/", {}, timeout=60)
    row = until(find_range, "the range", 120)
    for member in members[1:]:
        assert member.put("ranged/a", b"value")
    pool, refusals = RpcPool(Dialer(None, bind_address=members[1].address)), []
    try:
        for member in members:
            # The first range of a server runs in its first process.
            with pytest.raises((RpcError, NoReply)) as failure:
                await pool.call(f"{member.address}:2380/0", bind_method(KVS_GET, row["ID"]), KeyRequest(key="ranged/a"))
            # A server may not have started its replica yet.
            if failure.type is RpcError:
                refusals.append("cluster id" in str(failure.value))
    finally:
        await pool.close()
    assert set(refusals) == {True}
