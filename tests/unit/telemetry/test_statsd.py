"""Export of metrics. Sources: StatsD's "Metric Types", and the DogStatsD packets of Consul 1.8.7."""

import json
import socket
import time
from pathlib import Path

import pytest

from discovery.config.load import Sources, load
from discovery.features import FEATURES
from discovery.telemetry import Metrics
from discovery.telemetry.statsd import LineEncoder, join_lines
from tests.framework.agents import Agent
from tests.framework.waiting import TIMEOUT_SECONDS, until


def select(encoder: LineEncoder, word: str) -> list[str]:
    return [line.decode().rstrip() for line in encoder.encode_changes() if word.encode() in line]


def test_labels_become_name_parts_or_tags() -> None:
    metrics = Metrics()
    metrics.health_service_query.of("a|b\nc").inc()
    assert select(LineEncoder(metrics, None), "|c") == ["consul.health.service.query.a_b_c:1|c"]
    assert select(LineEncoder(metrics, ["x:y"]), "|c") == ["consul.health.service.query:1|c|#x:y,service:a_b_c"]


def test_only_measured_gauges_are_sent() -> None:
    metrics = Metrics(prefix="", host="vm")
    metrics.raft_last_index.set(-2)
    assert select(LineEncoder(metrics, None), "raft") == ["vm.raft.last_index:0|g", "vm.raft.last_index:-2.000000|g"]
    assert select(LineEncoder(metrics, []), "raft") == ["raft.last_index:-2.000000|g"]


def test_timer_reports_each_value_once_or_a_sample_rate() -> None:
    metrics = Metrics()
    encoder = LineEncoder(metrics, None)
    metrics.kvs_apply.observe_many(0.001, 512)
    assert select(encoder, "kvs") == ["consul.kvs.apply:1.000000|ms|@0.250000000"] * 128
    metrics.kvs_apply.observe(0.002)
    metrics.end_window()
    assert select(encoder, "kvs") == ["consul.kvs.apply:2.000000|ms"]
    assert select(encoder, "kvs") == []


def test_blocked_events_are_never_sent() -> None:
    metrics = Metrics()
    encoder = LineEncoder(metrics, None)
    metrics.set_filter(["+consul.raft", "-consul.raft"])
    metrics.raft_apply.inc(5)
    assert select(encoder, "raft") == []
    metrics.set_filter(["", "xconsul"])
    metrics.raft_apply.inc(2)
    assert select(encoder, "raft") == ["consul.raft.apply:2|c"]


def test_packets_contain_whole_lines() -> None:
    assert [len(packet) for packet in join_lines(b"x" * size for size in (600, 70_000, 600, 600))] == [1200, 600]


@pytest.mark.parametrize("address", ["host", "host:x", "host:70000", "udp://host:1", "[::1:1"])
def test_invalid_collector_address_is_ignored_with_a_warning(address: str) -> None:
    loaded = load(FEATURES, Sources(dev=True, fragments=(f'telemetry {{ statsd_address = "{address}" }}',)))
    assert not loaded.options.telemetry.statsd_address
    assert any("expected a host and a port" in warning for warning in loaded.warnings)


def receive_until(connection: socket.socket, text: str) -> None:
    connection.settimeout(TIMEOUT_SECONDS)
    received, deadline = "", time.monotonic() + TIMEOUT_SECONDS
    while text not in received:
        assert time.monotonic() < deadline, received
        received += connection.recv(65536).decode()


@pytest.mark.processes("real clock")
@pytest.mark.effect_of(
    "telemetry.statsd_address", "telemetry.statsite_address", "telemetry.dogstatsd_addr", "telemetry.dogstatsd_tags"
)
def test_agent_sends_to_all_collectors_and_reconnects(tmp_path: Path) -> None:
    with (
        socket.socket(type=socket.SOCK_DGRAM) as statsd,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as dogstatsd,
        socket.create_server(("127.0.0.1", 0)) as statsite,
    ):
        statsd.bind(("127.0.0.1", 0))
        statsite.settimeout(TIMEOUT_SECONDS)
        telemetry = {
            "statsd_address": f"localhost:{statsd.getsockname()[1]}",
            "statsite_address": f"127.0.0.1:{statsite.getsockname()[1]}",
            "dogstatsd_addr": f"unix://{tmp_path}/s",
            "dogstatsd_tags": ["a:b"],
        }
        (tmp_path / "agent.json").write_text(json.dumps({"telemetry": telemetry}))
        agent = Agent(tmp_path, "n1", "-dev", f"-config-dir={tmp_path}").start()
        try:
            agent.ready().http("GET", "/v1/catalog/nodes")
            statsite.accept()[0].close()
            receive_until(statsd, "consul.client.api.catalog_nodes.n1:1|c\n")
            until(lambda: "metrics not sent, will retry: collector=dogstatsd" in agent.log(), "the warning")
            dogstatsd.bind(f"{tmp_path}/s")
            receive_until(dogstatsd, "consul.client.api.catalog_nodes:1|c|#a:b,node:n1\n")
            with statsite.accept()[0] as connection:
                receive_until(connection, f"consul.{socket.gethostname()}.runtime.alloc_bytes:")
        finally:
            agent.kill()
