"""HTTP requests whose paths are sent unchanged, and commands for the same agent."""

import http.client
import json
from typing import Any, NamedTuple

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import Result, run_in_process

ROOT_TOKEN = "root"


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def warning(self) -> str:
        return self.headers.get("X-Discovery-Warning", "")


def send(agent: Agent, line: str, body: object = None, headers: dict[str, str] | None = None) -> Response:
    """Send a request such as `GET kv/a` without following a redirect. `headers` replace the header with the management token."""
    method, target = line.split()
    connection = http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=30)
    try:
        data = None if body is None else json.dumps(body)
        connection.request(method, f"/v1/{target}", data, {"X-Consul-Token": ROOT_TOKEN} if headers is None else headers)
        response = connection.getresponse()
        return Response(response.status, dict(response.headers), response.read())
    finally:
        connection.close()


def run(agent: Agent, *arguments: str) -> Result:
    return run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}")
