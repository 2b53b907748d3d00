"""Proxies and services on the hosts of a virtual network, each with a token that has only the permissions it needs."""

import http.client
import re
import socket
import ssl
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from discovery.features.mesh.ca.certificates import create_signing_request
from discovery.features.mesh.ca.identity import service_uri
from tests.framework.agents import Agent
from tests.framework.features.mesh.envoy import REFUSED, Mesh, new_port, request
from tests.framework.installed_programs import find
from tests.framework.namespaces import as_user, moved_into
from tests.framework.network import Network
from tests.framework.waiting import TIMEOUT_SECONDS, until

APPLICATION_USER = 1002
"""User of all clients and services. Envoy runs as root."""
SIDECAR_PORT = 20000
INTENTIONS = "service-intentions"
FLAGS = ("-grpc-port=8502", "-hcl=connect { enabled = true }")
READ_NODES = 'node_prefix "" { policy = "read" }'
READ_SERVICES = 'service_prefix "" { policy = "read" }'


def grant(access: str, *services: str) -> str:
    return "\n".join(f'service "{name}" {{ policy = "{access}" }}' for name in services)


def allow(*sources: str) -> list[dict[str, str]]:
    return [{"Name": name, "Action": "allow"} for name in sources]


def format_ipv6(host: int) -> str:
    return f"fd77::{host + 1}"


def wait_for(expected: str, call: Callable[[], str], timeout: float = TIMEOUT_SECONDS) -> None:
    def has_result() -> bool:
        if (result := call()) != expected:
            raise ValueError(result)
        return True

    until(has_result, f"the result {expected!r}", timeout)


@contextmanager
def repeating(*calls: Callable[[], str]) -> Iterator[Counter[str]]:
    """Repeat each call in a thread until the block has ended, and 20 times after that. Yield the counts of the results."""
    stop, results = threading.Event(), Counter[str]()

    def repeat(call: Callable[[], str]) -> list[str]:
        seen = []
        while not stop.wait(0.01):
            seen.append(call())
        return seen + [call() for _ in range(20)]

    with ThreadPoolExecutor(len(calls)) as threads:
        futures = [threads.submit(repeat, call) for call in calls]
        try:
            yield results
        finally:
            stop.set()
        for future in futures:
            results.update(future.result())


def create_root_settings() -> dict[str, object]:
    """Return a configuration of the CA that rotates its root."""
    return {"Provider": "consul", "Config": {"PrivateKey": create_signing_request(service_uri("a.consul", "dc1", "any"))[1]}}


