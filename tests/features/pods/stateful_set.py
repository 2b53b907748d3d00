"""Model of the chart's StatefulSet, disruption budget and kubelets, for agents in virtual time.

Source: Kubernetes' documentation of StatefulSets with the policy `Parallel`, of disruption budgets and of probes.
"""

import http.client
import math
import shutil
import signal
import socket
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.framework.agents import SHORT_TIMEOUTS, Agent, current_back_end
from tests.framework.virtual.agents import current_links

PROBE_PORT: Final = 8510
SERVICE: Final = "servers.test"
_COMMON_FLAGS: Final = ("-retry-interval=5s", f"-hcl=pod {{ probe_port = {PROBE_PORT} }}")
CLIENT_FLAGS: Final = (*_COMMON_FLAGS, '-hcl=advertise_reconnect_timeout = "3m"')
SERVER_FLAGS: Final = (*_COMMON_FLAGS, "-hcl=autopilot { min_quorum = 3 }")
"""A test of the chart checks that its pods have these flags."""
_START_SECONDS: Final = 3.0
"""Time from the end of a pod to the start of the next agent."""
_look_up = socket.getaddrinfo


def passes_probe(agent: Agent) -> bool:
    try:
        with closing(http.client.HTTPConnection(agent.address, PROBE_PORT, timeout=1)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().status == 200
    except OSError:
        return False


@dataclass
class Pod:
    agent: Agent
    failures: int = 2
    """Probes in a row that have failed."""
    is_terminating: bool = False
    loses_volume: bool = False

    @property
    def is_ready(self) -> bool:
        return self.failures < 2 and not self.is_terminating


class StatefulSet:
    """Servers, and a client agent through which each step writes a key. `resolve` must replace `socket.getaddrinfo`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.replicas = 0
        self.pods: dict[int, Pod] = {}
        self.flags_of: Callable[[int], list[str]] = lambda number: []
        self.starts_at: dict[int, float] = {}
        """Times before which pods are pending."""
        self.hidden: set[int] = set()
        """Pods that DNS does not list."""
        self.client = self.create_client()
        self.acknowledged: list[str] = []
        self.longest_pause = 0.0
        self._written_at = math.inf
        self.now = current_back_end().now

    def create_client(self) -> Agent:
        return Agent(self._directory, "node", f"-retry-join={SERVICE}", "-hcl=leave_on_terminate = false", *CLIENT_FLAGS)

    def resolve(self, host: str, *arguments: Any, **keywords: Any) -> Any:
        hosts = (
            [pod.agent.address for number, pod in self.pods.items() if number not in self.hidden] if host == SERVICE else [host]
        )
        return [result for each in hosts for result in _look_up(each, *arguments, **keywords)]

    def install(self, replicas: int) -> None:
        self.replicas = replicas
        self.client.start()
        self.settle()
        self._session = self.client.ready().http("PUT", "/v1/session/create")["ID"]

    def close(self) -> None:
        for agent in (self.client, *(pod.agent for pod in self.pods.values())):
            agent.kill()

    def delete(self, number: int, *, loses_volume: bool = False, force: bool = False) -> None:
        pod = self.pods[number]
        pod.loses_volume |= loses_volume
        if force or not pod.is_terminating:
            pod.agent.signal(signal.SIGKILL if force else signal.SIGTERM)
        pod.is_terminating = True

    def may_evict(self, number: int) -> bool:
        others = sum(pod.is_ready for each, pod in self.pods.items() if each != number)
        return number in self.pods and others >= self.replicas - 1

    def scale(self, replicas: int) -> None:
        self.replicas = replicas
        for number in self.pods.keys() - range(replicas):
            self.delete(number)

    def step(self) -> None:
        """Let a second pass, replace the pods that have ended, probe all, and write."""
        current_back_end().sleep(1)
        for number, pod in list(self.pods.items()):
            assert pod.agent.process is not None
            if pod.agent.process.poll() is not None:
                assert pod.is_terminating, pod.agent.log()[-3000:]
                self._remove(number)
            else:
                pod.failures = 0 if passes_probe(pod.agent) else pod.failures + 1
        for number in range(self.replicas):
            if number not in self.pods and self.starts_at.get(number, 0) <= self.now():
                flags = ["-server", SHORT_TIMEOUTS, f"-retry-join={SERVICE}", f"-bootstrap-expect={self.replicas}"]
                flags += *SERVER_FLAGS, *self.flags_of(number)
                self.pods[number] = Pod(Agent(self._directory, f"server-{number}", *flags).start())
        self._write()

    def _remove(self, number: int) -> None:
        pod = self.pods.pop(number)
        # The address of a deleted pod refuses no connection.
        current_links().silence([self.client, *(each.agent for each in self.pods.values())], pod.agent, both_ways=False)
        self.starts_at[number] = max(self.starts_at.get(number, 0), self.now() + _START_SECONDS)
        if pod.loses_volume:
            shutil.rmtree(pod.agent.data_dir)

    def _write(self) -> None:
        key, started = f"writes/{self.now()}", self.now()
        self._written_at = min(self._written_at, started) if self.acknowledged else math.inf
        try:
            self.client.http("PUT", f"/v1/kv/{key}", b"", timeout=1)
        except OSError:
            return
        self.acknowledged.append(key)
        self.longest_pause, self._written_at = max(self.longest_pause, self.now() - self._written_at), math.inf

    def run_until(self, is_done: Callable[[], object], seconds: float) -> None:
        deadline = self.now() + seconds
        while not is_done():
            logs = "" if self.now() < deadline else "".join(f"\n{pod}\n{pod.agent.log()[-1500:]}" for pod in self.pods.values())
            assert self.now() < deadline, f"waited {seconds} s{logs}"
            self.step()

    def settle(self, seconds: float = 90) -> None:
        """Wait until exactly the wanted pods exist and are ready, and a write has succeeded."""
        count = len(self.acknowledged)
        self.run_until(lambda: self._is_settled() and len(self.acknowledged) > count, seconds)

    def _is_settled(self) -> bool:
        is_complete = sorted(self.pods) == list(range(self.replicas))
        return (
            is_complete and all(pod.is_ready and not pod.failures for pod in self.pods.values()) and self._written_at == math.inf
        )

    def list_voters(self) -> list[str]:
        servers = self.client.http("GET", "/v1/operator/raft/configuration")["Servers"]
        return sorted(server["Node"] for server in servers if server["Voter"])

    def wait_for_voters(self, count: int) -> None:
        self.run_until(lambda: self.list_voters() == [f"server-{number}" for number in range(count)], 60)

    def check(self, longest_pause: float = 4) -> None:
        """Check that no write and no session is lost, and that neither a write nor a stop has waited for long."""
        self.settle()
        assert set(self.acknowledged) <= set(self.client.http("GET", "/v1/kv/writes?keys&consistent"))
        assert self.client.http("GET", f"/v1/session/info/{self._session}")
        assert not [file.name for file in self._directory.glob("*.log") if "after pod.stop_timeout" in file.read_text()]
        assert self.longest_pause <= longest_pause
