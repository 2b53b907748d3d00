"""The names of metrics in the documentation, compared with those of a server with the files of `discovery init`."""

import re
from pathlib import Path

import pytest

from tests.framework.agents import fresh_address
from tests.framework.operations.init_command import Start, init
from tests.framework.operations.init_command import start as start
from tests.framework.operations.metrics import scrape
from tests.framework.paths import ROOT
from tests.framework.waiting import until

KEY_METRICS = set(Path(__file__).with_name("key_metrics.txt").read_text().split())
"""Metrics that operators watch, and that have a value on an idle leader. Others may be declared without a value."""
NEEDS_CLIENT_CERTIFICATE = {"consul_caller_tls_certificate_days_left"}
NEEDS_EXCLUSIVE_NAME = {"consul_health_service_claimants"}
"""`tests/features/status/test_traffic.py` reads this gauge."""


def list_documented_names() -> set[str]:
    """Return the Prometheus names in the reference, except for those of the etcd port."""
    page = (ROOT / "docs/reference/metrics.md").read_text()
    return set(re.findall(r"(?m)^\| `((?:consul|raft)_\w+)`", page))


@pytest.mark.usefixtures("both_back_ends")
def test_server_of_init_has_each_documented_metric(tmp_path: Path, start: Start) -> None:
    host = fresh_address()
    init(tmp_path, host)
    server, token = start("s1", host), (tmp_path / "prometheus/discovery.token").read_text().strip()
    until(lambda: "\nconsul_health_service_down{" in scrape(server, token), "the gauges of services")
    declared = set(re.findall(r"(?m)^# TYPE ((?:consul|raft)_\w+)", scrape(server, token)))
    assert declared - NEEDS_CLIENT_CERTIFICATE == list_documented_names() - NEEDS_CLIENT_CERTIFICATE - NEEDS_EXCLUSIVE_NAME
    until(lambda: set(re.findall(r"(?m)^\w+", scrape(server, token))) >= KEY_METRICS, "a value of each key metric")
