"""Attacks on all ports of servers that start from etcd's flags."""

import asyncio
import inspect
import os
import re
import signal
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest

from discovery.__main__ import load_schema
from discovery.features.etcd.schema import ETCD_GOSSIP_KEY, ETCD_WRITE, EtcdWriteRequest, GossipKey
from discovery.features.etcd.state import operations as o
from discovery.model.rpc import methods
from discovery.model.rpc.requests import PingRequest, QueryOptions, RaftRemovePeerRequest
from discovery.syntax.duration import Nanoseconds
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.rpc.snapshots import save_snapshot
from discovery.transport.tls import Tls, TlsOptions
from tests.features.etcd.members.startup import Link, run_members, wait_for_log, wait_until_ready
from tests.framework.agents import Agent, fresh_address
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import etcdctl
from tests.framework.waiting import until

SECRET = "a-value-that-needs-a-login"
_LISTENING = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}


def create_member(directory: Path, name: str, cluster: dict[str, str], ca: Ca | None, *flags: str) -> Link:
    """Return a member of `cluster`, which maps names to addresses. With a CA, it has the flags that kubeadm writes."""
    host, scheme = cluster[name], "https" if ca else "http"
    flags += (f"--listen-client-urls={scheme}://{host}:2379", f"--advertise-client-urls={scheme}://{host}:2379")
    flags += (f"--listen-peer-urls={scheme}://{host}:2380", f"--initial-advertise-peer-urls={scheme}://{host}:2380")
    flags += ("--initial-cluster=" + ",".join(f"{other}={scheme}://{address}:2380" for other, address in cluster.items()),)
    flags += (f"--listen-metrics-urls=http://{host}:2381", "--snapshot-count=10000", "--feature-gates=InitialCorruptCheck=true")
    if ca:
        certificate, key = ca.issue(name, address=host)
        for prefix in ("--", "--peer-"):
            flags += (f"{prefix}cert-file={certificate}", f"{prefix}key-file={key}")
            flags += (f"{prefix}trusted-ca-file={ca.file}", f"{prefix}client-cert-auth=true")
    return Link(directory, name, *flags, address=host)


def list_ports(member: Agent) -> set[str]:
    """Return the sockets on which the process waits for others, such as `tcp 2379`."""
    assert member.process is not None
    process = Path(f"/proc/{member.process.pid}")
    # `realpath` tolerates descriptors that are closed meanwhile.
    files = {Path(os.path.realpath(path)).name for path in (process / "fd").iterdir()}
    return {
        f"{table[:3]} {int(row[1].rpartition(':')[2], 16)}"
        for table, state in _LISTENING.items()
        if (process / "net" / table).exists()
        for row in map(str.split, (process / "net" / table).read_text().splitlines()[1:])
        if row[3] == state and f"socket:[{row[9]}]" in files
    }


def has_secret(member: Agent) -> bool:
    return any(SECRET.encode() in path.read_bytes() for path in (member.data_dir / "raft").rglob("*") if path.is_file())


async def attack_server_port(member: Agent, tls: Tls | None) -> None:
    """Call every method from the address of the server itself, write, and ask for a snapshot."""
    dialer, address = Dialer(tls, bind_address=member.address), f"{member.address}:2380"
    pool = RpcPool(dialer)
    try:
        await pool.call(address, methods.STATUS_PING, PingRequest())
        write = EtcdWriteRequest(requests=[o.encode(o.Request(o.Put(b"key", b"changed")))])
        with pytest.raises(RpcError, match="cluster id"):
            await pool.call(address, ETCD_WRITE, write)
        with pytest.raises(RpcError, match="Permission denied"):
            await save_snapshot(dialer, address, AsyncMock(), datacenter="dc1", token="", stale=True)
        reads = [method for method in load_schema().methods.values() if not method.write and _has_defaults(method.request_type)]
        calls = [pool.call(address, read, _create_request(read.request_type)) for read in reads]
        replies = await asyncio.gather(*calls, return_exceptions=True)
        answered = {read for read, reply in zip(reads, replies, strict=True) if "cluster id" not in str(reply)}
        assert len(reads) > 20
        assert answered <= {"Status.Ping", "Status.Leader", "Status.Peers", "Status.Bootstrap", "Etcd.GossipKey"}
        with pytest.raises(RpcError, match="Permission denied"):
            await pool.call(address, methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS, RaftRemovePeerRequest(address=address))
        assert SECRET not in repr(replies)
    finally:
        await pool.close()


def _create_request(request_type: type) -> object:
    # Some methods wait for a change even without an index.
    return request_type(max_query_time=Nanoseconds(1)) if issubclass(request_type, QueryOptions) else request_type()


def _has_defaults(request_type: type) -> bool:
    return all(parameter.default is not parameter.empty for parameter in inspect.signature(request_type).parameters.values())


async def ask_for_gossip_key(member: Agent, tls: Tls | None) -> None:
    pool = RpcPool(Dialer(tls))
    try:
        await pool.call(f"{member.address}:2380", ETCD_GOSSIP_KEY, GossipKey(node_id="attacker", key=bytes(32)))
    finally:
        await pool.close()


