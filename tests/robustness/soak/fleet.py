"""The agents of a soak: three servers and six clients in three zones, with the files of the previous release's `init`."""

import json
import shutil
import signal
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Container, Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any, Final

import grpc

from tests.compatibility.upgrade.releases import CURRENT, Release
from tests.framework.agents import HTTP_PORT, START_SECONDS, Agent, fresh_address
from tests.framework.command_line import PROGRAM, environment, run
from tests.framework.paths import ROOT
from tests.framework.waiting import TIMEOUT_SECONDS, until
from tests.framework.workloads.mixed_activity import HTTPS_PORT, MeasuredCluster

from .bounds import BACKUPS, CLIENTS, HISTORY_BYTES, MEMORY_BYTES

_ZONES: Final = "abc"
COMMAND_SECONDS: Final = 120.0
_AFTER_ROTATION: Final = "A reload could not apply these changes: acl.initial_tokens.dns."
"""Warning of `doctor` until a server restarts, as docs/operations/rotate-credentials.md advises. One server never does."""
_SETTINGS: Final = f"""
    raft_snapshot_threshold = 1024 raft_trailing_logs = 1024 raft_snapshot_interval = "10s"
    enable_script_checks = true
    limits {{ max_memory = "{MEMORY_BYTES >> 20}MiB" }}
    ports {{ https = {HTTPS_PORT} }}
"""
"""Additions to the files of `init`. The log reaches its full length within the first minutes, and `Activity` needs the rest."""


class Fleet(MeasuredCluster):
    """Cluster that starts with the release `previous`. `directory` is the operator's directory of `init`."""

    def __init__(self, directory: Path, previous: Release) -> None:
        super().__init__(directory / "data", 3, clients=CLIENTS, flags=["-log-level=info", f"-hcl={_SETTINGS}"])
        self.directory = directory
        self.zones: dict[str, list[Agent]] = {zone: [] for zone in _ZONES}
        self.steady = [self.servers[0], self.clients[0]]
        """Agents in the first zone that keep running after the upgrade, so that a leak can add up."""
        self.hosts = [server.address for server in self.servers]
        init = [*previous.prefix, *PROGRAM, "init", *self.hosts]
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

    def _find_files(self, agent: Agent) -> Path:
        return self.directory / (agent.address if agent in self.servers else "client")

    def _configure(self, agent: Agent, zone: str) -> tuple[str, ...]:
        """Write the `site.hcl` that replaces the paths of the package, and return the flags that select an agent's files."""
        files = self._find_files(agent)
        pair = f'cert_file = "{files}/tls/agent.pem" key_file = "{files}/tls/agent-key.pem"'
        site = [f'tls {{ defaults {{ ca_file = "{files}/tls/ca.pem" {pair} }} }}']
        if agent in self.servers:
            # The history of one server fills up, and that of the others expires.
            retention = "30d" if agent in self.steady else "5m"
            site += [
                f'etcd {{ enabled = true {pair} trusted_ca_file = "{files}/tls/ca.pem" }}',
                f'backup {{ directory = "{agent.data_dir}.backups" interval = "1m" retain = {BACKUPS} }}',
                f'history {{ retention = "{retention}" max_bytes = {HISTORY_BYTES} }}',
            ]
        (files / "site.hcl").write_text("\n".join(site))
        return f"-config-dir={files}", f'-hcl=node_meta {{ zone = "{zone}" }}'

    def operate(self, *arguments: str, agent: Agent | None = None, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command of the current release in the operator's directory, with the management token."""
        variables = environment(f"{(agent or self.servers[0]).address}:{HTTP_PORT}", {"CONSUL_HTTP_TOKEN": self.token})
        variables["PYTHONPATH"] = str(CURRENT.directory)
        command = [*PROGRAM, *arguments]
        result = subprocess.run(
            command, cwd=self.directory, env=variables, capture_output=True, text=True, timeout=COMMAND_SECONDS
        )
        assert not (check and result.returncode), result
        return result

    def insist(self, *arguments: str, statuses: Container[int] = (0,)) -> int:
        """Repeat a command until it ends with one of `statuses`, and return that. It uses a client agent, which may be paused."""
        deadline = time.monotonic() + COMMAND_SECONDS
        while (result := self.operate(*arguments, agent=self.clients[0], check=False)).returncode not in statuses:
            print(f"{arguments[0]} failed: {' '.join(result.stderr.split())[:200]}", flush=True)
            assert time.monotonic() < deadline, result
            time.sleep(2)
        return result.returncode

    def manage(self, agent: Agent, method: str, path: str, body: object = None, *, token: str = "") -> Any:
        """Send a request with the management token or with `token`, and return the decoded JSON. Raises `OSError`."""
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{agent.address}:{HTTP_PORT}{path}"
        request = urllib.request.Request(url, data, {"X-Consul-Token": token or self.token}, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
            return json.loads(response.read() or "null")

    def wait_until_healthy(self) -> None:
        def read_tolerance() -> int:
            return int(self.manage(self.servers[0], "GET", "/v1/operator/autopilot/health")["FailureTolerance"])

        until(read_tolerance, "three healthy servers", START_SECONDS)

    def restart(self, agent: Agent, number: signal.Signals = signal.SIGUSR2) -> None:
        """Restart an agent with the current release. The package's unit sends SIGUSR2 to restart, and SIGTERM to stop."""
        agent.signal(number)
        agent.wait()
        self.instrument(agent)
        agent.start().ready()

    def upgrade(self) -> None:
        """Follow docs/operations/upgrade.md."""
        self.operate("snapshot", "save", "before-upgrade.snap")
        for files in dict.fromkeys(map(self._find_files, self.agents)):
            self.operate("validate", "-require-certificates", str(files))
        self._restart_all(signal.SIGTERM)
        for agent in self.agents:
            assert self.manage(agent, "GET", "/v1/agent/version")["HumanVersion"] == CURRENT.version
        self.operate("init", "-overwrite", *self.hosts)
        self._restart_all(signal.SIGUSR2)

    def _restart_all(self, server_signal: signal.Signals) -> None:
        for server in (*self.followers(), self.leader()):
            self.restart(server, server_signal)
            self.wait_until_healthy()
        for client in self.clients:
            self.restart(client)

    def examine(self) -> dict[tuple[str, str, str], str]:
        """Return the texts of the warnings and errors of `doctor`, by agent, level and topic."""
        reports = {}
        for agent in self.agents:
            flags = agent.command()[len(agent.program) + 1 :]
            for finding in json.loads(run("doctor", "-format=json", *flags).out):
                if finding["Level"] not in ("ok", "skipped") and finding["Text"] != _AFTER_ROTATION:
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
