"""What must hold for a cluster of containers, seen from the enclosure through one of its client agents."""

import json
import urllib.error
import urllib.request
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest

from .enclosure import Enclosure
from .kubelets import wait_for


class ClientAgent:
    """`directory` has the results of `discovery init`."""

    def __init__(self, enclosure: Enclosure, address: str, directory: Path) -> None:
        self.enclosure, self.address = enclosure, address
        self.token = (directory / "operator/management.token").read_text().strip()

    def request(self, method: str, path: str, body: object = None, token: str | None = None) -> bytes:
        """Send a request, by default with the management token. Raises `OSError`."""
        headers = {"X-Consul-Token": self.token if token is None else token}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}:8500{path}", data, headers, method=method)
        with self.enclosure.network(), urllib.request.urlopen(request, timeout=15) as response:
            return bytes(response.read())

    def read(self, path: str) -> Any:
        return json.loads(self.request("GET", path))

    def resolve(self, name: str, *flags: str) -> list[str]:
        return self.enclosure.run("dig", "+short", "+tries=1", f"@{self.address}", *flags, name, check=False).split()

    def wait_for_cluster(self, servers: dict[str, str], clients: dict[str, str]) -> None:
        """Wait until exactly these agents are registered, and the servers vote. The arguments have the addresses by name."""

        def list_synchronized_nodes() -> dict[str, str]:
            # The leader adds each member to the catalog. Only an agent with a valid token adds its tagged addresses.
            return {node["Node"]: node["Address"] for node in self.read("/v1/catalog/nodes") if node["TaggedAddresses"]}

        def list_voters() -> set[str]:
            return {server["Address"] for server in self.read("/v1/operator/raft/configuration")["Servers"] if server["Voter"]}

        wait_for(lambda: list_synchronized_nodes() == servers | clients, "all agents to register")
        wait_for(lambda: list_voters() == {f"{address}:8300" for address in servers.values()}, "all servers to vote")

    def check_protection(self, servers: Collection[str]) -> None:
        """Check that the cluster has access control, encrypted gossip, and TLS on the servers with these names."""

        def list_members_with_tls() -> set[str]:
            return {member["Name"] for member in self.read("/v1/agent/members") if member["Tags"].get("use_tls")}

        wait_for(lambda: self.request("PUT", "/v1/kv/protected", "yes"), "a write")
        with pytest.raises(urllib.error.HTTPError, match="403"):
            self.request("PUT", "/v1/kv/protected", "no", token="")
        assert self.read("/v1/agent/self")["Stats"]["serf_lan"]["encrypted"] == "true"
        wait_for(lambda: list_members_with_tls() == set(servers), "all servers to announce TLS")

    def register(self, name: str, address: str) -> None:
        service = {"Name": name, "Address": address}
        wait_for(lambda: self.request("PUT", "/v1/agent/service/register", service) is not None, "a registration")
