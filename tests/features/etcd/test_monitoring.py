"""Health checks and metrics, compared with those of a real etcd."""

import http.client
import re
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import grpc
import pytest
from prometheus_client.parser import text_string_to_metric_families

from discovery.features.etcd.api.monitoring.raft import RaftMeasurements
from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, fresh_address, running
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, etcd_flag, run_real_etcd
from tests.framework.paths import ROOT
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .members.startup import Member, run_members

METRICS_PORT = 2381
QUOTA_BYTES = 500_000
PATHS = [
    *("/health", "/health/", "/health?serializable=true", "/health?exclude=x&exclude=NOSPACE", "/health?exclude=CORRUPT"),
    *("/livez", "/livez?verbose", "/livez/serializable_read", "/livez/non_learner", "/livez?verbose&exclude=serializable_read"),
    *("/readyz", "/readyz?verbose=false", "/readyz?verbose&exclude=x&exclude=non_learner", "/readyz/linearizable_read"),
    "/readyz/data_corruption?verbose&exclude=data_corruption",
]
PUT = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory, address = tmp_path_factory.mktemp("agent"), fresh_address()
    text = f"""
        data-dir: {directory}/data
        listen-client-urls: http://{address}:2379
        listen-peer-urls: http://{address}:2380
        listen-metrics-urls: http://{address}:{METRICS_PORT}
        metrics: extensive
        quota-backend-bytes: {QUOTA_BYTES}
    """
    member = Member(directory, "member", text, address)
    member.flags += ("-http-port=8500",)
    with run_members([member]):
        # A member from etcd's file has no HTTP port.
        member.wait_for_log("Consul agent running")
        until(lambda: fetch(address, "/readyz")[0] == 200, "the member to be ready")
        yield member


@pytest.fixture(scope="module")
def real_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_real_etcd(tmp_path_factory.mktemp("etcd"), "--metrics=extensive", f"--quota-backend-bytes={QUOTA_BYTES}") as address:
        yield address


