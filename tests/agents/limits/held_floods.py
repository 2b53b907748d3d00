"""Floods of requests that stay open, for each port. Each sends more than would fit into the memory of a small server."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Final
from urllib.parse import quote

from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest
from google.protobuf.wrappers_pb2 import BytesValue

from discovery.features.mesh.agent import XDS_PATH
from discovery.features.mesh.xds.messages import TYPES
from discovery.model.rpc.requests import ServiceSpecificRequest, SubscribeRequest
from tests.agents.security.cost.grpc_client import GRPC_PORT
from tests.framework.agents import HTTP_PORT, SERVER_PORT, Agent, Cluster, fresh_address
from tests.framework.features.etcd.helpers import ETCD_PORT
from tests.framework.waiting import until

from .held_requests import HTTPS_PORT, GrpcStreams, HttpRequests, RpcCalls, create_name

Flood = Callable[[ExitStack, Cluster, int, str], None]
"""Function that opens requests with names of a length and with a token, and leaves them open in the stack."""


def _repeat(count: int, send: Callable[[], None], is_rejected: Callable[[], bool]) -> None:
    rejections = 0
    for number in range(count):
        send()
        rejections += number % 50 == 0 and is_rejected()
    until(lambda: rejections or is_rejected(), "a rejection")


def _watch(stack: ExitStack, agent: Agent, port: int, length: int, token: str) -> None:
    requests = stack.enter_context(HttpRequests(agent, port))
    count = 720 if length > 1000 else 2000 if port == HTTPS_PORT else 6000
    _repeat(
        count, lambda: requests.send(f"/v1/health/checks/{quote(create_name(length))}?index=999999", token), requests.is_rejected
    )


def watches_at_client(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    _watch(stack, cluster.clients[0], HTTP_PORT, length, token)


def watches_at_follower(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    _watch(stack, cluster.followers()[0], HTTP_PORT, length, token)


def watches_over_tls(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    _watch(stack, cluster.leader(), HTTPS_PORT, length, token)


def unfinished_uploads(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    leader = cluster.leader()
    for _ in range(4 if length > 1000 else 30):
        requests = stack.enter_context(HttpRequests(leader, source=fresh_address()))
        for _ in range(190):
            requests.send("/v1/kv/upload", token, method="PUT", body=bytes(8 * length), missing_bytes=1)
        requests.take_responses()


def rpc_queries(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    calls = stack.enter_context(RpcCalls(cluster.followers()[0]))

    def send() -> None:
        request = ServiceSpecificRequest(datacenter="dc1", service_name=create_name(length), token=token, min_query_index=999_999)
        calls.send("Health.ServiceChecks", request)

    _repeat(720 if length > 1000 else 15_000, send, calls.is_rejected)


def rpc_subscriptions(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    calls = stack.enter_context(RpcCalls(cluster.leader()))

    def send() -> None:
        calls.send("Health.Subscribe", SubscribeRequest(datacenter="dc1", service_name=create_name(length // 4), token=token))

    _repeat(2000 if length > 1000 else 15_000, send, calls.is_rejected)


def unfinished_rpc_requests(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    calls = stack.enter_context(RpcCalls(cluster.leader()))
    request = ServiceSpecificRequest(service_name=create_name(3 * length), token=token)
    _repeat(
        2000 if length > 1000 else 8000, lambda: calls.send("Health.ServiceNodes", request, missing_bytes=2), calls.is_rejected
    )


def xds_streams(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    streams = stack.enter_context(GrpcStreams(cluster.leader(), GRPC_PORT))
    request = DeltaDiscoveryRequest(node={"id": "proxy"}, type_url=next(iter(TYPES)), resource_names_subscribe=[""] * 16 * length)
    for _ in range(96 if length > 1000 else 9000):
        streams.send(XDS_PATH, token, request.SerializeToString() if length > 1000 else b"", per_connection=96)
    streams.is_rejected()


def grpc_calls_on_server_port(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    streams = stack.enter_context(GrpcStreams(cluster.leader(), SERVER_PORT))
    for _ in range(40_000):
        streams.send("/subscribe.StateChangeSubscription/Subscribe", token.ljust(length // 10), b"", per_connection=8000)
    streams.is_rejected()


def _encode_first_field(content: bytes) -> bytes:
    return bytes(BytesValue(value=content).SerializeToString())


def etcd_watches(stack: ExitStack, cluster: Cluster, length: int, token: str) -> None:
    streams = stack.enter_context(GrpcStreams(cluster.leader(), ETCD_PORT))
    for _ in range(3000 if length > 1000 else 20_000):
        request = _encode_first_field(_encode_first_field(create_name(length).encode()))
        streams.send("/etcdserverpb.Watch/Watch", token, request, per_connection=5000)
    streams.is_rejected()


ALL: Final[tuple[Flood, ...]] = (
    watches_at_client,
    watches_at_follower,
    watches_over_tls,
    unfinished_uploads,
    rpc_queries,
    rpc_subscriptions,
    unfinished_rpc_requests,
    xds_streams,
    grpc_calls_on_server_port,
    etcd_watches,
)
