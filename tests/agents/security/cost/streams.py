"""Streaming gRPC methods, and a port in virtual time that serves them."""

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DiscoveryRequest

from discovery.features.mesh.agent import PROXYLESS_PATH, XDS_PATH
from discovery.features.mesh.xds.messages import CLUSTERS, ENDPOINTS, LISTENERS, ROUTES
from discovery.features.peering.schema import EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH
from discovery.tasks.request_budget import RequestBudget
from discovery.transport.grpc.calls import Router
from discovery.wire.consul_forms import SUBSCRIBE_PATH, TRANSFER_LEADER_PATH
from tests.agents.security.cost.grpc_client import GRPC_PORT, SERVER_PORT, Connection, pack
from tests.features.dataplane import client as dataplane
from tests.framework.agents import Agent, BackEnd, run_agent
from tests.framework.features.mesh.envoy import ACL, Mesh
from tests.framework.instruments import record_instances
from tests.framework.operations.protobuf_fields import encode_message
from tests.framework.virtual.agents import run_virtual_agents

Place = tuple[int, ...]
"""Numbers of the fields that lead to a text or a list."""
ANY_PLACE: Final[list[Place]] = [(number,) for number in range(1, 11)]
TOKEN_OF_NODE: Final = (2, 3, 1, 2, 3)


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the test measures the memory of its own process."""
    with run_virtual_agents(0) as virtual:
        yield virtual


def list_places(descriptor: Any, depth: int = 2) -> list[Place]:
    places: list[Place] = []
    for field in descriptor.fields:
        if field.type in (field.TYPE_STRING, field.TYPE_BYTES, field.TYPE_MESSAGE):
            places.append((field.number,))
        if field.message_type and depth > 1:
            places += [(field.number, *inner) for inner in list_places(field.message_type, depth - 1)]
    return places


class Method(NamedTuple):
    """`examples` return a valid request for a token. `places` are the fields to grow, and `main` those of the default tier."""

    port: int
    examples: dict[str, Callable[[str], bytes]]
    places: list[Place]
    main: tuple[Place, ...] = ()


def delta(kind: str, proxy: str, _token: str, node: str = "") -> bytes:
    return bytes(DeltaDiscoveryRequest(type_url=kind, node={"id": proxy, "metadata": {"node_name": node}}).SerializeToString())


def full(kind: str, _token: str = "", names: tuple[str, ...] = ("web",), version: str = "1", nonce: str = "") -> bytes:
    request = DiscoveryRequest(type_url=kind, resource_names=names, version_info=version, response_nonce=nonce)
    return bytes(request.SerializeToString())


def subscribe(token: str) -> bytes:
    return encode_message({1: 1, 2: "web", 3: token})


METHODS: Final = {
    XDS_PATH: Method(
        GRPC_PORT,
        {
            "routes": partial(delta, ROUTES, "web-sidecar-proxy"),
            "clusters": partial(delta, CLUSTERS, "web-sidecar-proxy"),
            "unregistered": partial(delta, CLUSTERS, "missing"),
            "catalog": partial(delta, CLUSTERS, "missing", node="virtual"),
        },
        list_places(DeltaDiscoveryRequest.DESCRIPTOR),
        ((3,), (7, 2)),
    ),
    PROXYLESS_PATH: Method(
        GRPC_PORT,
        {"clusters": partial(full, CLUSTERS), "listeners": partial(full, LISTENERS), "endpoints": partial(full, ENDPOINTS)},
        [*list_places(DiscoveryRequest.DESCRIPTOR), TOKEN_OF_NODE],
        ((3,), (5,), TOKEN_OF_NODE),
    ),
    "/grpc.health.v1.Health/Check": Method(GRPC_PORT, {"empty": lambda _: b""}, [(1,)]),
    "/grpc.health.v1.Health/Watch": Method(GRPC_PORT, {"empty": lambda _: b""}, [(1,)]),
    dataplane.LOGIN: Method(GRPC_PORT, {"pods": lambda _: encode_message({1: "pods", 2: "a"})}, [*ANY_PLACE[:6], (3, 1), (3, 2)]),
    dataplane.LOGOUT: Method(GRPC_PORT, {"own": lambda token: encode_message({1: token})}, ANY_PLACE[:2]),
    dataplane.FEATURES: Method(GRPC_PORT, {"empty": lambda _: b""}, [(1,)]),
    dataplane.BOOTSTRAP: Method(GRPC_PORT, {"web": lambda _: encode_message({2: "dev", 3: "web-sidecar-proxy"})}, ANY_PLACE[:6]),
    dataplane.WATCH_SERVERS: Method(GRPC_PORT, {"empty": lambda _: b""}, [(2,)]),
    dataplane.QUERY: Method(GRPC_PORT, {"web": lambda _: encode_message(dataplane.build_query("web.service.consul"))}, [(1,)]),
    EXCHANGE_SECRET_PATH: Method(GRPC_PORT, {"guess": lambda token: encode_message({1: "peering", 2: token})}, ANY_PLACE[:3]),
    STREAM_RESOURCES_PATH: Method(
        GRPC_PORT,
        {"guess": lambda token: encode_message({1: encode_message({1: "peering", 2: token})})},
        [*ANY_PLACE[:5], (1, 1), (1, 2), (1, 3), (3, 4)],
        ((1, 2),),
    ),
    SUBSCRIBE_PATH: Method(SERVER_PORT, {"web": subscribe}, [*ANY_PLACE, (10, 1), (11,)]),
    TRANSFER_LEADER_PATH: Method(SERVER_PORT, {"empty": lambda _: b""}, [(1,)]),
    "/hashicorp.consul.internal.peering.PeeringService/TrustBundleListByService": Method(
        SERVER_PORT, {"empty": lambda _: b""}, ANY_PLACE
    ),
}


class Port(NamedTuple):
    """Agent with the routers of its ports, its budget for requests, and a token with the identity of the service `web`."""

    agent: Agent
    routers: list[Router]
    budgets: list[RequestBudget]
    token: str


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, back_end: object) -> Iterator[Port]:
    routers, budgets = record_instances(monkeypatch, Router), record_instances(monkeypatch, RequestBudget)
    with run_agent(tmp_path, "dev", "-dev", "-log-level=warn", ACL) as agent:
        mesh = Mesh(agent)
        mesh.api("PUT", "agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
        port = Port(agent, routers, budgets, mesh.create_token("web"))
        # The first streams load modules and start the queries, which all further ones share.
        for path, request in ((XDS_PATH, delta(CLUSTERS, "web-sidecar-proxy", "")), (PROXYLESS_PATH, full(LISTENERS))):
            with closing(Connection(agent)) as connection:
                connection.send(stream := connection.open(path, {"x-consul-token": port.token}), pack(request))
                connection.wait(5)
                assert connection.received_bytes[stream]
        yield port
        assert "Traceback" not in agent.log()
