"""Real Envoy processes, the services behind them, and a client of the xDS stream."""

import http.client
import itertools
import json
import os
import queue
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import grpc
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DeltaDiscoveryResponse

from discovery.features.mesh.agent import XDS_PATH
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.installed_programs import find
from tests.framework.waiting import TIMEOUT_SECONDS, until

MANAGEMENT_TOKEN = "5c1b7d0e-4a5f-4f0e-9d57-1c3a8b6e2f90"
ACL = f"""-hcl=acl {{ enabled = true default_policy = "deny"
    tokens {{ initial_management = "{MANAGEMENT_TOKEN}" agent = "{MANAGEMENT_TOKEN}" }} }}"""
REFUSED = "connection closed"
_ports = itertools.count(24000)


def new_port() -> int:
    return next(_ports)


def request(connection: http.client.HTTPConnection, path: str = "/", method: str = "GET", **headers: str) -> str:
    """Return the body of a successful response, the status of any other one, or `REFUSED`."""
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        body = response.read().decode()
    except ConnectionError:
        # Otherwise a connection that failed while it connected or sent would reject all further requests.
        connection.close()
        return REFUSED
    return body if response.status == 200 else str(response.status)


class Mesh(ExitStack):
    """Services and proxies on the address of one agent."""

    def __init__(self, agent: Agent) -> None:
        super().__init__()
        self.agent = agent
        self.admin_ports: dict[str, int] = {}
        self.public_ports: dict[str, int] = {}

    def api(self, method: str, path: str, body: object = None) -> Any:
        status, _, data = self.agent.status_of(method, f"/v1/{path}{'&' if '?' in path else '?'}token={MANAGEMENT_TOKEN}", body)
        if status != 200:
            raise ValueError(f"{path}: {status} {data.decode()}")
        return json.loads(data or "null")

    def write(self, kind: str, name: str, **fields: object) -> None:
        assert self.api("PUT", "config", {"Kind": kind, "Name": name, **fields})

    @contextmanager
    def entry(self, kind: str, name: str, **fields: object) -> Iterator[None]:
        self.write(kind, name, **fields)
        try:
            yield
        finally:
            self.api("DELETE", f"config/{kind}/{name}")

    def create_token(self, service: str) -> str:
        return self.api("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": service}]})["SecretID"]

    def upstream(self, name: str, port: int, **fields: object) -> dict:
        return {"DestinationName": name, "LocalBindAddress": self.agent.address, "LocalBindPort": port, **fields}

    def add_service(self, service_id: str, **proxy: object) -> None:
        """Start and register a service with a sidecar. The ID `api-v1` stands for the version `v1` of `api`."""
        name, _, version = service_id.partition("-")
        sidecar = {
            "Address": self.agent.address,
            "Port": self.public_ports.setdefault(service_id, new_port()),
            "Check": {"CheckID": service_id, "TTL": "1h"},
            "Proxy": proxy,
        }
        service = {"ID": service_id, "Name": name, "Port": self.start_http_server(service_id), "Meta": {"version": version}}
        self.api("PUT", "agent/service/register", {**service, "Connect": {"SidecarService": sidecar}})
        self.api("PUT", f"agent/check/pass/{service_id}")

    def start_http_server(self, text: str) -> int:
        """Start an HTTP server that responds with `text`, the path and the header `Echo`. Return its port.

        For the path `/caller`, it adds the header with the caller's certificate instead.
        """

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            wbufsize = -1

            def do_GET(self) -> None:
                header = "X-Forwarded-Client-Cert" if self.path == "/caller" else "Echo"
                body = f"{text}{self.path.rstrip('/')}{self.headers.get(header, '')}".encode()
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

        server = self.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        self.callback(server.shutdown)
        return server.server_port

    def command(self, *flags: str, proxy: str = "envoy") -> list[str]:
        return [*self.agent.program, "connect", proxy, f"-http-addr={self.agent.address}:{HTTP_PORT}", *flags]

    def start_envoy(self, name: str, *flags: str, **environment: str) -> subprocess.Popen[bytes]:
        self.admin_ports[name] = new_port()
        flags += (f"-envoy-binary={find('envoy')}", f"-admin-bind={self.agent.address}:{self.admin_ports[name]}")
        with self.agent.log_file.with_name(f"envoy-{name}.log").open("ab") as log:
            command = self.command(*flags, "--", "--concurrency", "1", "--file-flush-interval-msec", "100")
            process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | environment)
        self.callback(self.enter_context(process).kill)
        return process

    def read_stat(self, proxy: str, name: str) -> int:
        return int(self.get(self.admin_ports[proxy], f"/stats?filter=^{name}$").split()[-1])

    def connect(self, port: int) -> closing[http.client.HTTPConnection]:
        return closing(http.client.HTTPConnection(self.agent.address, port, timeout=TIMEOUT_SECONDS))

    def get(self, port: int, path: str = "/", method: str = "GET", **headers: str) -> str:
        with self.connect(port) as connection:
            return request(connection, path, method, **headers)

    def expect(self, expected: str, port: int, path: str = "/", **headers: str) -> None:
        """Wait until a new connection has this result."""

        def has_result() -> bool:
            if (result := self.get(port, path, **headers)) != expected:
                raise ValueError(result)
            return True

        until(has_result, f"the result {expected!r}")


@contextmanager
def subscribe(agent: Agent, proxy_id: str, kind: str, token: str = "") -> Iterator[tuple[queue.Queue, Iterator]]:
    """Open a stream with the client of the gRPC project. Yield the queue for further requests, and the responses."""
    requests: queue.Queue = queue.Queue()
    requests.put(DeltaDiscoveryRequest(node={"id": proxy_id}, type_url=kind, resource_names_subscribe=["*"]))
    with grpc.insecure_channel(f"{agent.address}:8502", [("grpc.enable_http_proxy", 0), ("grpc.http2.bdp_probe", 0)]) as channel:
        call = channel.stream_stream(XDS_PATH, DeltaDiscoveryRequest.SerializeToString, DeltaDiscoveryResponse.FromString)
        try:
            yield requests, call(iter(requests.get, None), timeout=TIMEOUT_SECONDS, metadata=[("x-consul-token", token)])
        finally:
            requests.put(None)


def add_external(mesh: Mesh, service_id: str, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1") -> None:
    """Start a server on a node without an agent. It responds with its ID and the path, and on `/headers` with those."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        wbufsize = -1

        def do_GET(self) -> None:
            headers = {name.lower(): value for name, value in self.headers.items()}
            body = (json.dumps(headers) if self.path == "/headers" else f"{service_id}{self.path.rstrip('/')}").encode()
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    server = mesh.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
    mesh.callback(server.shutdown)
    name, _, version = service_id.partition("-")
    service = {"ID": service_id, "Service": name, "Address": host, "Port": server.server_port, "Meta": {"version": version}}
    mesh.api("PUT", "catalog/register", {"Node": "outside", "Address": "127.0.0.1", "Service": service})
