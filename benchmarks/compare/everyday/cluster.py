"""Three servers and a client agent, with the settings of `discovery init`."""

import contextlib
import itertools
import json
import sys
import time
from base64 import b64encode
from functools import partial
from pathlib import Path
from typing import Any

from tests.framework.agents import START_SECONDS, Agent
from tests.framework.certificates import Ca
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds

from ..comparison import Run
from ..servers import get_pid
from .clients import Connection, WrongAnswer
from .data import ADMIN_TOKEN, AGENT_TOKEN, DNS_TOKEN, POLICIES, QUERY_TEMPLATE, get_key, list_transaction_steps

PARTS = ("client agent", "leader", "followers")


def _read_cpu_seconds_with_children(pid: int) -> float:
    total = read_cpu_seconds(pid)
    # A child may exit at any time.
    with contextlib.suppress(OSError):
        total += sum(map(_read_cpu_seconds_with_children, map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())))
    return total


class Cluster:
    """Cluster of one program. `cleanup` kills its agents."""

    def __init__(self, run: Run, cleanup: contextlib.ExitStack) -> None:
        self.run = run
        self.servers = [Agent(run.directory, f"a{number}") for number in (1, 2, 3)]
        self.client = Agent(run.directory, "a4")
        self.leader = self.servers[0]
        self._cleanup = cleanup
        self._prefers_leader = False
        ca = Ca(run.directory)
        certificate, key = ca.issue("agent", "server.dc1.consul", "client.dc1.consul", "localhost")
        self._tls_files = {"ca_file": ca.file, "cert_file": certificate, "key_file": key}
        for server in self.servers:
            self._start(server)

    @property
    def followers(self) -> list[Agent]:
        return [server for server in self.servers if server is not self.leader]

    def _create_settings(self, is_server: bool) -> dict[str, Any]:
        is_consul = self.run.system == "consul"
        # Consul 1.16 has no token for DNS, and uses the default token.
        tokens = {"agent": AGENT_TOKEN, "default" if is_consul else "dns": DNS_TOKEN}
        settings = {
            "log_level": "warn",
            "retry_join": [server.address for server in self.servers],
            "retry_interval": "1s",
            "disable_update_check": True,
            "ports": {"serf_wan": -1},
            "encrypt": b64encode(bytes(range(32))).decode(),
            "tls": {
                "defaults": self._tls_files | {"verify_incoming": True, "verify_outgoing": True},
                "internal_rpc": {"verify_server_hostname": True},
            },
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "telemetry": {"prometheus_retention_time": "60s", "disable_hostname": True},
        }
        if is_server:
            tokens |= {"agent": ADMIN_TOKEN, "initial_management": ADMIN_TOKEN}
            settings |= {"server": True, "bootstrap_expect": 3, "performance": {"raft_multiplier": 1}}
        if not is_consul:
            settings["callers"] = {"enabled": True}
            settings |= {"history": {"retention": "30d"}} if is_server else {"dns_config": {"serve_stale_for": "72h"}}
        return settings

    def _start(self, agent: Agent) -> None:
        file = self.run.directory / f"{agent.name}.json"
        file.write_text(json.dumps(self._create_settings(agent is not self.client)))
        agent.program = self.run.program
        agent.flags = (f"-config-file={file}",)
        self._cleanup.callback(agent.start().kill)

    def _call(self, method: str, path: str, body: object = None, agent: Agent | None = None) -> tuple[Any, dict[str, str]]:
        """Return the body and the headers of the response."""
        with contextlib.closing(Connection((agent or self.servers[0]).address)) as connection:
            return connection.send(method, path, body, ADMIN_TOKEN).receive(), connection.headers

    def _retry(self, method: str, path: str, body: object = None, agent: Agent | None = None) -> tuple[Any, dict[str, str]]:
        return until(partial(self._call, method, path, body, agent), f"{method} {path} to succeed", START_SECONDS)

    def fill(self) -> None:
        """Write the data, and start the client agent."""
        self._retry("PUT", "/v1/kv/app/ready", 1)
        for name, (secret, rules) in POLICIES.items():
            self._retry("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
            self._retry("PUT", "/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": name}]})
        self._start(self.client)
        for steps in itertools.batched(list_transaction_steps(), 100, strict=False):
            self._retry("PUT", "/v1/txn", steps)
        self._retry("POST", "/v1/query", QUERY_TEMPLATE)
        path = f"/v1/health/node/{self.client.name}"
        until(lambda: self._call("GET", path, agent=self.client)[0], "the client agent to join", START_SECONDS)

    def arrange(self) -> None:
        """Find the leader, and move the leadership if that is the client agent's server."""
        for _ in range(8):
            address = until(lambda: self._call("GET", "/v1/status/leader")[0], "a leader", START_SECONDS).split(":")[0]
            self.leader = next(server for server in self.servers if server.address == address)
            if self._prefers_leader or self._client_uses_follower():
                return
            # If the transfer fails, the next attempt repeats it.
            with contextlib.suppress(WrongAnswer):
                self._call("POST", "/v1/operator/raft/transfer-leader", agent=self.leader)
            time.sleep(3)
        print(f"note: the client agent of {self.run.system} follows the leader", file=sys.stderr)
        self._prefers_leader = True
        self.arrange()

    def _client_uses_follower(self) -> bool:
        for number in range(6):
            _, headers = self._retry("GET", f"/v1/kv/{get_key(number)}?stale", agent=self.client)
            # Only a leader always reports 0.
            if int(headers["x-consul-lastcontact"]):
                return True
            time.sleep(0.007)
        return False

    def read_cpu_seconds(self) -> list[float]:
        """Return the CPU time of each of `PARTS`."""
        parts = ([self.client], [self.leader], self.followers)
        return [sum(_read_cpu_seconds_with_children(get_pid(agent)) for agent in agents) for agents in parts]
