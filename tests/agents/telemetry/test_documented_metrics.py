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

DOCS = ROOT / "docs"
CONDITIONAL = {
    "consul_replication_errors",
    "consul_replication_lag_seconds",
    "consul_replication_primary_replaced",
    "consul_runtime_busy_client",
}
"""Metrics that are declared, but have values only in a secondary datacenter or under load."""


def list_documented_names() -> set[str]:
    section = (DOCS / "operations/monitoring.md").read_text().split("## Metrics to watch")[1].split("\n## ")[0]
    names = set(re.findall(r"`((?:consul|raft|process)_\w+)[`{]", section))
    for page in ("backups.md", "certificates.md", "mesh-certificates.md"):
        names |= {re.sub(r"[.-]", "_", name) for name in re.findall(r"`(consul\.[\w.-]+)`", (DOCS / page).read_text())}
    return names


@pytest.mark.usefixtures("both_back_ends")
def test_server_of_init_has_each_documented_metric(tmp_path: Path, start: Start) -> None:
    host = fresh_address()
    init(tmp_path, host)
    server, token = start("s1", host), (tmp_path / "prometheus/discovery.token").read_text().strip()
    until(lambda: "\nconsul_health_service_down{" in scrape(server, token), "the gauges of services")
    names = list_documented_names()
    assert names <= set(re.findall(r"(?m)^(?:# TYPE )?(\w+)", scrape(server, token)))
    until(lambda: names - CONDITIONAL <= set(re.findall(r"(?m)^\w+", scrape(server, token))), "a value of each metric")
