"""Durable servers of Consul, etcd or discovery, each with its own loopback address and the default ports."""

import contextlib
import json
import math
import re
import time
import urllib.request
from base64 import b64encode
from collections.abc import Callable, Iterable, Sequence
from http.client import HTTPException
from pathlib import Path
from typing import Any, Self

from tests.framework.agents import Agent
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds, read_proc_figure

MIB = 1 << 20
ETCD_PORT, ETCD_PEER_PORT = 2379, 2380
ETCD_QUOTA_BYTES = 8 << 30
SNAPSHOT_THRESHOLD, TRAILING_LOGS = 8192, 10_000
SETTINGS = "performance { raft_multiplier = 1 } limits { http_max_conns_per_client = 15000 } disable_update_check = true"
FAILURES = (OSError, EOFError, HTTPException, ValueError, LookupError, AssertionError)
"""Errors that a busy or killed server causes. `until` raises the last one."""


def time_until(condition: Callable[[], object], timeout_seconds: float, pause_seconds: float = 0.1) -> float:
    """Return the seconds until `condition` is true and raises none of `FAILURES`, or infinity after the timeout."""
    started = time.monotonic()
    while time.monotonic() - started < timeout_seconds:
        with contextlib.suppress(*FAILURES):
            if condition():
                return time.monotonic() - started
        time.sleep(pause_seconds)
    return math.inf


def get_pid(agent: Agent) -> int:
    assert agent.process is not None, f"{agent.name} is not running"
    return agent.process.pid


def read_mebibytes(agent: Agent, name: str, file: str = "status") -> float:
    """Return a memory figure of /proc/PID/`file`, or 0 if the agent is not running."""
    process = agent.process
    return read_proc_figure(process.pid, file, name) / 1024 if process else 0.0


def sum_cpu_seconds(agents: Iterable[Agent]) -> float:
    return sum(read_cpu_seconds(agent.process.pid) for agent in agents if agent.process)


def call_etcd(server: Agent, path: str, body: object) -> Any:
    url = f"http://{server.address}:{ETCD_PORT}/v3/{path}"
    with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=5) as response:
        return json.load(response)


def format_snapshot_settings(shrink: int = 1) -> str:
    """Return settings for frequent snapshots. `shrink` divides the numbers of entries, for runs with fewer writes."""
    return (
        f"raft_snapshot_threshold = {SNAPSHOT_THRESHOLD // shrink} raft_trailing_logs = {TRAILING_LOGS // shrink} "
        'raft_snapshot_interval = "5s" autopilot { cleanup_dead_servers = false }'
    )