def test_without_peer_tls_no_port_avoids_the_authentication(tmp_path: Path) -> None:
    cluster = {"a": fresh_address()}
    member = create_member(tmp_path, "a", cluster, None)
    attacker = create_member(tmp_path, "x", cluster | {"x": fresh_address()}, None, "--initial-cluster-state=existing")
    with run_members([member]):
        wait_for_log(member, "cluster id created")
        wait_until_ready(member)
        for words in (("put", "key", SECRET), ("user", "add", "root:password"), ("auth", "enable")):
            etcdctl(member.address, *words)
        assert list_ports(member) == {"tcp 2379", "tcp 2380", "tcp 2381", "tcp 8301", "udp 8301"}
        asyncio.run(attack_server_port(member, None))
        with pytest.raises(RpcError, match="does not exchange"):
            asyncio.run(ask_for_gossip_key(member, None))
        with run_members([attacker]):
            wait_for_log(member, "server not added")
            assert etcdctl(member.address, "--user=root:password", "get", "key") == f"key\n{SECRET}\n"
        assert has_secret(member)
        assert not has_secret(attacker)


class Impostor(Agent):
    """Server with an empty log and the id of another one."""

    def __init__(self, directory: Path, name: str, victim: Agent, join: Agent) -> None:
        node_id = (victim.data_dir / "node-id").read_text().strip()
        ports = "-hcl=ports { http = -1 dns = -1 serf_wan = -1 }"
        super().__init__(directory, name, "-server", f"-node-id={node_id}", f"-retry-join={join.address}", ports)


@pytest.mark.long
def test_without_peer_tls_a_server_can_move_but_its_id_gives_another_host_nothing(tmp_path: Path) -> None:
    cluster = {name: fresh_address() for name in "abc"}
    first, second, third = (create_member(tmp_path, name, cluster, None) for name in cluster)

    def read_logs() -> str:
        return first.log() + second.log()

    with run_members([first, second]):
        with run_members([third]):
            until(lambda: "cluster id created" in read_logs() + third.log(), "the cluster id", 120)
            for member in (first, second, third):
                wait_until_ready(member)
            for words in (("put", "key", SECRET), ("user", "add", "root:password"), ("auth", "enable")):
                etcdctl(third.address, *words)
        attacker = Impostor(tmp_path, "x", third, first)
        with run_members([attacker]):
            until(lambda: re.search("ignoring new address|server address changed", read_logs()), "the leader's decision", 120)
            assert "server address changed" not in read_logs()
        assert not has_secret(attacker)
        moved = create_member(tmp_path, "c", cluster | {"c": fresh_address()}, None)
        with run_members([moved]):
            until(lambda: re.search(rf"server address changed.*{moved.address}:2380", read_logs()), "the new address", 120)


@pytest.mark.effect_of("etcd.exchange_gossip_keys", "etcd.require_member_add")
def test_with_peer_tls_gossip_needs_a_certificate_and_data_needs_member_add(tmp_path: Path) -> None:
    ca, cluster = Ca(tmp_path), {"a": fresh_address(), "b": fresh_address()}
    first, second = (create_member(tmp_path, name, cluster, ca) for name in cluster)
    existing = "--initial-cluster-state=existing"
    attacker = create_member(tmp_path, "x", cluster | {"x": fresh_address()}, None, existing)
    certified = create_member(tmp_path, "y", cluster | {"y": fresh_address()}, ca, existing)
    certificate, key = ca.issue("client")
    client = (f"https://{first.address}:2379", f"--cacert={ca.file}", f"--cert={certificate}", f"--key={key}")
    anonymous = TlsOptions(ca_file=ca.file, verify_outgoing=True)
    with run_members([first, second, attacker]):
        until(lambda: "cluster id created" in first.log() + second.log(), "the cluster id", 120)
        wait_until_ready(first)
        etcdctl(*client, "put", "key", SECRET)
        assert list_ports(first) == {"tcp 2379", "tcp 2380", "tcp 2381", "tcp 8301", "udp 8301"}
        until(
            lambda: re.search(rf"Failed to join {first.address}: (?!dial)", attacker.log()), "the rejection of the attacker", 120
        )
        assert "member=x" not in first.log() + second.log()
        for tls in (None, Tls(anonymous)):
            with pytest.raises((NoReply, RpcError)):
                asyncio.run(ask_for_gossip_key(first, tls))
        asyncio.run(attack_server_port(first, Tls(msgspec.structs.replace(anonymous, cert_file=certificate, key_file=key))))

        # A restarted member has a new key.
        second.signal(signal.SIGTERM)
        assert second.wait() == 0
        start = len(second.log())
        with run_members([second, certified]):
            wait_for_log(second, "member=a", start)
            until(lambda: "server not added" in first.log() + second.log(), "the leader to reject the server", 120)
            wait_until_ready(first)
            assert etcdctl(*client, "member", "list").count("started") == 2
    assert [has_secret(each) for each in (first, attacker, certified)] == [True, False, False]


def test_waiting_server_gets_the_new_gossip_key_of_a_cluster_that_does_not_know_it(tmp_path: Path) -> None:
    ca, cluster = Ca(tmp_path), {"a": fresh_address()}
    member = create_member(tmp_path, "a", cluster, ca)
    waiting = create_member(tmp_path, "b", cluster | {"b": fresh_address()}, ca, "--initial-cluster-state=existing")
    with run_members([waiting]):
        with run_members([member]):
            wait_for_log(member, "server not added")
        start = len(member.log())
        with run_members([member]):
            wait_for_log(member, "server not added", start)