class Server(ThreadingHTTPServer):
    """HTTP server on all addresses. It responds with its name, the path, and the caller that a proxy has reported."""

    address_family = socket.AF_INET6

    def __init__(self, name: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.responses: list[str] = []
        responses = self.responses

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            wbufsize = -1

            def handle(self) -> None:
                with suppress(OSError):
                    super().handle()

            def do_GET(self) -> None:
                callers = re.findall(r"URI=[^;,]*/svc/([\w-]+)", self.headers.get("X-Forwarded-Client-Cert", ""))
                responses.append(body := " ".join([name, self.path, *callers[-1:]]))
                self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())

        super().__init__(("::", port), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=self.serve_forever, args=(0.1,), daemon=True).start()

    def server_bind(self) -> None:
        # The base class would also query DNS for the name of the host.
        self.socket.bind(self.server_address)

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class HostedMesh(Mesh):
    """Services and proxies that one client agent manages. They run on any host of the network."""

    def __init__(self, agent: Agent, hosts: Network) -> None:
        super().__init__(agent)
        self.hosts = hosts
        self.servers: dict[str, Server] = {}
        self._proxy_hosts: dict[str, int] = {}

    @contextmanager
    def on(self, host: int) -> Iterator[None]:
        """Let the sockets of the block belong to an application on this host."""
        with moved_into(self.hosts.path(host)), as_user(APPLICATION_USER):
            yield

    def create_policy_token(self, name: str, *rules: str) -> str:
        self.api("PUT", "acl/policy", {"Name": name, "Rules": "\n".join(rules)})
        return self.api("PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"]

    def serve(self, host: int, name: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        with self.on(host):
            self.servers[name] = self.enter_context(Server(name, port, tls))

    def add_pod(self, host: int, name: str, token: str, **proxy: object) -> None:
        """Start and register a service on port 8080 of a host, and its sidecar."""
        self.serve(host, name, 8080)
        address = self.hosts.addresses[host]
        sidecar = {"Address": address, "Port": SIDECAR_PORT, "Check": {"CheckID": name, "TTL": "1h"}, "Proxy": proxy}
        service = {"Name": name, "Address": address, "Port": 8080, "Connect": {"SidecarService": sidecar}}
        self.api("PUT", "agent/service/register", service)
        self.api("PUT", f"agent/check/pass/{name}")
        self.run_envoy(host, name, f"-sidecar-for={name}", f"-token={token}")

    def run_envoy(self, host: int, name: str, *flags: str, prefix: tuple[str, ...] = ()) -> None:
        self._proxy_hosts[name], self.admin_ports[name] = host, new_port()
        flags += (f"-envoy-binary={find('envoy')}", f"-admin-bind=127.0.0.1:{self.admin_ports[name]}", "--", "--concurrency", "1")
        with self.agent.log_file.with_name(f"envoy-{name}.log").open("wb") as log:
            process = subprocess.Popen([*self.hosts.prefix(host), *prefix, *self.command(*flags)], stdout=log, stderr=log)
        self.callback(self.enter_context(process).kill)

    def redirect(self, host: int, *flags: str) -> None:
        command = self.command("-proxy-uid=0", f"-netns={self.hosts.path(host)}", *flags, proxy="redirect-traffic")
        subprocess.run(command, check=True)

    def call(
        self, host: int, address: str, port: int, path: str = "/", tls: tuple[ssl.SSLContext, str] | None = None, **headers: str
    ) -> str:
        """Send a request from a host on a new connection, and return what `request` does. `tls` includes the server name."""
        with closing(http.client.HTTPConnection(address, port, timeout=TIMEOUT_SECONDS)) as connection:
            try:
                with self.on(host):
                    connection.connect()
                if tls:
                    connection.sock = tls[0].wrap_socket(connection.sock, server_hostname=tls[1] or None)
                return request(connection, path, "GET", **headers)
            except ConnectionError, ssl.SSLError, http.client.BadStatusLine:
                return REFUSED

    def read_admin(self, proxy: str, path: str) -> str:
        return self.call(self._proxy_hosts[proxy], "127.0.0.1", self.admin_ports[proxy], path)

    def wait_for_proxies(self) -> None:
        for proxy in self._proxy_hosts:
            try:
                wait_for("LIVE\n", partial(self.read_admin, proxy, "/ready"), 60)
            except AssertionError as error:
                error.add_note(f"{proxy}: {self.agent.log_file.with_name(f'envoy-{proxy}.log').read_text()[-1000:]}")
                raise

    def list_leaf_serials(self, proxy: str) -> set[str]:
        return set(re.findall(r'"cert_chain": \[\s*\{[^}]*?"serial_number": "(\w+)"', self.read_admin(proxy, "/certs")))

    def format_sni(self, service: str, datacenter: str = "dc1") -> str:
        return f"{service}.default.{datacenter}.internal.{self.api('GET', 'connect/ca/roots')['TrustDomain']}"

    def create_context(self, service: str = "") -> ssl.SSLContext:
        """Return the context of a client that accepts any server. It has the certificate of `service`, or none."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if service:
            leaf, file = self.api("GET", f"agent/connect/ca/leaf/{service}"), self.agent.log_file.with_name(f"{service}.pem")
            file.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
            context.load_cert_chain(file)
        return context

    @contextmanager
    def unreached(self, *services: str) -> Iterator[None]:
        """Fail if one of the services receives a request during the block."""
        before = {name: list(self.servers[name].responses) for name in services}
        yield
        assert {name: self.servers[name].responses for name in services} == before

    def check_log(self) -> None:
        log = self.agent.log()
        assert [text for text in ("proxy rejected", "Traceback", "PRIVATE KEY") if text in log] == []
