"""Services with built-in proxies, each proxy in its own process."""

import contextlib
import itertools
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from discovery.tls_contexts import load_key_pair
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.waiting import TIMEOUT_SECONDS, until

DISCOVERY = (sys.executable, "-m", "discovery")
ECHO_PORT = 8080
_ports = itertools.count(10000)


class _Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            while data := self.request.recv(65536):
                self.request.sendall(data)
            self.request.sendall(b"end")


class _EchoServer(socketserver.ThreadingTCPServer):
    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = 128


class Proxy(NamedTuple):
    process: subprocess.Popen[bytes]
    log_file: Path

    def wait_for_log(self, text: str, count: int = 1) -> None:
        until(lambda: self.log_file.read_text().count(text) >= count, f"{text!r} in {self.log_file}", 2 * TIMEOUT_SECONDS)


def fresh_port() -> int:
    return next(_ports)


def echoes(connection: socket.socket) -> bool:
    connection.sendall(b"x")
    return connection.recv(1) == b"x"


class Host:
    """Agent with an echo service and proxies on its address. `stack` stops them."""

    def __init__(self, agent: Agent, stack: contextlib.ExitStack, token: str = "") -> None:
        self.agent = agent
        self._stack = stack
        self._token = token
        server = stack.enter_context(_EchoServer((agent.address, ECHO_PORT), _Echo))
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(server.shutdown)

    def http(self, method: str, path: str, body: object = None) -> Any:
        return self.agent.http(method, f"/v1/{path}{'&' if '?' in path else '?'}token={self._token}", body)

    def register(self, name: str, upstreams: dict[str, int] | None = None, **proxy: object) -> int:
        """Register the echo service under a name, and return the port of its sidecar."""
        address, port = self.agent.address, fresh_port()
        listeners = [
            {"DestinationName": upstream, "LocalBindAddress": address, "LocalBindPort": local_port}
            for upstream, local_port in (upstreams or {}).items()
        ]
        sidecar = {"Address": address, "Port": port, "Proxy": {"LocalServiceAddress": address, "Upstreams": listeners, **proxy}}
        self.http("PUT", "agent/service/register", {"Name": name, "Port": ECHO_PORT, "Connect": {"SidecarService": sidecar}})
        return port

    def start_proxy(self, *flags: str, program: Sequence[str] = DISCOVERY) -> Proxy:
        log_file = self.agent.log_file.with_name(f"proxy-{fresh_port()}.log")
        command = [*program, "connect", "proxy", f"-http-addr={self.agent.address}:{HTTP_PORT}", *flags]
        with log_file.open("wb") as log:
            process = self._stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self._stack.callback(process.kill)
        return Proxy(process, log_file)

    def set_intention(self, source: str, destination: str, **fields: object) -> None:
        """Write an intention. Without `fields`, delete it."""
        self.http("PUT" if fields else "DELETE", f"connect/intentions/exact?source={source}&destination={destination}", fields)

    def authorizes(self, source: str, destination: str) -> bool:
        body = {"Target": destination, "ClientCertURI": f"spiffe://any.consul/ns/default/dc/dc1/svc/{source}"}
        return bool(self.http("POST", "agent/connect/authorize", body)["Authorized"])

    def connect(self, port: int) -> socket.socket:
        return socket.create_connection((self.agent.address, port), TIMEOUT_SECONDS)

    def reaches(self, port: int) -> bool:
        """Return whether a new connection reaches the echo service. Raises `OSError` if no proxy listens."""
        with self.connect(port) as connection:
            try:
                return echoes(connection)
            except ConnectionError:
                return False

    def wait_until_allowed(self, port: int) -> None:
        until(lambda: self.reaches(port), f"port {port} to reach the service")

    def wait_until_denied(self, port: int) -> None:
        until(lambda: not self.reaches(port), f"port {port} to be denied")


@contextlib.contextmanager
def always(condition: Callable[[], bool]) -> Iterator[None]:
    """Check a condition continuously while the block runs, and once after it."""
    ended = threading.Event()

    def check() -> None:
        while not ended.wait(0.01):
            assert condition()
        assert condition()

    with ThreadPoolExecutor() as threads:
        result = threads.submit(check)
        try:
            yield
        finally:
            ended.set()
        result.result()


def create_context(host: Host, service: str = "") -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cadata=host.http("GET", "connect/ca/roots?pem=true").decode())
    if service:
        leaf = host.http("GET", f"agent/connect/ca/leaf/{service}")
        load_key_pair(context, leaf["CertPEM"], leaf["PrivateKeyPEM"])
    return context
