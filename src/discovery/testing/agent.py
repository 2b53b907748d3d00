"""Addresses of a test agent, and a minimal client of its HTTP API."""

import json
import os
from contextlib import closing
from typing import IO, Any, Final, NamedTuple
lazy from http.client import HTTPConnection

HOST: Final = "127.0.0.1"


class Ports(NamedTuple):
    """Ports of an agent, named as in the `ports` block of the configuration."""

    http: int
    dns: int
    server: int
    serf_lan: int
    serf_wan: int


class ApiError(Exception):
    """Response of the HTTP API with an error status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"the agent responded with status {status}: {text}")
        self.status = status
        self.text = text


class Agent:
    """Agent that `run_agent` has started. `token` is the management token of its configuration, or empty."""

    def __init__(self, ports: Ports, node_name: str, token: str, log: IO[bytes]) -> None:
        self.host = HOST
        self.ports = ports
        self.node_name = node_name
        self.token = token
        self._log = log

    @property
    def url(self) -> str:
        """Base URL of the HTTP API, without a final slash."""
        return f"http://{self.host}:{self.ports.http}"

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables that direct Consul's clients to this agent."""
        return {"CONSUL_HTTP_ADDR": f"{self.host}:{self.ports.http}", "CONSUL_HTTP_TOKEN": self.token, "CONSUL_HTTP_SSL": "false"}

    def request(self, method: str, path: str, body: object = None, *, timeout_seconds: float = 30.0) -> Any:
        """Send a request with `token`. Return the decoded JSON, or the bytes of any other response.

        A `body` of bytes or text is sent as it is, any other as JSON. Raises `ApiError` and `OSError`.
        """
        if body is not None and not isinstance(body, bytes):
            body = (body if isinstance(body, str) else json.dumps(body)).encode()
        with closing(HTTPConnection(self.host, self.ports.http, timeout=timeout_seconds)) as connection:
            connection.request(method, path, body, {"X-Consul-Token": self.token} if self.token else {})
            response = connection.getresponse()
            content = response.read()
        if response.status >= 400:
            raise ApiError(response.status, content.decode(errors="replace"))
        return json.loads(content) if content and response.headers.get_content_type() == "application/json" else content

    def read_log(self) -> str:
        """Return the output of the agent so far. It is available until the `with` block ends."""
        # The agent shares the file position, so reading must not move it.
        descriptor = self._log.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")
