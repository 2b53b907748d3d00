"""Keys of the block `etcd`, as clients and other members see them. The agents use virtual time."""

import json
import signal
import socket
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from discovery.wire.http2 import frames
from tests.features.etcd.members.virtual_members import Member, create_members, encode
from tests.framework.agents import SEEDS, BackEnd, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import ETCD_PORT, etcd_flag, run_etcd_agent
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .samples import HANDSHAKE

KEY = encode("key")


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@contextmanager
def run_member(directory: Path, settings: str) -> Iterator[Member]:
    """Run a single member with further keys of the block in HCL."""
    with create_members(directory, 1) as (member,):
        member.flags = (etcd_flag(settings),)
        member.start().write("key")
        yield member


def find_error(member: Member, path: str, **fields: object) -> str:
    """Return the message with which a call fails, or an empty text."""
    try:
        member.call(path, 15, **fields)
    except urllib.error.HTTPError as error:
        return str(json.load(error)["message"])
    return ""


class Connection:
    """HTTP/2 connection that answers no pings, and never blocks the virtual time."""

    def __init__(self, opened: socket.socket) -> None:
        self.socket = opened
        self.received = b""
        self.is_closed = False
        opened.sendall(HANDSHAKE)
        opened.setblocking(False)

    def read(self) -> Connection:
        with suppress(BlockingIOError):
            data = self.socket.recv(1 << 16)
            self.received += data
            self.is_closed = not data
        return self


@pytest.mark.effect_of("etcd.max_request_bytes", "etcd.max_txn_ops")
def test_requests_above_the_limits_are_refused(tmp_path: Path) -> None:
    read = {"request_range": {"key": KEY}}
    with run_member(tmp_path, "max_request_bytes = 2000 max_txn_ops = 2") as member:
        assert not find_error(member, "kv/put", key=KEY, value=encode("x" * 1500))
        assert "request is too large" in find_error(member, "kv/put", key=KEY, value=encode("x" * 2500))
        assert not find_error(member, "kv/txn", success=[read] * 2)
        assert "too many operations" in find_error(member, "kv/txn", success=[read] * 3)


@pytest.mark.effect_of("etcd.advertise_client_urls", "etcd.advertise_peer_urls")
def test_member_list_has_the_advertised_urls(tmp_path: Path) -> None:
    settings = 'advertise_client_urls = ["http://a.test:1"] advertise_peer_urls = ["http://a.test:2"]'
    with run_etcd_agent(tmp_path, settings) as agent:
        url = f"http://{agent.address}:{ETCD_PORT}/v3/cluster/member/list"
        (listed,) = until(lambda: json.load(urllib.request.urlopen(url, b"{}", 15))["members"], "the members")
        assert listed["clientURLs"] == ["http://a.test:1"]
        assert listed["peerURLs"] == ["http://a.test:2"]


