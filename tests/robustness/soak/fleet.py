"""The agents of a soak: three servers and six clients in three zones, with the files of the previous release's `init`."""

import json
import shutil
import signal
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any, Final

import grpc

from tests.compatibility.upgrade.releases import Release
from tests.framework.agents import HTTP_PORT, START_SECONDS, Agent, fresh_address
from tests.framework.command_line import PROGRAM, run
from tests.framework.paths import ROOT
from tests.framework.waiting import TIMEOUT_SECONDS, until
from tests.framework.workloads.mixed_activity import HTTPS_PORT, MeasuredCluster

_ZONES: Final = "abc"
_SETTINGS: Final = f"""
    raft_snapshot_threshold = 1024 raft_trailing_logs = 1024 raft_snapshot_interval = "10s"
    enable_script_checks = true
    ports {{ https = {HTTPS_PORT} }}
"""
"""Additions to the files of `init`. The log reaches its full length within the first minutes, and `Activity` needs the rest."""


class Fleet(MeasuredCluster):
    """Cluster that starts with the release `previous`. `directory` is the operator's directory of `init`."""

    def __init__(self, directory: Path, previous: Release) -> None:
        super().__init__(directory / "data", 3, clients=6, flags=["-log-level=info", f"-hcl={_SETTINGS}"])
        self.directory = directory
        self.zones: dict[str, list[Agent]] = {zone: [] for zone in _ZONES}
        self.steady = [self.servers[0], self.clients[0]]
        """Agents in the first zone that keep running after the upgrade, so that a leak can add up."""
        init = [*previous.prefix, *PROGRAM, "init", *(server.address for server in self.servers)]
        subprocess.run(init, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        (directory / "data").mkdir()
        for agent, zone in zip(self.agents, cycle(_ZONES)):
            self.zones[zone].append(agent)
            agent.prefix = previous.prefix
            agent.flags += self._configure(agent, zone)
        self.token = (directory / "operator/management.token").read_text().strip()
        ca, *pair = (directory / "operator/tls" / name for name in ("ca.pem", "agent.pem", "agent-key.pem"))
        self.tls = ssl.create_default_context(cafile=ca)
        self.tls.load_cert_chain(pair[0], pair[1])
        # The clients share one certificate.
        self.tls.check_hostname = False
        self.etcd_credentials = grpc.ssl_channel_credentials(ca.read_bytes(), pair[1].read_bytes(), pair[0].read_bytes())

    def _configure(self, agent: Agent, zone: str) -> tuple[str, ...]:
        """Return the flags that select an agent's files, and replace the paths of the package."""
        files = self.directory / (agent.address if agent in self.servers else "client")
        pair = f'cert_file = "{files}/tls/agent.pem" key_file = "{files}/tls/agent-key.pem"'
        settings = f'node_meta {{ zone = "{zone}" }} tls {{ defaults {{ ca_file = "{files}/tls/ca.pem" {pair} }} }}'
        if agent in self.servers:
            settings += f' etcd {{ enabled = true {pair} trusted_ca_file = "{files}/tls/ca.pem" }}'
            settings += f' backup {{ directory = "{agent.data_dir}.backups" }}'
            # With the 30 days of `init`, the history would grow throughout the run and hide a leak on the disk.
            settings += ' history { retention = "5m" }'
        return f"-config-dir={files}", f"-hcl={settings}"

    def manage(self, agent: Agent, method: str, path: str, body: object = None) -> Any:
        """Send a request with the management token, and return the decoded JSON. Raises `OSError`."""
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{agent.address}:{HTTP_PORT}{path}"
        request = urllib.request.Request(url, data, {"X-Consul-Token": self.token}, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
            return json.loads(response.read() or "null")

    def wait_until_healthy(self) -> None:
        def read_tolerance() -> int:
            return int(self.manage(self.servers[0], "GET", "/v1/operator/autopilot/health")["FailureTolerance"])

        until(read_tolerance, "three healthy servers", START_SECONDS)

    def restart(self, agent: Agent) -> None:
        """Restart an agent with the current release, as the package's unit does."""
        agent.signal(signal.SIGUSR2)
        agent.wait()
        self.instrument(agent)
        agent.start().ready()

    def upgrade(self) -> None:
        """Follow docs/operations/upgrade.md."""
        for server in (*self.followers(), self.leader()):
            self.restart(server)
            self.wait_until_healthy()
        for client in self.clients:
            self.restart(client)

    def examine(self) -> dict[tuple[str, str, str], str]:
        """Return the texts of the warnings and errors of `doctor`, by agent, level and topic."""
        reports = {}
        for agent in self.agents:
            flags = agent.command()[len(agent.program) + 1 :]
            for finding in json.loads(run("doctor", "-format=json", *flags).out):
                if finding["Level"] not in ("ok", "skipped"):
                    reports[agent.name, finding["Level"], finding["Topic"]] = finding["Text"]
        return reports

    @contextmanager
    def run_prometheus(self, program: str, log: Path) -> Iterator[str]:
        """Run Prometheus with the configuration of `init` and the current alert rules, and yield its URL."""
        files, address = self.directory / "prometheus", f"{fresh_address()}:9090"
        for rules in (ROOT / "monitoring").glob("*-alerts.yml"):
            shutil.copy(rules, files)
        command = [program, "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
        with log.open("w") as output, subprocess.Popen(command, cwd=files, stderr=output) as process:
            try:
                yield f"http://{address}"
            finally:
                process.kill()


def list_firing_alerts(prometheus: str) -> list[dict[str, str]]:
    """Return the labels of each firing alert."""
    with urllib.request.urlopen(f"{prometheus}/api/v1/alerts", timeout=TIMEOUT_SECONDS) as response:
        return [alert["labels"] for alert in json.load(response)["data"]["alerts"] if alert["state"] == "firing"]
