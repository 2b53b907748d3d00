"""A real Prometheus that gets its targets from agents."""

import contextlib
import json
import os
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.framework.agents import HTTP_PORT, Cluster, fresh_address, running
from tests.framework.installed_programs import find, needs
from tests.framework.operations.acls import Operator, call
from tests.framework.operations.init_command import Start, init
from tests.framework.operations.init_command import start as start
from tests.framework.operations.metrics import query
from tests.framework.waiting import until

pytestmark = [pytest.mark.processes("other programs"), needs("prometheus")]


@contextlib.contextmanager
def run_prometheus(directory: Path, program: str = "prometheus") -> Iterator[str]:
    """Start Prometheus with the `prometheus.yml` in `directory`, and yield its address."""
    address = f"{fresh_address()}:9090"
    command = [str(find(program)), "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
    with subprocess.Popen([*command, f"--web.listen-address={address}"], cwd=directory) as process:
        try:
            yield address
        finally:
            process.kill()


def read(address: str, path: str) -> str:
    with urllib.request.urlopen(f"http://{address}{path}", timeout=15) as response:
        return str(response.read().decode())


def list_targets(address: str, job: str) -> Any:
    return json.loads(read(address, f"/api/v1/targets?scrapePool={job}"))["data"]["activeTargets"]


def read_metric(address: str, series: str) -> float:
    return sum(map(float, re.findall(rf"(?m)^{re.escape(series)} (\S+)$", read(address, "/metrics"))))


@pytest.mark.long
def test_prometheus_lists_1000_services_and_keeps_them_without_servers(tmp_path: Path) -> None:
    cluster, host = Cluster(tmp_path, 1, clients=1), fresh_address()
    server, client = cluster.agents
    source = {"url": f"http://{client.address}:{HTTP_PORT}/v1/discovery/prometheus?tag=metrics", "refresh_interval": "2s"}
    job = {"job_name": "services", "scrape_interval": "1h", "http_sd_configs": [source]}
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump({"scrape_configs": [job]}))
    services = [{"Service": f"s{number}", "Port": 10000 + number, "Tags": ["metrics"]} for number in range(1000)]
    with running(cluster), run_prometheus(tmp_path) as address:
        server.http("PUT", "/v1/catalog/register/bulk", [{"Node": "n", "Address": host, "Service": each} for each in services])
        until(lambda: len(list_targets(address, "services")) == 1000, "all targets")
        count = partial(read_metric, address)
        until(lambda: count('prometheus_sd_refresh_duration_seconds_count{mechanism="http"}') >= 4, "further requests")
        assert count('net_conntrack_dialer_conn_established_total{dialer_name="http"}') == 1

        failures = count("prometheus_sd_http_failures_total")
        server.kill()
        # Prometheus applies a change within 5 s, which is less than the time of these requests.
        until(lambda: count("prometheus_sd_http_failures_total") >= failures + 5, "failed requests")
        assert len(list_targets(address, "services")) == 1000

        server.start().ready()
        server.http("PUT", "/v1/catalog/deregister", {"Node": "n"})
        until(lambda: list_targets(address, "services") == [], "the removal of the targets")


