"""A server and a client agent with access control lists in one process, and the clients that use and watch them."""

import asyncio
import contextlib
import json
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from dnslib import RCODE, DNSRecord

from discovery.__main__ import load_schema
from discovery.config.load import Sources, load
from discovery.daemon.agent import Agent
from discovery.features import FEATURES
from discovery.model.records import HealthCheck
from discovery.telemetry import Logs
from tests.cluster.agents import DNS_PORT, HTTP_PORT, fresh_address

ROOT_TOKEN: Final = "00000000-0000-4000-8000-000000000001"
_READ_TOKEN: Final = "00000000-0000-4000-8000-000000000002"
_AGENT_TOKEN: Final = "00000000-0000-4000-8000-000000000003"
_POLICIES: Final = {
    "read": 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }',
    "agent": 'node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }',
    "register": 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }',
}
_TARGET_PORT: Final = 9998
_RETRY_SECONDS: Final = 0.5
_MAX_WAIT_SECONDS: Final = 300.0


class Response(NamedTuple):
    status: int
    head: str
    body: bytes


class Node:
    """One agent, which can be started again with the same data. `definitions` is the content of its file of services."""

    def __init__(self, folder: Path, name: str, logs: Logs, config: dict[str, object]) -> None:
        self.name = name
        self.address = fresh_address()
        self.definitions: dict[str, object] = {}
        self.agent: Agent | None = None
        self._logs = logs
        self._file = folder / f"{name}.json"
        self._config = config | {
            "data_dir": str(folder / name),
            "bind_addr": self.address,
            "client_addr": self.address,
            "ports": {"serf_wan": -1},
            "disable_coordinates": True,
            "log_level": "info",
        }

    def write_config(self) -> None:
        self._file.write_text(json.dumps({**self._config, "node_name": self.name, **self.definitions}))

    async def start(self) -> None:
        self.write_config()
        sources = Sources(paths=(self._file,))
        agent = Agent(load_schema(), sources, load(FEATURES, sources), self._logs)
        await agent.start()
        self.agent = agent

    async def stop(self) -> None:
        """Stop the agent without leaving the cluster."""
        agent, self.agent = self.agent, None
        if agent is not None:
            await agent.stop()

    def list_checks(self) -> list[HealthCheck]:
        """Return the checks of the agent. Its API would need a server for the token."""
        assert self.agent is not None
        return list(self.agent.local.checks().values())

    def list_check_ids(self) -> list[tuple[str, str]]:
        return [(check.check_id, check.service_id) for check in self.list_checks()]

    async def request(self, method: str, path: str, body: object = None, token: str = ROOT_TOKEN) -> Response:
        """Send an HTTP request. Raises `OSError` if the agent does not run."""
        data = b"" if body is None else json.dumps(body).encode()
        head = f"{method} {path} HTTP/1.0\r\nX-Consul-Token: {token}\r\nContent-Length: {len(data)}\r\n\r\n"
        reader, writer = await asyncio.open_connection(self.address, HTTP_PORT)
        with contextlib.closing(writer):
            writer.write(head.encode() + data)
            received, _, content = (await reader.read()).partition(b"\r\n\r\n")
        if not received:
            raise ConnectionResetError
        return Response(int(received.split()[1]), received.decode().lower(), content)

    async def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request that must succeed, and return the decoded response."""
        response = await self.request(method, path, body)
        assert response.status == 200, f"{method} {path} on {self.name}: {response}"
        return json.loads(response.body or "null")

    async def wait_for(self, path: str, condition: Callable[[Any], object]) -> None:
        for _ in range(int(_MAX_WAIT_SECONDS / _RETRY_SECONDS)):
            response = await self.request("GET", path)
            if response.status == 200 and condition(json.loads(response.body)):
                return
            await asyncio.sleep(_RETRY_SECONDS)
        raise AssertionError(f"waited {_MAX_WAIT_SECONDS:g} s for {path} on {self.name}; last response: {response}")

    async def look_up_http(self, service: str) -> set[int]:
        """Return the ports of the healthy instances."""
        return _list_ports(await self.call("GET", f"/v1/health/service/{service}?passing"))

    async def look_up_dns(self, service: str) -> set[int]:
        """Return the ports of the healthy instances."""
        query = DNSRecord.question(f"{service}.service.consul", "SRV").pack()
        reader, writer = await asyncio.open_connection(self.address, DNS_PORT)
        with contextlib.closing(writer):
            writer.write(len(query).to_bytes(2) + query)
            response = DNSRecord.parse(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
        assert response.header.rcode in (RCODE.NOERROR, RCODE.NXDOMAIN), response
        return {record.rdata.port for record in response.rr}

    async def watch(self, service: str, report: Callable[[set[int]], None]) -> None:
        """Report the ports of the healthy instances after every change, also across restarts, until cancelled."""
        index = "0"
        while True:
            try:
                response = await self.request("GET", f"/v1/health/service/{service}?passing&index={index}")
            except OSError:
                response = None
            if response is None or response.status != 200:
                index = "0"
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            previous, index = index, response.head.split("x-consul-index:")[1].split()[0]
            if index != previous:
                report(_list_ports(json.loads(response.body)))


def _list_ports(entries: list[dict[str, Any]]) -> set[int]:
    return {entry["Service"]["Port"] for entry in entries}


class _Responder(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        self._transport.close()


class Target:
    """Port that TCP and HTTP checks can reach while it is up."""

    def __init__(self) -> None:
        self._host = fresh_address()
        self.address = f"{self._host}:{_TARGET_PORT}"
        self._server: asyncio.Server | None = None

    async def set_up(self, is_up: bool) -> None:
        if is_up and self._server is None:
            listener = socket.create_server((self._host, _TARGET_PORT))
            self._server = await asyncio.get_running_loop().create_server(_Responder, sock=listener)
        elif not is_up and self._server is not None:
            self._server.close()
            self._server = None


class Cluster:
    """The token of the client agent may write nodes, but not services, as the documentation recommends."""

    def __init__(self, folder: Path, logs: Logs) -> None:
        acl = {"enabled": True, "default_policy": "deny"}
        server_tokens = {"initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN, "default": _READ_TOKEN}
        server = {"server": True, "bootstrap_expect": 1, "acl": acl | {"tokens": server_tokens}}
        self.server = Node(folder, "server", logs, server)
        client: dict[str, object] = {
            "retry_join": [self.server.address],
            "acl": acl | {"tokens": {"agent": _AGENT_TOKEN, "default": _READ_TOKEN}},
        }
        self.client = Node(folder, "client", logs, client)
        self.nodes = {"client": self.client, "server": self.server}
        self.targets = [Target(), Target()]

    async def start(self) -> None:
        await self.server.start()
        await self.server.wait_for("/v1/acl/token/self", bool)
        for name, rules in _POLICIES.items():
            await self.server.call("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        await self.create_token(_READ_TOKEN, "read")
        await self.create_token(_AGENT_TOKEN, "agent")
        await self.client.start()

    async def create_token(self, secret: str, policy: str) -> str:
        """Create a token, and return its accessor."""
        token = await self.server.call("PUT", "/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": policy}]})
        return str(token["AccessorID"])

    async def wait_for_gossip(self, *, is_client_alive: bool) -> None:
        """Wait until the server has noticed that the client is alive or failed. A live client must know the server, too."""

        def count_alive(members: list[dict[str, Any]]) -> int:
            return len({member["Addr"] for member in members if member["Status"] == 1})

        for node in self.nodes.values() if is_client_alive else [self.server]:
            await node.wait_for("/v1/agent/members", lambda members: count_alive(members) == 1 + is_client_alive)

    async def stop(self) -> None:
        for node in self.nodes.values():
            await node.stop()
        for target in self.targets:
            await target.set_up(False)
