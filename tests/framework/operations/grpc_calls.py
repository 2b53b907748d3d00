"""Channel options, health calls and in-process servers for tests that use gRPC."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from functools import wraps
from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from discovery.base.limits import ClientQuota
from discovery.transport.grpc.calls import Router
from discovery.transport.grpc.client import MAX_MESSAGE_BYTES
from discovery.transport.grpc.options import GrpcOptions
from discovery.transport.grpc.server import Connections
from tests.framework.virtual.event_loop import VirtualTimeLoop

NO_PROXY = ("grpc.enable_http_proxy", 0)
PATH = "/test/Method"


def is_serving(channel: grpc.Channel, service: str = "") -> bool:
    response = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=service), timeout=10)
    return response.status == health_pb2.HealthCheckResponse.SERVING


def in_virtual_time[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @wraps(test)
    def run(*arguments: P.args, **options: P.kwargs) -> None:
        with closing(VirtualTimeLoop(0)) as loop:
            loop.run(test(*arguments, **options))

    return run


def serve(router: Router) -> Callable[[], asyncio.Protocol]:
    options = GrpcOptions(max_message_bytes=MAX_MESSAGE_BYTES, max_unread_bytes=2 * MAX_MESSAGE_BYTES)
    return Connections(router, options, ClientQuota(0), find_refusal=lambda _: None).accept