@pytest.mark.long
@pytest.mark.timeout(400)
@needs("prometheus-upstream")
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_prometheus_watches_2000_services_through_one_client(
    tmp_path: Path, start: Start, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    # The agents use OpenSSL's defaults. If a machine prefers P-384, this Prometheus is too slow for 2,000 handshakes in time.
    monkeypatch.setenv("OPENSSL_CONF", os.devnull)
    server_host, client_host = fresh_address(), fresh_address()
    init(tmp_path, f"-client={client_host}", server_host)
    token = (tmp_path / "operator/management.token").read_text().strip()
    (tmp_path / client_host / "site.hcl").write_text("ports { https = 8501 }")
    server, client = start("server", server_host), start("client", client_host)

    def manage(method: str, path: str, body: object = None) -> Any:
        status, reply = call(client, method, path, body, token)
        assert status == 200, reply
        return reply

    def register(port: int) -> None:
        services = [{"Service": f"s{number}", "Port": port} for number in range(2000)]
        manage("PUT", "catalog/register/bulk", [{"Node": "n", "Address": "127.0.0.1", "Service": each} for each in services])

    def has_targets(port: int) -> bool:
        # Meanwhile, another application on the host sends heartbeats and renews its lock, and an operator uses the CLI.
        manage("PUT", "agent/check/pass/app")
        assert manage("PUT", f"session/renew/{session}")
        assert server.name in Operator(client, token).run("members").out
        assert client.dns("app.service.consul").rr
        return sum(each["labels"]["instance"].endswith(f":{port}") for each in list_targets(address, "all")) == 2000

    register(1)
    manage("PUT", "agent/service/register", {"Name": "app", "Check": {"CheckID": "app", "TTL": "15s", "Status": "passing"}})
    session = manage("PUT", "session/create", {"TTL": "15s"})["ID"]
    assert manage("PUT", f"kv/lock?acquire={session}")
    tls = {"ca_file": "operator/tls/ca.pem", "cert_file": "operator/tls/agent.pem", "key_file": "operator/tls/agent-key.pem"}
    source = {
        "server": f"{client_host}:{8501 if scheme == 'https' else 8500}",
        "scheme": scheme,
        "token": token,
        "tls_config": tls,
    }
    job: dict[str, object] = {"job_name": "all", "scrape_interval": "1h", "consul_sd_configs": [source]}
    job["relabel_configs"] = [{"source_labels": ["__meta_consul_service"], "target_label": "service"}]
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump({"scrape_configs": [job]}))
    with run_prometheus(tmp_path, "prometheus-upstream") as address:
        until(partial(has_targets, 1), "all targets", 60)
        gauges = partial(manage, "GET", "agent/metrics")
        until(lambda: has_targets(1) and _read_gauge(gauges(), "requests.bytes") > 2000 * 20_000, "all watches", 120)
        register(2)
        until(partial(has_targets, 2), "the change of all targets", 120)
        assert read_metric(address, "prometheus_sd_consul_rpc_failures_total") == 0
    assert "level=error" not in capfd.readouterr().err
    assert manage("GET", "kv/lock")[0]["Session"] == session


def _read_gauge(metrics: Any, name: str) -> float:
    return float(next(each["Value"] for each in metrics["Gauges"] if each["Name"].endswith(name)))


def test_job_of_init_scrapes_services_with_the_tag(tmp_path: Path, start: Start) -> None:
    host, exporter = fresh_address(), fresh_address()
    init(tmp_path, host)
    server, directory = start("s1", host), tmp_path / "prometheus"
    admin = partial(call, server, token=(tmp_path / "operator/management.token").read_text().strip())
    configuration = yaml.safe_load((directory / "prometheus.yml").read_text())
    configuration["global"]["scrape_interval"] = "1s"
    assert configuration["scrape_configs"][1]["sample_limit"] > 0
    # As with three servers, of which one is down.
    (source,) = sources = configuration["scrape_configs"][1]["http_sd_configs"]
    sources += [source | {"url": source["url"] + "&stale"}, source | {"url": source["url"].replace(host, exporter)}]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(configuration))
    with run_exporter(exporter) as (port, headers):
        tagged = {"Name": "web", "Address": exporter, "Port": port, "Tags": ["metrics"], "Connect": {"SidecarService": {}}}
        for service in (tagged, {"Name": "db", "Address": exporter, "Port": port}):
            assert admin("PUT", "agent/service/register", service)[0] == 200
        until(lambda: len(admin("GET", "catalog/services")[1]) == 4, "the services and the sidecar")
        with run_prometheus(directory) as address:
            orders = 'orders{job="services",exported_job="discovery",service="web",node="s1"}'
            until(partial(query, address, f'{orders} == 7 and on () up{{job="discovery"}} == 1'), "scrapes")
            assert [target["scrapeUrl"] for target in list_targets(address, "services")] == [f"http://{exporter}:{port}/metrics"]
    assert "Authorization" not in headers
    token = (directory / "discovery.token").read_text().strip()
    assert call(server, "GET", "kv/a", token=token)[0] == call(server, "PUT", "agent/service/register", tagged, token)[0] == 403


@contextlib.contextmanager
def run_exporter(host: str) -> Iterator[tuple[int, set[str]]]:
    """Serve one metric that claims the agents' job. Yield the port, and the names of the headers that were received so far."""
    headers: set[str] = set()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            headers.update(self.headers.keys())
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(b'orders{job="discovery"} 7\n')

    with ThreadingHTTPServer((host, 0), Handler) as server, ThreadPoolExecutor(1) as thread:
        thread.submit(server.serve_forever)
        try:
            yield server.server_port, headers
        finally:
            server.shutdown()
