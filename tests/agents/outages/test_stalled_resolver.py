"""Real agents with a slow system resolver. Each has its own `resolv.conf` and hosts file in a mount namespace."""

import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingUDPServer
from typing import Any

import psutil
import pytest
from dnslib import QTYPE, RR, A, DNSRecord

from tests.framework.agents import HTTP_PORT, Agent, Cluster, fresh_address, running
from tests.framework.waiting import until
from tests.framework.workloads.stall_observers import DURATIONS, run_applications

pytestmark = pytest.mark.processes("real clock")
LOOKUP_TIMEOUT = "the system resolver did not respond in time"
_MOUNT = 'mount --bind "$0.resolv" /etc/resolv.conf; mount --bind "$0.hosts" /etc/hosts; exec "$@"'


@pytest.fixture(scope="module", autouse=True)
def require_mount_namespaces() -> None:
    if os.getuid() != 0 or subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("a separate resolv.conf needs root and a mount namespace")


class NameServer(ThreadingUDPServer):
    """Server that resolves every name to `target` in 20 ms. Names that start with `slow` also wait for `responding`."""

    def __init__(self, target: str) -> None:
        self.address = fresh_address()
        self.target = target
        self.responding = threading.Event()
        self.names: set[str] = set()
        super().__init__((self.address, 53), _QueryHandler)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)


class _QueryHandler(BaseRequestHandler):
    server: NameServer

    def handle(self) -> None:
        reply = DNSRecord.parse(self.request[0]).reply()
        name = str(reply.q.qname)
        self.server.names.add(name)
        if name.startswith("slow"):
            self.server.responding.wait()
        time.sleep(0.02)
        if reply.q.qtype == QTYPE.A:
            reply.add_answer(RR(name, rdata=A(self.server.target)))
        self.server.socket.sendto(reply.pack(), self.client_address)


@contextmanager
def run_name_server(target: Agent) -> Iterator[NameServer]:
    with NameServer(target.address) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.responding.set()
            server.shutdown()


def use_name_servers(agent: Agent, *addresses: str, options: str = "") -> None:
    lines = [*(f"nameserver {address}" for address in addresses), f"options {options}", ""]
    Path(f"{agent.data_dir}.resolv").write_text("\n".join(lines))
    Path(f"{agent.data_dir}.hosts").write_text(f"{agent.address} localhost listed.test\n")
    agent.prefix = ["unshare", "--mount", "sh", "-ec", _MOUNT, str(agent.data_dir)]


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    created = Agent(tmp_path, "agent", "-dev", "-hcl=leave_on_terminate = true")
    yield created
    created.kill()


def http_check(host: str) -> dict[str, str]:
    return {"HTTP": f"http://{host}:{HTTP_PORT}/v1/status/leader"}


def register(agent: Agent, service: str, checks: list[dict[str, str]], **common: str) -> list[str]:
    """Register checks that run only on demand unless `common` has an interval. Return their IDs."""
    defaults = {"Interval": "100000h", "Status": "warning"}
    definitions = [defaults | check | common | {"CheckID": f"{service}-{number}"} for number, check in enumerate(checks)]
    agent.http("PUT", "/v1/agent/service/register", {"Name": service, "Checks": definitions})
    return [definition["CheckID"] for definition in definitions]


def run_together(agent: Agent, ids: list[str]) -> list[Mapping[str, Any]]:
    with ThreadPoolExecutor(len(ids)) as threads:
        return list(threads.map(lambda check_id: agent.http("PUT", f"/v1/agent/check/run/{check_id}", timeout=60), ids))


def assert_passing(agent: Agent, ids: list[str]) -> None:
    assert [run for run in run_together(agent, ids) if run["Status"] != "passing"] == []


def read_statuses(agent: Agent, ids: list[str]) -> set[str]:
    checks = agent.http("GET", "/v1/agent/checks")
    return {checks[check_id]["Status"] for check_id in ids}


def test_checks_pass_if_the_agent_is_its_own_name_server(agent: Agent) -> None:
    with run_name_server(agent) as recursor:
        use_name_servers(agent, agent.address)
        agent.flags += ("-dns-port=53", f"-recursor={recursor.address}")
        agent.start().ready()
        assert_passing(agent, register(agent, "web", [http_check(f"host{number}.test") for number in range(30)]))


def test_checks_pass_if_the_first_name_server_is_silent(agent: Agent) -> None:
    with run_name_server(agent) as silent, run_name_server(agent) as healthy:
        healthy.responding.set()
        use_name_servers(agent, silent.address, healthy.address, options="timeout:2")
        agent.start().ready()
        hosts = ["slow.test"] * 10 + [f"slow{number}.test" for number in range(20)]
        assert_passing(agent, register(agent, "web", list(map(http_check, hosts))))


def test_silent_names_fail_only_their_own_checks(agent: Agent) -> None:
    with run_name_server(agent) as server:
        use_name_servers(agent, server.address, options="timeout:30 attempts:5")
        agent.start().ready()
        healthy = register(agent, "healthy", list(map(http_check, ["localhost", "listed.test", "fast.test", agent.address])))
        checks = [http_check("slow.test"), *({kind: f"slow-{kind}.test:1"} for kind in ("TCP", "UDP", "GRPC", "H2PING"))]
        for run in run_together(agent, register(agent, "few", checks, Timeout="500ms")):
            assert run["Published"] == "critical"
            assert LOOKUP_TIMEOUT in run["Output"]
        assert_passing(agent, healthy)

        for service in range(5):
            checks = [http_check(f"slow{service}-{number}.test") for number in range(100)]
            register(agent, f"many{service}", checks, Interval="1s")
        until(lambda: len(server.names) > 64, "the lookups to occupy their threads")
        assert_passing(agent, healthy + register(agent, "new", [http_check("fast.example.test")]))
        assert agent.process is not None
        assert psutil.Process(agent.process.pid).num_threads() < 250
        agent.signal(signal.SIGTERM)
        assert agent.wait() == 0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, NameServer]]:
    created = Cluster(tmp_path_factory.mktemp("resolver"), 3, clients=1)
    with run_name_server(created.servers[0]) as server:
        for member in created.agents:
            use_name_servers(member, server.address)
        with running(created):
            yield created, server


@pytest.mark.parametrize("seconds", DURATIONS)
@pytest.mark.parametrize("role", ["client", "server"])
def test_stalled_resolver_leaves_services_and_locks_alone(cluster: tuple[Cluster, NameServer], role: str, seconds: int) -> None:
    agents, server = cluster
    victim = agents.clients[0] if role == "client" else agents.leader()
    server.responding.set()
    with run_applications(victim, agents.followers()[0]) as applications:
        checks = [http_check(f"slow{number}.test") for number in range(250 if seconds else 20)]
        named = register(victim, "named", checks, Interval="5s" if seconds else "1s", Timeout="2s")
        local = register(victim, "local", [http_check("localhost"), http_check("listed.test")])
        until(lambda: read_statuses(victim, named) == {"passing"}, "the names to resolve", 90)
        server.responding.clear()
        applications.verify_stall(seconds)
        until(lambda: read_statuses(victim, named) == {"critical"}, "the checks of silent names to fail")
        assert_passing(victim, local)
        server.responding.set()
        applications.verify_recovery()
        until(lambda: read_statuses(victim, named) == {"passing"}, "the names to resolve again", 90)
        victim.http("PUT", "/v1/agent/service/deregister/named")
