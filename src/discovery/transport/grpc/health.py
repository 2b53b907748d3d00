"""The service `grpc.health.v1.Health`. It reports that the agent runs, with or without a leader.

Source: the gRPC document "Health Checking Protocol".
"""

import asyncio
from typing import Final

from discovery.wire.grpc import GrpcError, Status

from .calls import Call, Router

_WHOLE_SERVER: Final = (b"", b"\x0a\x00")
"""Both encodings of a request whose service name is empty."""
_SERVING: Final = b"\x08\x01"
_SERVICE_UNKNOWN: Final = b"\x08\x03"


def add_health_service(router: Router) -> None:
    router.add_direct("/grpc.health.v1.Health/Check", _check)
    router.add_server_stream("/grpc.health.v1.Health/Watch", _watch)


def _check(request: bytes, call: Call) -> None:
    if request not in _WHOLE_SERVER:
        raise GrpcError(Status.NOT_FOUND, "unknown service")
    call.respond(_SERVING)


async def _watch(request: bytes, call: Call) -> None:
    call.send(_SERVING if request in _WHOLE_SERVER else _SERVICE_UNKNOWN)
    await asyncio.Event().wait()
