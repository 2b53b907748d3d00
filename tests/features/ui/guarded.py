"""Datacenter with ACLs, a client agent, and all features that have pages."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.framework.agents import Agent
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.features.ui.example import fill_shop
from tests.framework.features.ui.example_mesh import fill_mesh
from tests.framework.features.ui.past import HISTORY

from .browser import Tab

ROOT_SECRET = "root-secret"
_TOKENS = f'initial_management = "{ROOT_SECRET}"  agent = "{ROOT_SECRET}"  dns = "{ROOT_SECRET}"'
_FLAGS = ("-ui", f'-hcl=acl {{ enabled = true  default_policy = "deny"  tokens {{ {_TOKENS} }} }} callers {{ enabled = true }}')


class ManagedAgent(Agent):
    """Agent to which the test, but not the browser, sends the management token."""

    def exchange(self, method, path, body=None, *, timeout=15.0):
        return super().exchange(method, f"{path}{'&' if '?' in path else '?'}token={ROOT_SECRET}", body, timeout=timeout)


class Guarded(NamedTuple):
    server: Agent
    client: Agent

    def create_token(self, name: str, rules: str) -> dict[str, Any]:
        """Return a token with one policy of this name."""
        self.server.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        return self.server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})

    def open(self, tab: Tab, path: str, secret: str = ROOT_SECRET) -> None:
        """Open a page of dc1 on the client agent, with a remembered token."""
        tab.open(self.client, "dc1/settings")
        tab.page.evaluate("secret => sessionStorage.setItem('discovery.token', secret)", secret)
        tab.open(self.client, f"dc1/{path}")


@contextmanager
def run_guarded(directory: Path) -> Iterator[Guarded]:
    settings = ("-hcl=connect { enabled = true }", HISTORY, etcd_flag())
    server = ManagedAgent(directory, "s1", "-server", "-bootstrap", *settings, *_FLAGS)
    client = ManagedAgent(directory, "c1", f"-retry-join={server.address}", "-retry-interval=1s", *_FLAGS)
    try:
        for agent in (server.start(), client.start()):
            agent.ready()
        fill_shop(server)
        fill_mesh(server)
        yield Guarded(server, client)
    finally:
        client.kill()
        server.kill()
