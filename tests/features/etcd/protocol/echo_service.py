"""Service with one method of each kind, for the tests of the gRPC transport."""

import asyncio

from discovery.transport.grpc.calls import Call, Router
from discovery.transport.grpc.health import add_health_service
from discovery.wire.grpc import GrpcError, Status


class EchoService:
    def __init__(self) -> None:
        self.waiting: asyncio.Queue[Call] = asyncio.Queue()
        self.cancelled = asyncio.Event()
        self.repeated_bytes = 0
        self.router = router = Router()
        add_health_service(router)
        router.add_direct("/test/Echo", lambda request, call: call.respond(request))
        router.add_unary("/test/Wait", self._wait)
        router.add_unary("/test/Fail", _fail)
        router.add_server_stream("/test/Repeat", self._repeat)
        router.add_bidi_stream("/test/EchoAll", _echo_all)

    async def _wait(self, request: bytes, call: Call) -> bytes:
        self.waiting.put_nowait(call)
        try:
            return await asyncio.Future[bytes]()
        finally:
            self.cancelled.set()

    async def _repeat(self, request: bytes, call: Call) -> None:
        while True:
            call.send(request)
            self.repeated_bytes += len(request)
            await call.drain()


async def _fail(request: bytes, call: Call) -> bytes:
    raise GrpcError(Status.OUT_OF_RANGE, request.decode())


async def _echo_all(call: Call) -> None:
    while (message := await call.receive()) is not None:
        call.send(message)
        await call.drain()
    call.send(b"end")
