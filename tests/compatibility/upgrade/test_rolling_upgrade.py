"""The procedure of docs/operations/upgrade.md with mTLS, encrypted gossip and ACLs, while client agents are under load.

Three servers and then a client agent are upgraded, and rolled back in the same order. A second client agent keeps its release.
The leader is upgraded last and rolled back first, so each release leads followers of the other one.
"""

import base64
import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.operations.state_comparison import compare_states
from tests.framework.waiting import until

from . import judged_writes, sample_data
from .releases import CURRENT, FREQUENT_SNAPSHOTS, Release

GOSSIP_KEY = base64.b64encode(bytes(range(32))).decode()
RULES = """
key_prefix "load/" { policy = "write" }
key "old/lock" { policy = "read" }
node_prefix "load-" { policy = "write" }
node "old" { policy = "read" }
service "old" { policy = "read" }
"""


class Load:
    """Clients that send requests without pause, over HTTP with `token`. Each stops at its first failure."""

    def __init__(self, agent: Agent, token: str, *, has_judged_writes: bool) -> None:
        self.has_judged_writes = has_judged_writes
        self._agent = agent
        self._token = token
        self._stopped = threading.Event()
        self.prefix = f"load/{agent.name}/"
        self.keys: list[str] = []
        self.outcomes: list[object] = []
        """Statuses and errors of each round of `judged_writes`."""

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        clients = [self._write_key, self._register, self._watch, self._resolve]
        clients += [self._write_judged] if self.has_judged_writes else []
        with ThreadPoolExecutor(len(clients)) as pool:
            results = [pool.submit(self._repeat, client) for client in clients]
            try:
                yield
            finally:
                self._stopped.set()
                for result in results:
                    result.result()

    def name_round(self, number: int) -> str:
        return f"judged-{self._agent.name}-{number}"

    def wait_for_round(self) -> str:
        """Wait for a whole further round of `judged_writes`, and return its name."""
        number = len(self.outcomes) + 1
        until(lambda: len(self.outcomes) > number, "another round of writes")
        return self.name_round(number)

    def wait_for_writes(self) -> str:
        """Wait for further writes, and return the last key."""
        count = len(self.keys)
        until(lambda: len(self.keys) > count + 10, "more writes")
        return self.keys[-1]

    def _repeat(self, client: Callable[[int], None]) -> None:
        for number in itertools.takewhile(lambda _: not self._stopped.is_set(), itertools.count()):
            client(number)

    def _request(self, method: str, path: str, body: object = None, *, expected: int = 200) -> bytes:
        status, _, data = self._agent.status_of(method, f"/v1/{path}{'&' if '?' in path else '?'}token={self._token}", body)
        assert status == expected, (self._agent.name, method, path, data)
        return data

    def _write_key(self, number: int) -> None:
        key = f"{self.prefix}{number:08}"
        # The check-and-set fails if the write is executed twice.
        assert self._request("PUT", f"kv/{key}?cas=0", b"value").strip() == b"true"
        assert self._request("GET", f"kv/{key}?raw&consistent") == b"value"
        self.keys.append(key)

    def _register(self, number: int) -> None:
        check = {"Name": "load", "Status": ("passing", "critical")[number % 2]}
        self._request("PUT", "catalog/register", {"Node": f"load-{self._agent.name}", "Address": "192.0.2.2", "Check": check})

    def _write_judged(self, number: int) -> None:
        self.outcomes.append(judged_writes.send_all(self._agent, self.name_round(number)))

    def _watch(self, _number: int) -> None:
        index = self._agent.exchange("GET", "/v1/kv/old/lock")[1]["X-Consul-Index"]
        assert self._request("GET", f"kv/old/lock?raw&index={index}&wait=1s") == b"held"
        self._request("GET", "kv/old/binary", expected=403)

    def _resolve(self, _number: int) -> None:
        assert b"192.0.2.1" in self._request("GET", "health/service/old")
        assert [str(record.rdata) for record in self._agent.dns("old.service.consul").rr] == ["192.0.2.1"]


def replace(server: Agent, release: Release, loads: Sequence[Load], servers: Sequence[Agent]) -> None:
    release.start(server)
    for load in loads:
        server.wait_for_value(load.wait_for_writes(), b"value")
    until(lambda: server.http("GET", "/v1/operator/autopilot/health")["FailureTolerance"] == 1, "three healthy servers")
    if not loads[0].has_judged_writes:
        return
    # Only servers of the same release compare their digests, and a snapshot from the leader would later hide a difference.
    name, key = loads[0].wait_for_round(), loads[0].wait_for_writes()
    for each in (server, *servers):
        each.wait_for_value(key, b"value")
        assert judged_writes.read_own_state(each, name) == judged_writes.read_own_state(server, name)


def require_tls(agent: Agent, ca: Ca, role: str) -> None:
    certificate, key = ca.issue(agent.name, f"{role}.dc1.consul")
    files = f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}"'
    verify = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
    agent.flags = (*agent.flags, f"-hcl=tls {{ internal_rpc {{ {files} {verify} }} }}", f"-encrypt={GOSSIP_KEY}")


@pytest.mark.long
@pytest.mark.parametrize("has_judged_writes", [False, True])
def test_upgrade_and_rollback_fail_no_request(tmp_path: Path, previous: Release, has_judged_writes: bool) -> None:
    # With so short a log, a restarted server receives a snapshot from its leader.
    flags = [*sample_data.FLAGS, FREQUENT_SNAPSHOTS, "-hcl=performance { raft_multiplier = 3 }"]
    cluster, ca = Cluster(tmp_path, 3, clients=2, flags=flags), Ca(tmp_path)
    older, newer = cluster.clients
    for agent in cluster.agents:
        agent.prefix = previous.prefix
        require_tls(agent, ca, "server" if agent in cluster.servers else "client")
    with running(cluster):
        assert all("TLS-Outgoing: true, TLS-Incoming: true" in agent.log() for agent in cluster.agents)
        old = sample_data.write(newer, "old")
        policy = older.http("PUT", "/v1/acl/policy", {"Name": "load", "Rules": RULES})
        token = older.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
        loads = [Load(client, token, has_judged_writes=has_judged_writes) for client in (older, newer)]
        with loads[0].running():
            for server in [*cluster.followers(), cluster.leader()]:
                replace(server, CURRENT, loads[:1], cluster.servers)
            sample_data.verify(older, old, local=False)
            sample_data.verify(CURRENT.start(newer), old)
            new = sample_data.write(newer, "new")
            assert until(lambda: compare_states(cluster.servers[0]), "a comparison of all servers") == {"agrees"}
            with loads[1].running():
                for server in [cluster.leader(), *cluster.followers()]:
                    replace(server, previous, loads, cluster.servers)
            assert until(lambda: compare_states(cluster.servers[0]), "a comparison of all servers") == {"agrees"}
            sample_data.verify(newer, old | new)
            sample_data.write(newer, "newer-client")
            sample_data.verify(previous.start(newer), old | new)
        for server, load in itertools.product(cluster.servers, loads):
            server.wait_for_value(load.keys[-1], b"value")
            assert server.http("GET", f"/v1/kv/{load.prefix}?keys&stale") == load.keys
        assert len({outcome for load in loads for outcome in load.outcomes}) == int(has_judged_writes)
        assert [agent.name for agent in cluster.agents if "Traceback" in agent.log()] == []
