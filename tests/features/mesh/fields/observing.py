"""What an agent gives to proxies and other users, as lines of text.

A line has the path of one value, such as `cluster:api.default.dc1.internal.….consul.connect_timeout=5s`.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from functools import lru_cache
from typing import Final

from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DeltaDiscoveryResponse
from google.protobuf.any_pb2 import Any
from google.protobuf.json_format import MessageToDict

from discovery.features.mesh.agent import XDS_PATH
from discovery.features.mesh.xds.messages import CLUSTERS, ENDPOINTS, LISTENERS, ROUTES, SECRETS
from discovery.wire.grpc import MESSAGE_PREFIX
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import run

PROXY_ID: Final = "proxy"
_LABELS: Final = {CLUSTERS: "cluster", ENDPOINTS: "endpoints", SECRETS: "secret", LISTENERS: "listener", ROUTES: "routes"}


def _flatten(path: str, value: object) -> Iterator[str]:
    if isinstance(value, dict) and value:
        for name, item in value.items():
            yield from _flatten(f"{path}.{name}", item)
    elif isinstance(value, list):
        for item in value:
            yield from _flatten(path, item)
    else:
        yield f"{path}={value}"


def take_responses(data: bytearray) -> Iterator[DeltaDiscoveryResponse]:
    while len(data) >= MESSAGE_PREFIX.size and len(data) >= (end := MESSAGE_PREFIX.size + MESSAGE_PREFIX.unpack_from(data)[1]):
        yield DeltaDiscoveryResponse.FromString(bytes(data[MESSAGE_PREFIX.size : end]))
        del data[:end]


@lru_cache(100)
def decode_lines(name: str, resource: bytes) -> list[str]:
    """Return the lines of a resource. This is slow, and most resources are the same for many rows."""
    return list(_flatten(name, MessageToDict(Any.FromString(resource), preserving_proto_field_name=True)))


def read_resources(agent: Agent) -> list[str]:
    """Subscribe to all resources of the proxy, and accept responses until no further one follows. This needs virtual time."""
    resources: dict[str, Any] = {}
    requests = [DeltaDiscoveryRequest(node={"id": PROXY_ID}, type_url=kind, resource_names_subscribe=["*"]) for kind in _LABELS]
    with closing(Connection(agent, keeps_data=True)) as connection:
        stream = connection.open(XDS_PATH, {})
        while requests:
            connection.send(stream, b"".join(pack(request.SerializeToString()) for request in requests))
            connection.wait(0.001 if resources else 0.1)
            responses = list(take_responses(connection.data[stream]))
            requests = [DeltaDiscoveryRequest(type_url=each.type_url, response_nonce=each.nonce) for each in responses]
            for response in responses:
                resources |= {f"{_LABELS[response.type_url]}:{each.name}": each.resource for each in response.resources}
    assert resources, f"the proxy has received nothing: {connection.results}"
    return [line for name, each in resources.items() for line in decode_lines(name, each.SerializeToString())]


def read_bootstrap(agent: Agent, flag: str = f"-proxy-id={PROXY_ID}") -> list[str]:
    result = run("connect", "envoy", "-bootstrap", flag, address=f"{agent.address}:{HTTP_PORT}")
    return [result.err] if result.code else list(_flatten("bootstrap", json.loads(result.out)))


def read_api(agent: Agent, path: str) -> list[str]:
    return list(_flatten("response", agent.http("GET", f"/v1/{path}")))