@pytest.mark.effect_of("etcd.advertise_peer_port")
def test_other_agents_call_the_advertised_port(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    (server,), (client,) = cluster.servers, cluster.clients
    server.flags += (etcd_flag("advertise_peer_port = 8399"),)
    with socket.create_server((server.address, 8399)) as forwarder:
        forwarder.setblocking(False)
        try:
            server.start().ready()
            client.start()
            until(forwarder.accept, "a connection of the client agent")[0].close()
        finally:
            cluster.stop()


@pytest.mark.effect_of("etcd.auto_compaction_mode", "etcd.auto_compaction_retention")
def test_compaction_keeps_a_number_of_revisions(tmp_path: Path, back_end: BackEnd) -> None:
    with run_member(tmp_path, 'auto_compaction_mode = "revision" auto_compaction_retention = "3"') as member:
        *_, newest = (int(member.call("kv/put", key=KEY)["header"]["revision"]) for _ in range(10))
        # As in etcd, this mode compacts every five minutes.
        back_end.sleep(300)
        until(lambda: "compacted" in find_error(member, "kv/range", key=KEY, revision=newest - 4), "a compaction")
        assert not find_error(member, "kv/range", key=KEY, revision=newest - 3)


@pytest.mark.effect_of("etcd.auth_token_ttl")
def test_unused_token_expires(tmp_path: Path, back_end: BackEnd) -> None:
    with run_member(tmp_path, 'auth_token_ttl = "10s"') as member:
        member.enable_authentication()
        for _ in range(2):
            back_end.sleep(8)
            assert not find_error(member, "kv/range", key=KEY)
        back_end.sleep(12)
        assert "invalid auth token" in find_error(member, "kv/range", key=KEY)


@pytest.mark.effect_of("etcd.max_learners", "etcd.strict_reconfig_check")
def test_members_are_added_within_the_configured_rules(tmp_path: Path) -> None:
    def add(port: int, *, is_learner: bool) -> str:
        return find_error(member, "cluster/member/add", peerURLs=[f"http://127.0.0.1:{port}"], isLearner=is_learner)

    with run_member(tmp_path, "max_learners = 2 strict_reconfig_check = false") as member:
        assert [add(port, is_learner=True) for port in (1, 2)] == ["", ""]
        assert "too many learner" in add(3, is_learner=True)
        # The first of them has not started when the second is added.
        assert [add(port, is_learner=False) for port in (4, 5)] == ["", ""]


@pytest.mark.effect_of("etcd.enable_grpc_gateway")
def test_port_without_the_gateway_still_reports_its_health(tmp_path: Path) -> None:
    with run_etcd_agent(tmp_path, "enable_grpc_gateway = false") as agent:
        url = f"http://{agent.address}:{ETCD_PORT}"
        until(lambda: urllib.request.urlopen(f"{url}/health", timeout=15).read(), "the health")
        with pytest.raises(urllib.error.HTTPError, match="404"):
            urllib.request.urlopen(f"{url}/v3/kv/range", json.dumps({"key": KEY}).encode(), timeout=15)


@pytest.mark.effect_of("etcd.wal_dir")
def test_log_is_in_its_own_directory(tmp_path: Path) -> None:
    with run_member(tmp_path, f'wal_dir = "{tmp_path}/wal"') as member:
        member.write("in the other folder")
        assert any(b"in the other folder" in file.read_bytes() for file in tmp_path.glob("wal/*") if file.is_file())


@pytest.mark.effect_of("etcd.enable_lease_checkpoint", "etcd.lease_checkpoint_interval")
def test_lease_keeps_its_remaining_time_after_a_restart(tmp_path: Path, back_end: BackEnd) -> None:
    with run_member(tmp_path, 'enable_lease_checkpoint = true lease_checkpoint_interval = "5s"') as member:
        lease = member.call("lease/grant", TTL=600)["ID"]
        back_end.sleep(30)
        member.kill()
        member.start()
        assert int(member.wait_for("lease/timetolive", ID=lease)["TTL"]) <= 580


@pytest.mark.effect_of("etcd.grpc_keepalive_interval", "etcd.grpc_keepalive_timeout")
def test_client_that_answers_no_ping_is_disconnected(tmp_path: Path, back_end: BackEnd) -> None:
    settings = 'grpc_keepalive_interval = "30s" grpc_keepalive_timeout = "2s"'
    with run_member(tmp_path, settings) as member, socket.create_connection((member.address, ETCD_PORT)) as opened:
        started, connection = back_end.now(), Connection(opened)
        until(lambda: connection.read().is_closed, "the end of the connection", 60)
        assert 32 <= back_end.now() - started < 40


@pytest.mark.effect_of("etcd.grpc_keepalive_min_time")
def test_client_that_pings_too_often_is_disconnected(tmp_path: Path, back_end: BackEnd) -> None:
    def ping() -> bool:
        opened.sendall(frames.encode_frame(frames.PING, 0, 0, bytes(8)))
        back_end.sleep(6)
        return b"too_many_pings" in connection.read().received

    settings = 'grpc_keepalive_min_time = "10s"'
    with run_member(tmp_path, settings) as member, socket.create_connection((member.address, ETCD_PORT)) as opened:
        connection = Connection(opened)
        until(ping, "the rejection", 60)


@pytest.mark.effect_of("etcd.election_timeout", "etcd.heartbeat_interval")
def test_followers_hear_from_the_leader_and_miss_it_after_the_configured_times(tmp_path: Path, back_end: BackEnd) -> None:
    def read_milliseconds_since_contact() -> int:
        return int(follower.exchange("GET", "/v1/catalog/nodes?stale")[1]["X-Consul-Lastcontact"])

    with running(Cluster(tmp_path, 3, flags=[etcd_flag('election_timeout = "20s" heartbeat_interval = "4s"')])) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        until(lambda: read_milliseconds_since_contact() > 3000, "a long pause between heartbeats")
        leader.signal(signal.SIGSTOP)
        back_end.sleep(15)
        assert follower.leader() == leader.address
        until(lambda: follower.leader() not in ("", leader.address), "another leader", 120)


@pytest.mark.effect_of("etcd.cluster_name")
def test_members_of_clusters_with_different_names_refuse_each_other(tmp_path: Path) -> None:
    with create_members(tmp_path, 2) as members:
        for member in members:
            member.settings["initial-cluster-token"] = member.name
            member.start()
        members[0].wait_for_log("has a different initial-cluster-token")


@pytest.mark.effect_of("etcd.verify_peer_address")
def test_member_whose_certificate_has_another_address_is_refused(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    with create_members(tmp_path, 2, "https") as (first, second):
        certificate, key = ca.issue("peer", address=first.address)
        for member in (first, second):
            member.settings |= {"peer-trusted-ca-file": ca.file, "peer-cert-file": certificate, "peer-key-file": key}
            member.start()
        first.wait_for_log(f"certificate does not contain the name {second.address}")
