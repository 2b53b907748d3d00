"""The alert rules and the dashboard in `monitoring/`, with promtool and with a Prometheus that scrapes running agents."""

import json
import re
import subprocess
from collections.abc import Iterator
from functools import partial
from itertools import filterfalse
from pathlib import Path

import pytest
import yaml

from tests.framework.agents import HTTP_PORT, Cluster, fresh_address, running
from tests.framework.certificates import Ca
from tests.framework.installed_programs import find, needs
from tests.framework.operations.metrics import query
from tests.framework.operations.tls import SERVER_NAME, files
from tests.framework.paths import ROOT
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")

DIRECTORY = ROOT / "monitoring"
RULES = [rule for path in DIRECTORY.glob("*-alerts.yml") for rule in yaml.safe_load(path.read_text())["groups"][0]["rules"]]
SELECTOR = re.compile(r"\w*\{[^}]*\}|\b(?:consul|raft|process)_\w+")
OF_LEADER = re.compile("autopilot_|ranges_|commit_stalled|differing_servers|health_service|root_ca_expiry|members_")
OF_OTHER_CLUSTERS = re.compile("replication_(lag|primary)|peering_|bootstrap_missing|checks_frozen")
"""Series that need a secondary datacenter, a peer, bootstrap entries or an external check.

`test_replaced_primary.py`, `test_silence.py`, `config_keys/test_servers.py` and `test_frozen_checks.py` read them.
"""


@needs("promtool")
@pytest.mark.parametrize("arguments", ["check config --syntax-only prometheus.yml", "test rules alert-tests.yml"])
def test_promtool_accepts_the_files(arguments: str) -> None:
    subprocess.run([str(find("promtool")), *arguments.split()], cwd=DIRECTORY, check=True)


def test_each_selector_names_the_job_of_the_agents() -> None:
    assert [each for rule in RULES for each in SELECTOR.findall(rule["expr"]) if 'job="discovery"' not in each] == []


@needs("promtool")
def test_series_of_a_service_raise_no_alert(tmp_path: Path) -> None:
    """The series with which the alerts are tested come from the job `services`, while the agent is healthy."""
    cases = yaml.safe_load((DIRECTORY / "alert-tests.yml").read_text().replace('job="discovery"', 'job="services"'))
    cases["rule_files"] = [str(DIRECTORY / name) for name in cases["rule_files"]]
    cases["tests"] = [case for case in cases["tests"] if case["name"] != "DiscoveryWatchdog"]
    for case in cases["tests"]:
        case["input_series"].append({"series": 'up{job="discovery",instance="agent"}', "values": "1+0x60"})
        for check in case["promql_expr_test"]:
            check["exp_samples"] = []
        for check in case.get("alert_rule_test", ()):
            check["exp_alerts"] = []
    (tmp_path / "cases.yml").write_text(yaml.safe_dump(cases))
    subprocess.run([str(find("promtool")), "test", "rules", "cases.yml"], cwd=tmp_path, check=True)


def test_each_alert_is_tested_and_documented() -> None:
    names = {rule["alert"] for rule in RULES}
    assert names == {test["name"] for test in yaml.safe_load((DIRECTORY / "alert-tests.yml").read_text())["tests"]}
    assert names == set(re.findall(r"(?m)^### `(\w+)`", (ROOT / "docs/reference/alerts.md").read_text()))


@pytest.fixture
def prometheus(tmp_path: Path) -> Iterator[str]:
    """Yield the address of a Prometheus that scrapes a server and a client. Only the server has its host in names of gauges."""
    ca = Ca(tmp_path)
    settings = files(ca, ca.issue("agent", SERVER_NAME)) + ' telemetry { prometheus_retention_time = "1m" }'
    cluster = Cluster(tmp_path, 1, clients=1, flags=[f"-hcl={settings}"])
    cluster.clients[0].flags += ("-hcl=telemetry { disable_hostname = true }",)
    job, _ = yaml.safe_load((DIRECTORY / "prometheus.yml").read_text())["scrape_configs"]
    # These agents use plain HTTP without tokens. The test of docs/operations/deploy.md uses the whole job.
    del job["scheme"], job["authorization"], job["tls_config"]
    job |= {"scrape_interval": "1s", "static_configs": [{"targets": [f"{each.address}:{HTTP_PORT}" for each in cluster.agents]}]}
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump({"scrape_configs": [job]}))
    address = f"{fresh_address()}:9090"
    command = [str(find("prometheus")), "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
    with subprocess.Popen([*command, f"--web.listen-address={address}"], cwd=tmp_path) as process:
        try:
            with running(cluster):
                cluster.clients[0].http("PUT", "/v1/agent/service/register", {"Name": "db", "Meta": {"exclusive": "true"}})
                yield address
        finally:
            process.kill()


@needs("prometheus")
def test_agents_provide_all_series_of_rules_and_panels(prometheus: str) -> None:
    for rule in RULES:
        for selector in filterfalse(OF_OTHER_CLUSTERS.search, SELECTOR.findall(rule["expr"])):
            count = 1 if OF_LEADER.search(selector) else 2
            until(partial(query, prometheus, f"count(count by (instance) ({selector})) == {count}"), f"{count} of {selector}")
        query(prometheus, rule["expr"])
    for panel in json.loads((DIRECTORY / "dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            until(partial(query, prometheus, target["expr"]), f"data for the panel {panel['title']}")
