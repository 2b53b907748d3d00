"""Servers with ACLs for the tests of the resolver, the watches and the lock: ours, and real Consul."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from discovery_client import AsyncClient, Client
from tests.framework import agents
from tests.framework.consul import ConsulAgent, run_agent
from tests.framework.installed_programs import needs
from tests.framework.waiting import until
from tests.release.docs.pages import DOCS

TOKEN: Final = "5f0e3f5c-6a57-4c0e-9d53-0d6f7c3a1b20"
KINDS: Final = ["discovery", pytest.param("consul", marks=needs("consul"))]
with_long_consul: Final = pytest.mark.parametrize(
    "server", ["discovery", pytest.param("consul", marks=[needs("consul"), pytest.mark.long])], indirect=True, scope="module"
)
"""Mark that leaves the start of Consul to the long tier."""
_SETTINGS: Final = f'session_ttl_min = "1s" acl {{ enabled = true default_policy = "deny" tokens {{ master = "{TOKEN}" }} }}'


class Server:
    """Single server, with shortcuts that use the management token."""

    def __init__(self, process: agents.Agent) -> None:
        self.process = process
        self.address = f"{process.address}:8500"

    def connect(self, token: str = TOKEN) -> AsyncClient:
        return AsyncClient(self.address, token=token)

    def connect_synchronously(self, token: str = TOKEN) -> Client:
        return Client(self.address, token=token)

    def http(self, method: str, path: str, body: object = None) -> Any:
        return self.process.http(method, f"{path}{'&' if '?' in path else '?'}token={TOKEN}", body)

    def wait_until_ready(self) -> None:
        until(lambda: self.http("GET", f"/v1/health/node/{self.process.name}"), "the server to be in the catalog", 90)

    def create_token(self, name: str, rules: str) -> str:
        self.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        return self.http("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})["SecretID"]

    def register(self, name: str, port: int, status: str = "passing", **fields: object) -> None:
        service = {"Service": name, "ID": f"{name}-{port}", "Port": port, **fields}
        check = {"Name": f"{name}-{port}", "ServiceID": f"{name}-{port}", "Status": status}
        self.http("PUT", "/v1/catalog/register", {"Node": "apps", "Address": "127.0.0.1", "Service": service, "Check": check})

    def deregister(self, name: str, port: int) -> None:
        self.http("PUT", "/v1/catalog/deregister", {"Node": "apps", "ServiceID": f"{name}-{port}"})


@contextlib.contextmanager
def run_server(directory: Path, kind: str = "discovery") -> Iterator[Server]:
    create = ConsulAgent if kind == "consul" else agents.Agent
    with run_agent(create(directory, kind, "-server", "-bootstrap", f"-hcl={_SETTINGS}")) as process:
        server = Server(process)
        server.wait_until_ready()
        yield server


def read_examples(heading: str) -> list[str]:
    """Return the Python code in a section of the library's page."""
    section = (DOCS / "guides/python.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?s)```python\n(.*?)```", section)
