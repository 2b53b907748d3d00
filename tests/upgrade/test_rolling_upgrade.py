"""The procedure of docs/upgrading.md on three servers, while a client agent is under load."""

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.cluster.agents import Agent, Cluster, until

from . import sample_data
from .releases import CURRENT, FREQUENT_SNAPSHOTS, Release


class Load:
    """Clients that send requests without pause. Each stops at its first failure."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._stopped = threading.Event()
        self.keys: list[str] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        clients = (self._write_key, self._register, self._watch, self._resolve)
        with ThreadPoolExecutor(len(clients)) as pool:
            results = [pool.submit(self._repeat, client) for client in clients]
            try:
                yield
            finally:
                self._stopped.set()
                for result in results:
                    result.result()

    def wait_for_writes(self) -> str:
        """Wait for further writes, and return the last key."""
        count = len(self.keys)
        until(lambda: len(self.keys) > count + 10, "more writes")
        return self.keys[-1]

    def _repeat(self, client: Callable[[int], None]) -> None:
        for number in itertools.takewhile(lambda _: not self._stopped.is_set(), itertools.count()):
            client(number)

    def _request(self, method: str, path: str, body: object = None) -> bytes:
        status, _, data = self._agent.status_of(method, f"/v1/{path}", body)
        assert status == 200, (method, path, data)
        return data

    def _write_key(self, number: int) -> None:
        key = f"load/{number:08}"
        # The check-and-set fails if the write is executed twice.
        assert self._request("PUT", f"kv/{key}?cas=0", b"value").strip() == b"true"
        assert self._request("GET", f"kv/{key}?raw&consistent") == b"value"
        self.keys.append(key)

    def _register(self, number: int) -> None:
        check = {"Name": "load", "Status": ("passing", "critical")[number % 2]}
        self._request("PUT", "catalog/register", {"Node": "load", "Address": "192.0.2.2", "Check": check})

    def _watch(self, _number: int) -> None:
        index = self._agent.exchange("GET", "/v1/kv/old/lock")[1]["X-Consul-Index"]
        assert self._request("GET", f"kv/old/lock?raw&index={index}&wait=1s") == b"held"

    def _resolve(self, _number: int) -> None:
        assert b"192.0.2.1" in self._request("GET", "health/service/old")
        assert [str(record.rdata) for record in self._agent.dns("old.service.consul").rr] == ["192.0.2.1"]


def replace(server: Agent, release: Release, load: Load) -> None:
    release.start(server)
    server.wait_for_value(load.wait_for_writes(), b"value")
    until(lambda: server.http("GET", "/v1/operator/autopilot/health")["FailureTolerance"] == 1, "three healthy servers")


def compare_states(server: Agent) -> set[str] | None:
    statuses = {each["Status"] for each in server.http("PUT", "/v1/operator/state/comparison")["Servers"]}
    return None if "unknown" in statuses else statuses


def test_upgrade_and_rollback_fail_no_request(tmp_path: Path, previous: Release) -> None:
    # With so short a log, a restarted server receives a snapshot from its leader.
    flags = [*sample_data.FLAGS, FREQUENT_SNAPSHOTS, "-hcl=performance { raft_multiplier = 3 }"]
    cluster = Cluster(tmp_path, 3, clients=1, flags=flags)
    [client] = cluster.clients
    for agent in cluster.agents:
        agent.prefix = previous.prefix
    try:
        cluster.start()
        old = sample_data.write(client, "old")
        load = Load(client)
        with load.running():
            for server in [*cluster.followers(), cluster.leader()]:
                replace(server, CURRENT, load)
            sample_data.verify(client, old)
            new = sample_data.write(client, "new")
            assert until(lambda: compare_states(cluster.servers[0]), "a comparison of all servers") == {"agrees"}
            for server in [cluster.leader(), *cluster.followers()]:
                replace(server, previous, load)
        for server in cluster.servers:
            server.wait_for_value(load.keys[-1], b"value")
            assert server.http("GET", "/v1/kv/load/?keys&stale") == load.keys
            assert "Traceback" not in server.log()
        sample_data.verify(CURRENT.start(client), old | new)
        sample_data.write(client, "newer-client")
    finally:
        cluster.stop()
