"""Registrations in the catalog as consul-k8s writes them, and a client of their xDS streams that waits in virtual time."""

from collections.abc import Mapping
from typing import Any, Final

from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest

from discovery.features.mesh.agent import XDS_PATH
from discovery.features.mesh.xds.messages import TYPES
from discovery.wire.grpc import Status
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.features.mesh.fields.observing import decode_lines, take_responses
from tests.framework.agents import Agent
from tests.framework.features.mesh.envoy import Mesh
from tests.framework.waiting import until

NODE: Final = "k8s-virtual"


def register(mesh: Mesh, service: Mapping[str, object], node: str = NODE, **fields: object) -> None:
    mesh.api("PUT", "catalog/register", {"Node": node, "Address": "127.0.0.1", "Service": service, **fields})


def register_sidecar(
    mesh: Mesh, proxy_id: str, destination: str, *, node: str = NODE, port: int = 20000, **proxy: object
) -> None:
    service = {"ID": proxy_id, "Service": f"{destination}-sidecar-proxy", "Kind": "connect-proxy", "Address": "10.0.0.1"}
    register(mesh, {**service, "Port": port, "Proxy": {"DestinationServiceName": destination, **proxy}}, node)


class Dataplane:
    """Stream that subscribes to all resources, and accepts all responses. It continues with the resources of `previous`."""

    def __init__(self, agent: Agent, proxy_id: str, token: str, node: str = NODE, previous: Dataplane | None = None) -> None:
        self.resources: dict[tuple[str, str], Any] = dict(previous.resources) if previous else {}
        """Resources by type and name."""
        self.removed: list[str] = []
        self.received: list[str] = []
        """Lines of all resources that this stream has received, also of those that were replaced."""
        self._connection = Connection(agent, keeps_data=True)
        self._stream = self._connection.open(XDS_PATH, {"x-consul-token": token})
        for kind in TYPES:
            versions = {name: each.version for (other, name), each in self.resources.items() if other == kind}
            described = {"id": proxy_id, "metadata": {"node_name": node}}
            self._send(node=described, type_url=kind, resource_names_subscribe=["*"], initial_resource_versions=versions)

    def close(self) -> None:
        self._connection.close()

    @property
    def is_disconnected(self) -> bool:
        return self._connection.is_closed

    def _send(self, **fields: Any) -> None:
        self._connection.send(self._stream, pack(DeltaDiscoveryRequest(**fields).SerializeToString()))

    def poll(self, seconds: float = 0.1) -> tuple[Status, str] | None:
        """Accept the responses that arrive in this time. Return the result of the stream if it has ended."""
        self._connection.wait(seconds)
        for response in take_responses(self._connection.data[self._stream]):
            for each in response.resources:
                self.resources[response.type_url, each.name] = each
                self.received += decode_lines(each.name, each.resource.SerializeToString())
            for name in response.removed_resources:
                self.removed.append(name)
                del self.resources[response.type_url, name]
            self._send(type_url=response.type_url, response_nonce=response.nonce)
        return self._connection.results.get(self._stream)

    def has(self, text: str) -> bool:
        """Return whether a line of the current resources has this text. Fails if the stream has ended."""
        assert (result := self.poll()) is None, result
        resources = self.resources.values()
        return any(text in line for each in resources for line in decode_lines(each.name, each.resource.SerializeToString()))

    def expect(self, text: str = "public_listener") -> Dataplane:
        until(lambda: self.has(text), f"a resource with {text}")
        return self

    def wait_for_end(self, seconds: float = 15) -> tuple[Status, str]:
        result = until(self.poll, "the end of the stream", seconds)
        assert result is not None
        return result
