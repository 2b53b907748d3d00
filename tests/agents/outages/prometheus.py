"""A Prometheus for virtual time. It scrapes as the configuration of `discovery init` says, and promtool evaluates the rules."""

import json
import re
import ssl
import subprocess
import urllib.parse
import urllib.request
from collections import defaultdict
from pathlib import Path
from typing import Final

import yaml

from tests.framework.agents import current_back_end
from tests.framework.installed_programs import find

_TEST_MACHINE_SERIES: Final = re.compile("process_|consul_raft_disk_free_bytes")
"""Series that describe the test's process and disk instead of an agent."""


class Prometheus:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        config = yaml.safe_load((directory / "prometheus.yml").read_text())
        self._interval_seconds = int(config["global"]["scrape_interval"].removesuffix("s"))
        self._rule_files = config["rule_files"]
        (self._job,) = (job for job in config["scrape_configs"] if "static_configs" in job)
        tls = self._job["tls_config"]
        context = ssl.create_default_context(cafile=directory / tls["ca_file"])
        context.load_cert_chain(directory / tls["cert_file"], directory / tls["key_file"])
        token = (directory / self._job["authorization"]["credentials_file"]).read_text().strip()
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        self._opener.addheaders = [("Authorization", f"Bearer {token}")]
        self._samples: defaultdict[str, dict[int, str]] = defaultdict(dict)
        self._rounds = 0

    def scrape(self, seconds: int) -> None:
        """Scrape all targets at the configured interval, for this long."""
        clock = current_back_end()
        for _ in range(seconds // self._interval_seconds):
            next_round = clock.now() + self._interval_seconds
            for group in self._job["static_configs"]:
                for target in group["targets"]:
                    self._scrape_target(target)
            self._rounds += 1
            clock.sleep(next_round - clock.now())

    def _scrape_target(self, target: str) -> None:
        job = self._job
        url = f"{job['scheme']}://{target}{job['metrics_path']}?{urllib.parse.urlencode(job['params'], doseq=True)}"
        try:
            with self._opener.open(url, timeout=10) as response:
                text = f"up 1\n{response.read().decode()}"
        except OSError:
            text = "up 0"
        for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", text, re.MULTILINE):
            if not _TEST_MACHINE_SERIES.match(name):
                self._samples[f'{name}{{job="{job["job_name"]}",instance="{target}",{labels}}}'][self._rounds] = value

    def list_alerts(self) -> tuple[set[str], set[str]]:
        """Return the alerts that fire at the last scrape, and those that have fired at any time. Both omit the watchdog."""
        firing = 'ALERTS{alertstate="firing"}'
        end = f"{(self._rounds - 1) * self._interval_seconds}s"
        series = [
            {"series": name, "values": " ".join(values.get(number, "stale") for number in range(self._rounds))}
            for name, values in self._samples.items()
        ]
        interval = f"{self._interval_seconds}s"
        queries = [{"expr": query, "eval_time": end} for query in (firing, f"last_over_time({firing}[1d])")]
        case = {"interval": interval, "input_series": series, "promql_expr_test": queries}
        file = self._directory / "samples.json"
        file.write_text(json.dumps({"rule_files": self._rule_files, "evaluation_interval": interval, "tests": [case]}))
        # promtool prints a result only if it is unexpected. These queries expect nothing, and the watchdog always fires.
        result = subprocess.run([str(find("promtool")), "test", "rules", file], capture_output=True, text=True, check=False)
        output = result.stdout + result.stderr
        assert output.count("got:") == len(queries), output
        current, ever = (set(re.findall(r'alertname="(\w+)"', part)) - {"DiscoveryWatchdog"} for part in output.split("got:")[1:])
        return current, ever
