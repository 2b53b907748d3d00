"""The service `grpc.health.v1.Health`. As in etcd, it reports that the server runs, with or without a leader."""

import asyncio
from typing import Final

from discovery.features.etcd.api.calls import Call, Router
from discovery.transport.grpc.streams import GrpcError, Status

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