class EtcdServer(Agent):
    def command(self) -> list[str]:
        peer_url, url = f"http://{self.address}:{ETCD_PEER_PORT}", f"http://{self.address}:{ETCD_PORT}"
        return [
            *(*self.program, f"--name={self.name}", f"--data-dir={self.data_dir}", *self.flags),
            *(f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            *(f"--quota-backend-bytes={ETCD_QUOTA_BYTES}", "--auto-compaction-retention=1h"),
        ]


class Servers:
    """Cluster of one system. As a context manager, it kills its agents at the end. `settings` is HCL for the servers."""

    def __init__(
        self,
        system: str,
        program: list[str],
        directory: Path,
        *,
        size: int = 3,
        read_replicas: int = 0,
        settings: str = "",
        etcd_api: bool = False,
    ) -> None:
        self.is_etcd = system == "etcd"
        self.uses_etcd_api = etcd_api or self.is_etcd
        self._program, self._directory = program, directory
        if etcd_api:
            settings += f" etcd {{ enabled = true quota_backend_bytes = {ETCD_QUOTA_BYTES} }}"
        flags = () if self.is_etcd else ("-server", f"-bootstrap-expect={size}", f"-hcl={SETTINGS} {settings}")
        self.all = [(EtcdServer if self.is_etcd else Agent)(directory, f"s{number + 1}", *flags) for number in range(size)]
        for number in range(read_replicas):
            self.all.append(Agent(directory, f"r{number + 1}", "-server", f"-hcl={SETTINGS} {settings} read_replica = true"))
        self._clients: list[Agent] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for agent in (*self.all, *self._clients):
            agent.kill()

    def start(self) -> None:
        """Start the servers, and wait until each has the key `ready`."""
        for server in self.all:
            self._start_agent(server)
        until(lambda: self.write("ready") and all(self.has_key(server, "ready") for server in self.all), "a first write", 90)

    def launch_client(self, settings: str = "", *flags: str) -> Agent:
        """Start a client agent without waiting for it."""
        client = Agent(self._directory, f"c{len(self._clients) + 1}", f"-hcl={SETTINGS} {settings}", *flags)
        self._clients.append(client)
        self._start_agent(client)
        return client

    def start_client(self, settings: str = "", *flags: str) -> Agent:
        client = self.launch_client(settings, *flags)
        until(lambda: client.http("GET", f"/v1/catalog/node/{client.name}"), "the client agent to join", 60)
        return client

    def _start_agent(self, agent: Agent) -> None:
        agent.program = self._program
        if self.is_etcd:
            agent.flags += (
                "--initial-cluster=" + ",".join(f"{each.name}=http://{each.address}:{ETCD_PEER_PORT}" for each in self.all),
            )
        else:
            joins = [f"-retry-join={each.advertised}" for each in self.all[:3] if each is not agent]
            agent.flags += (*joins, "-retry-interval=1s", "-serf-wan-port=-1")
        agent.start()

    @property
    def running(self) -> Sequence[Agent]:
        return [server for server in self.all if server.process]

    def read_raft(self, server: Agent) -> dict[str, int]:
        """Return `is_leader`, `term`, `commit_index` and `applied_index` of a server."""
        if self.is_etcd:
            status = call_etcd(server, "maintenance/status", {})
            is_leader = status.get("leader") == status["header"]["member_id"]
            names = {"term": "raftTerm", "commit_index": "raftIndex", "applied_index": "raftAppliedIndex"}
        else:
            status = server.http("GET", "/v1/agent/self", timeout=5)["Stats"]["raft"]
            is_leader = status["state"] == "Leader"
            names = {name: name for name in ("term", "commit_index", "applied_index")}
        return {"is_leader": is_leader} | {name: int(status[field]) for name, field in names.items()}

    def find_leader(self) -> Agent:
        """Wait for a leader. Raises `TimeoutError` after 30 seconds."""
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            for server in self.running:
                with contextlib.suppress(*FAILURES):
                    if self.read_raft(server)["is_leader"]:
                        return server
            time.sleep(0.05)
        raise TimeoutError("no server is the leader")

    def find_follower(self) -> Agent:
        """Return a follower, or the only server."""
        leader = self.find_leader()
        return next((server for server in reversed(self.running) if server is not leader), leader)

    def read_term(self) -> int:
        return self.read_raft(self.find_leader())["term"]

    def write(self, key: str) -> bool:
        if self.uses_etcd_api:
            return "header" in call_etcd(self.find_leader(), "kv/put", {"key": b64encode(key.encode()).decode(), "value": "MQ=="})
        return self.find_leader().put(key, b"1")

    def has_key(self, server: Agent, key: str) -> bool:
        """Return whether a stale read finds the key."""
        if self.uses_etcd_api:
            return "kvs" in call_etcd(server, "kv/range", {"key": b64encode(key.encode()).decode(), "serializable": True})
        return server.get(key, "&stale") is not None

    def time_catch_up(self, server: Agent, timeout_seconds: float) -> float:
        """Return the seconds until the server has applied what the leader had committed a second earlier, and serves reads."""

        def is_close() -> bool:
            target = self.read_raft(self.find_leader())["commit_index"]
            return time_until(lambda: self.read_raft(server)["applied_index"] >= target, 1) <= 2 and self.has_key(server, "ready")

        return time_until(is_close, timeout_seconds)


def count_snapshots_taken(server: Agent) -> int:
    return len(re.findall("snapshot taken|snapshot complete up to|saved snapshot", server.log()))


def count_snapshots_installed(server: Agent) -> int:
    return len(re.findall("snapshot installed|Installed remote snapshot|applied snapshot", server.log()))
