"""A leader and a follower in virtual time, and the work that a request causes on both."""

import http.client
import shutil
import socket
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock
from urllib.parse import quote, urlencode

import msgspec

from discovery.model import commands
from discovery.transport import connection_types
from discovery.wire import msgpack_rpc
from tests.framework.agents import HTTP_PORT, SERVER_PORT, SHORT_TIMEOUTS, Agent, Cluster, current_back_end
from tests.framework.waiting import until

from .counting import Work, count_work
from .growth import encode_json
from .operations import INTENTION, QUERY, REGISTRATION, Operation

MANAGEMENT, OWNER = (str(uuid.UUID(int=number, version=4)) for number in (1, 2))
_OWNER_RULES: Final = 'service_prefix "" { policy = "write" intentions = "write" } ' + " ".join(
    f'{resource}_prefix "" {{ policy = "write" }}' for resource in ("node", "key", "session", "query", "event")
)
"""Everything that narrow tokens can have. It has all names, because a name that has grown is another one."""
_SETTINGS: Final = f"""
    acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}
    connect {{ enabled = true }}
    log_level = "info"
"""
_WAIT_SECONDS: Final = 1.0
"""Virtual time after which a request counts as a stream or a blocking query."""


@dataclass
class Cost:
    """Result of an action. `status` is that of HTTP. It is 0 for a closed connection."""

    work: Work
    status: int = 0
    error: str = ""
    reply_bytes: int = 0
    log_bytes: int = 0


