"""Stream of a gRPC client that resolves names without a proxy. It waits in virtual time too."""

from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from discovery.features.mesh.agent import PROXYLESS_PATH
from discovery.features.mesh.xds.messages import LISTENERS
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.framework.agents import Agent


def open_grpc_client(agent: Agent, token: str, *names: str) -> Connection:
    connection = Connection(agent)
    stream = connection.open(PROXYLESS_PATH, {"x-consul-token": token})
    connection.send(stream, pack(DiscoveryRequest(type_url=LISTENERS, resource_names=names).SerializeToString()))
    connection.wait()
    return connection
