"""Test with HAProxy, which finds its backends through SRV records (`server-template`), while all agents are restarted."""

import http.server
import shutil
import signal
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.agents.dns.resolvers import HOST
from tests.framework.agents import DNS_PORT, Agent, Cluster, running
from tests.framework.ports import free_port
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")

BACKEND_PORT = 9000


class BackendHandler(http.server.BaseHTTPRequestHandler):
    """HTTP handler that responds with the address of its server."""

    def do_GET(self) -> None:
        body = self.connection.getsockname()[0].encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *values: object) -> None:
        """Discard the message."""


@contextmanager
def running_backend(agent: Agent) -> Iterator[None]:
    """Run an HTTP server on the agent's address, and register it as the service `web`."""
    server = http.server.ThreadingHTTPServer((agent.address, BACKEND_PORT), BackendHandler)
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    check = {"HTTP": f"http://{agent.address}:{BACKEND_PORT}/", "Interval": "1s"}
    agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": BACKEND_PORT, "Check": check})
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()


@contextmanager
def running_haproxy(directory: Path, agents: list[Agent]) -> Iterator[str]:
    """Run HAProxy, and return its address."""
    port = free_port()
    nameservers = "\n".join(f"    nameserver {agent.name} {agent.address}:{DNS_PORT}" for agent in agents)
    config = directory / "haproxy.cfg"
    config.write_text(f"""
global
    maxconn 200
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
    retries 3
    option redispatch
resolvers agents
{nameservers}
    accepted_payload_size 4096
    resolve_retries 3
    timeout resolve 200ms
    timeout retry 200ms
    hold valid 200ms
    hold timeout 30s
    hold refused 30s
    hold other 30s
frontend front
    bind {HOST}:{port}
    default_backend web
backend web
    balance roundrobin
    server-template web 10 _web._tcp.service.consul resolvers agents init-addr none check inter 500ms
""")
    with (directory / "haproxy.log").open("wb") as log:
        process = subprocess.Popen(["haproxy", "-db", "-f", str(config)], stdout=log, stderr=log)
    try:
        yield f"{HOST}:{port}"
    finally:
        process.kill()
        process.wait()


class LoadGenerator(threading.Thread):
    """Thread that sends one request after the other and counts the responses of each backend."""

    def __init__(self, address: str) -> None:
        super().__init__(daemon=True)
        self._url = f"http://{address}/"
        self._stopped = threading.Event()
        self.responses: dict[str, int] = {}
        self.errors: list[str] = []

    def run(self) -> None:
        while not self._stopped.is_set():
            try:
                with urllib.request.urlopen(self._url, timeout=10) as response:
                    backend = response.read().decode()
                    self.responses[backend] = self.responses.get(backend, 0) + 1
            except (OSError, urllib.error.HTTPError) as error:
                self.errors.append(str(error))

    def stop(self) -> None:
        self._stopped.set()
        self.join()


def wait_for_instances(agent: Agent) -> None:
    """Wait until the agent's DNS responses contain all three instances."""
    until(lambda: len(agent.dns("_web._tcp.service.consul", "SRV").rr) == 3, f"{agent.name} to return all instances")


@pytest.mark.long
@pytest.mark.skipif(shutil.which("haproxy", path="/usr/sbin:/usr/bin:/sbin:/bin") is None, reason="haproxy is not installed")
@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGKILL])
def test_haproxy_requests_succeed_while_agents_restart(tmp_path: Path, signal_number: signal.Signals) -> None:
    with running(Cluster(tmp_path, 3, clients=3)) as cluster, ExitStack() as stack:
        for client in cluster.clients:
            stack.enter_context(running_backend(client))
        for agent in cluster.agents:
            wait_for_instances(agent)
        address = stack.enter_context(running_haproxy(tmp_path, cluster.agents))
        until(lambda: urllib.request.urlopen(f"http://{address}/", timeout=30).status == 200, "HAProxy to respond")
        load = LoadGenerator(address)
        load.start()
        until(lambda: len(load.responses) == 3, "all backends to respond")
        for agent in cluster.agents:
            agent.signal(signal_number)
            agent.wait()
            agent.start().ready()
            wait_for_instances(agent)
        load.responses.clear()
        until(lambda: len(load.responses) == 3, "all backends to respond again")
        load.stop()
        assert load.errors == []