class Target:
    """Two servers with one object of each kind. Requests go to the leader, unless `encode` gets another agent."""

    def __init__(self, directory: Path, clients: int = 0) -> None:
        self._directory = directory
        self._cluster = Cluster(directory / "running", 2, clients=clients, flags=[SHORT_TIMEOUTS, f"-hcl={_SETTINGS}"])
        self.agents = self._cluster.agents
        self._is_changed = False
        self.is_interrupted = False
        """Whether a measurement has interrupted a server, which then needs a `reset`."""
        self.ids: dict[str, str] = {}

    def start(self) -> None:
        (self._directory / "running").mkdir()
        self.leader = self._cluster.start().leader()
        self.manage("PUT", "/v1/acl/policy", {"Name": "owner", "Rules": _OWNER_RULES})
        self.manage("PUT", "/v1/acl/token", {"SecretID": OWNER, "Policies": [{"Name": "owner"}]})
        self.manage("PUT", "/v1/catalog/register", REGISTRATION)
        self.manage("PUT", "/v1/kv/k/1", b"v")
        for agent in self.agents:
            local = {"Name": "web", "Check": {"CheckID": "local", "TTL": "1h"}}
            agent.http("PUT", f"/v1/agent/service/register?token={MANAGEMENT}", local)
        self.ids = {
            "session": self.manage("PUT", "/v1/session/create", {"Node": "n1", "TTL": "1h", "Checks": []})["ID"],
            "query": self.manage("POST", "/v1/query", QUERY)["ID"],
            "intention": self.manage("POST", "/v1/connect/intentions", INTENTION)["ID"],
        }
        current_back_end().sleep(1)
        shutil.copytree(self._directory / "running", self._directory / "saved")

    def stop(self) -> None:
        self._cluster.stop()

    def reset(self) -> None:
        """Return to the state after `start`."""
        if not self._is_changed:
            return
        self._is_changed = self.is_interrupted = False
        self.stop()
        shutil.rmtree(self._directory / "running")
        shutil.copytree(self._directory / "saved", self._directory / "running")
        self._start_again()

    def restart(self) -> None:
        """Kill all agents and start them again, so that the servers replay their logs."""
        self.stop()
        self._start_again()

    def _start_again(self) -> None:
        for agent in self.agents:
            agent.start()
        self.leader = self._cluster.leader()
        for server in self._cluster.servers:
            until(partial(server.http, "GET", f"/v1/kv/k/?keys&consistent&token={MANAGEMENT}"), "the replay")

    def manage(self, verb: str, path: str, body: object = None) -> Any:
        return self.leader.http(verb, f"{path}{'&' if '?' in path else '?'}token={MANAGEMENT}", body)

    def encode(
        self, operation: Operation, request: Any, token: str, agent: Agent | None = None
    ) -> tuple[int, Callable[[], tuple[int, bytes]]]:
        """Return the size of a request, and a function that sends it. Encoding is not a part of the measured work."""

        def fill_in(data: bytes) -> bytes:
            for name, value in (self.ids | {"token": token}).items():
                placeholder = f"{{{name}}}"
                if operation.method is None:
                    data = data.replace(placeholder.encode(), value.encode()).replace(quote(placeholder).encode(), value.encode())
                else:
                    data = data.replace(msgspec.msgpack.encode(placeholder), msgspec.msgpack.encode(value))
            return data

        if operation.method is not None:
            call = msgpack_rpc.encode_request(1, operation.method, operation.wrap(fill_in(msgspec.msgpack.encode(request))))
            return len(call), lambda: self._send_rpc(bytes([connection_types.RPC]) + call, agent)
        verb, path = operation.name.split()
        path = path.format_map({name: quote(value) for name, value in request["Path"].items()})
        body = request["Body"]
        body = b"" if body is None else fill_in(body.encode() if isinstance(body, str) else encode_json(body))
        headers = request["Headers"] | {"Host": self.leader.address, "Content-Length": len(body)}
        lines = [f"{verb} {path}?{urlencode(request['Query'], doseq=True)} HTTP/1.1"]
        lines += (f"{name}: {value}" for name, value in headers.items())
        data = fill_in("\r\n".join([*lines, "", ""]).encode()) + body
        return len(data), lambda: self._send_http(data, agent)

    def _send_rpc(self, data: bytes, agent: Agent | None = None) -> tuple[int, bytes]:
        parser = msgpack_rpc.MessageParser(1 << 30)
        with socket.create_connection(((agent or self.leader).address, SERVER_PORT), _WAIT_SECONDS) as connection:
            connection.sendall(data)
            while received := connection.recv(1 << 20):
                for message in parser.feed(received):
                    header = msgpack_rpc.read_reply_header(message.header)
                    return (header.status or 500, header.error.encode()) if header.error else (200, bytes(message.body))
        return 0, b""

    def _send_http(self, data: bytes, agent: Agent | None = None) -> tuple[int, bytes]:
        with socket.create_connection(((agent or self.leader).address, HTTP_PORT), _WAIT_SECONDS) as connection:
            # The agent may reply and close the connection before it has read the body.
            with suppress(ConnectionError):
                connection.sendall(data)
            with closing(http.client.HTTPResponse(connection)) as response:
                response.begin()
                return response.status, response.read()

    def measure(
        self, send: Callable[[], tuple[int, bytes]], max_calls: int, *, trace_memory: bool = False, wait: bool = True
    ) -> Cost:
        """Send a request. With `wait`, the cost includes the work of the follower and the leader's tasks after the reply."""
        with self._measuring(max_calls, trace_memory) as cost:
            try:
                cost.status, reply = send()
                cost.reply_bytes, cost.error = len(reply), "" if cost.status == 200 else _shorten(reply)
            except TimeoutError:
                cost.status = 200
            except ConnectionError:
                cost.status = 0
            if cost.log_bytes and wait:
                current_back_end().sleep(0.1)
        return cost

    def measure_restart(self, max_calls: int) -> Cost:
        """Kill both servers, and measure their replay and the election."""
        self.stop()
        with self._measuring(max_calls, False) as cost:
            try:
                self._start_again()
                current_back_end().sleep(1)
            except AssertionError:
                if not cost.work.interrupted_at:
                    raise
        return cost

    def list_reads(self) -> list[tuple[str, Callable[[], tuple[int, bytes]]]]:
        """Return the requests that return or use what a narrow token can write."""
        paths = [
            *("health/service/web", "health/connect/web", "health/state/any", "catalog/services", "internal/ui/nodes"),
            *("internal/ui/services", "agent/services", "agent/checks", "kv/?recurse", "session/list", "coordinate/nodes"),
            *("query", "query/t/execute", "connect/intentions", "discovery-chain/web", "internal/ui/topology?service=web"),
        ]
        targets = [("GET", path) for path in paths]
        targets += [("GET", f"query/{each['ID']}/execute") for each in self.manage("GET", "/v1/query")[-3:]]
        targets += [("PUT", f"session/renew/{each['ID']}") for each in self.manage("GET", "/v1/session/list")[-3:]]
        heads = {f"{verb} /v1/{path}": f" HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {OWNER}\r\n\r\n" for verb, path in targets}
        return [(name, partial(self._send_http, (name + rest).encode())) for name, rest in heads.items()]

    @contextmanager
    def _measuring(self, max_calls: int, trace_memory: bool) -> Iterator[Cost]:
        def join_block(encoded: list[bytes]) -> bytes:
            cost.log_bytes += sum(map(len, encoded))
            return original(encoded)

        original = commands.join_block
        with mock.patch.object(commands, "join_block", join_block), count_work(max_calls, trace_memory=trace_memory) as work:
            cost = Cost(work)
            yield cost
        self.is_interrupted |= bool(work.interrupted_at)
        self._is_changed |= bool(cost.log_bytes or work.interrupted_at)


def _shorten(reply: bytes) -> str:
    return (reply if len(reply) < 400 else reply[:200] + b"..." + reply[-200:]).decode(errors="replace")