def fetch(address: str, path: str, port: int = ETCD_PORT, method: str = "GET") -> tuple[int, str]:
    with closing(http.client.HTTPConnection(address, port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def scrape(address: str, port: int = ETCD_PORT) -> dict[str, float]:
    """Return the values by name and labels."""
    lines = re.findall(r"^(\w.*) (\S+)$", fetch(address, "/metrics", port)[1], re.MULTILINE)
    return {series: float(value) for series, value in lines}


def scrape_leadership(server: Agent) -> tuple[float, float]:
    values = scrape(server.address)
    return values["etcd_server_has_leader"], values["etcd_server_is_leader"]


def fetch_health_pages(address: str, port: int = ETCD_PORT) -> dict[str, tuple[int, list[str]]]:
    """Return status and lines of each page. The lines are sorted, because etcd runs its checks in random order."""
    pages = {f"{method} {path}": fetch(address, path, port, method) for path in PATHS for method in ("GET", "POST")}
    return {request: (status, sorted(body.split("\n"))) for request, (status, body) in pages.items()}


@pytest.mark.effect_of("etcd.listen_metrics_urls", "etcd.metrics")
def test_metrics_count_calls_and_operations(agent: Agent, client: Client) -> None:
    client.call("Put", key=b"first")
    before = scrape(agent.address)
    watch = client.open("Watch")
    for key in (b"a", b"b"):
        client.call("Put", key=key, value=bytes(20_000))
        watch.send(create_request={"key": b"unchanged"})
        watch.receive()
    with pytest.raises(grpc.RpcError):
        client.call("Put", key=b"a", lease=1)
    for _ in range(3):
        client.call("Range", key=b"a")
    client.call("Txn", success=[{"request_put": {"key": b"c"}}, {"request_range": {"key": b"x", "range_end": b"y"}}])
    revision = client.call("DeleteRange", key=b"b").header.revision
    client.call("Compact", revision=revision)
    after = scrape(agent.address, METRICS_PORT)
    growth = {series: value - before[series] for series, value in after.items()}

    assert [growth[f"etcd_mvcc_{name}_total"] for name in ("put", "range", "delete", "txn")] == [3, 4, 1, 1]
    assert [growth[f"etcd_debugging_mvcc_{name}_total"] for name in ("keys", "watcher", "watch_stream")] == [2, 2, 1]
    assert [growth[f'grpc_server_handled_total{{grpc_code="{code}",{PUT}}}'] for code in ("OK", "NotFound")] == [2, 1]
    assert growth[f"grpc_server_started_total{{{PUT}}}"] == growth[f"grpc_server_handling_seconds_count{{{PUT}}}"] == 3
    assert [growth[f"etcd_network_client_grpc_{name}_bytes_total"] // 1000 for name in ("received", "sent")] == [40, 60]
    assert min(growth[f"etcd_disk_{name}_duration_seconds_count"] for name in ("wal_fsync", "backend_commit")) >= 6
    assert after["etcd_debugging_mvcc_current_revision"] == after["etcd_debugging_mvcc_compact_revision"] == revision
    assert after["etcd_mvcc_db_total_size_in_bytes"] == client.call("Status").dbSize
    assert (after["etcd_server_quota_backend_bytes"], after["etcd_server_proposals_failed_total"]) == (QUOTA_BYTES, 0)
    watch.close()
    until(lambda: scrape(agent.address)["etcd_debugging_mvcc_watcher_total"] == 0, "the end of the watchers")


def test_metrics_have_the_types_labels_and_buckets_of_etcd(agent: Agent, real_etcd: str) -> None:
    types, series = [], []
    for address in (agent.address, real_etcd):
        fetch(address, "/readyz")
        text = fetch(address, "/metrics")[1]
        assert list(text_string_to_metric_families(text))
        # A single etcd has no series for peers.
        types.append(set(re.findall(r"# TYPE (?!etcd_network_peer)((?:etcd|grpc)_.*)", text)))
        series.append({each for each in scrape(address) if re.match(r"etcd_(?!server_(id|version))|.*etcdserverpb\.", each)})
    assert not types[0] - types[1]
    assert not series[0] - series[1]


def test_metrics_include_the_series_of_the_raft_alerts(agent: Agent) -> None:
    used = set(re.findall(r"\braft_\w+", (ROOT / "monitoring/raft-alerts.yml").read_text()))
    assert used
    assert used <= {series.partition("{")[0] for series in scrape(agent.address)}


def test_metrics_port_serves_no_keys(agent: Agent) -> None:
    assert fetch(agent.address, "/v3/kv/range", METRICS_PORT, "POST")[0] == 404
    channel = grpc.insecure_channel(f"{agent.address}:{METRICS_PORT}", [("grpc.enable_http_proxy", 0)])
    with channel, pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
        channel.unary_unary("/etcdserverpb.KV/Range")(b"\x0a\x01a", timeout=TIMEOUT_SECONDS)


def test_health_pages_equal_those_of_etcd(agent: Agent, real_etcd: str) -> None:
    assert fetch_health_pages(agent.address) == fetch_health_pages(real_etcd)
    for address in (agent.address, real_etcd):
        with Client(address) as client, pytest.raises(grpc.RpcError, match="space exceeded"):
            client.call("Put", key=b"large", value=bytes(QUOTA_BYTES))
    assert fetch(agent.address, "/health")[0] == 503
    assert fetch_health_pages(agent.address, METRICS_PORT) == fetch_health_pages(real_etcd)


def test_corruption_alarm_fails_only_the_readiness(agent: Agent, client: Client) -> None:
    client.call("Alarm", action="ACTIVATE", memberID=1, alarm="CORRUPT")
    assert fetch(agent.address, "/readyz/data_corruption") == (503, "[-]data_corruption failed: alarm activated: CORRUPT\n\n")
    assert fetch(agent.address, "/livez")[0] == 200
    client.call("Alarm", action="DEACTIVATE", memberID=1, alarm="CORRUPT")


def test_health_and_metrics_report_failures_of_servers(tmp_path: Path) -> None:
    flags = [etcd_flag(), '-hcl=performance { rpc_hold_timeout = "1s" }', KEEP_FAILED_SERVERS]
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS, *flags])) as cluster:
        changes = {server: scrape(server.address)["etcd_server_leader_changes_seen_total"] for server in cluster.servers}
        killed = cluster.leader()
        (failed,) = re.findall(r'server_id=("\w+")', fetch(killed.address, "/metrics")[1])
        killed.kill()
        until(lambda: scrape_leadership(cluster.leader()) == (1, 1), "the metrics of a leader")
        until(lambda: scrape_leadership(cluster.followers()[0]) == (1, 0), "the metrics of a follower")
        leader = cluster.leader()
        (follower,) = set(cluster.servers) - {killed, leader}
        for server in (leader, follower):
            assert scrape(server.address)["etcd_server_leader_changes_seen_total"] > changes[server] > 0
        address = leader.address
        until(lambda: scrape(address).get(f"etcd_network_peer_sent_failures_total{{To={failed}}}"), "a failed message")
        until(lambda: re.search(r"round_trip_time_seconds_count\S+ [1-9]", fetch(address, "/metrics")[1]), "a round trip")
        # Until its first consistent read, a server rejects writes without counting them as proposals.
        until(lambda: fetch(address, "/health")[0] == 200, "a healthy leader")

        follower.signal(signal.SIGSTOP)
        until(lambda: fetch(address, "/health") == (503, '{"health":"false","reason":"RAFT NO LEADER"}\n'), "no leader")
        status, report = fetch(address, "/readyz")
        assert status == 503
        assert "[-]linearizable_read failed: etcdserver: request timed out\n" in report
        for path in ("/livez", "/health?serializable=true", "/readyz?exclude=linearizable_read"):
            assert fetch(address, path)[0] == 200
        with Client(address) as client, pytest.raises(grpc.RpcError):
            client.call("Put", key=b"a")
        values = scrape(address)
        assert values["etcd_server_has_leader"] == values["etcd_server_proposals_pending"] == 0
        assert values["etcd_server_proposals_failed_total"] == 1
        assert values["raft_leader_last_contact_seconds"] > 1
        assert values["raft_leader_elections_total"] > 0


def test_only_gaps_within_a_term_count_as_late_heartbeats() -> None:
    raft = RaftMeasurements(heartbeat_interval=1)
    for term, now in ((1, 10), (1, 11), (1, 14), (2, 30)):
        raft.record_heartbeat("follower", term, now)
    assert raft.late_heartbeats == 1


def test_passes_of_one_entry_count_as_one_slow_apply() -> None:
    raft = RaftMeasurements(heartbeat_interval=1)
    for has_completed_entry in (False, True, True):
        raft.record_apply(0.06, has_completed_entry=has_completed_entry)
    assert (raft.slow_applies, raft.applies.count) == (1, 2)
