"""The Lock service."""

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.state import operations as o
from discovery.transport.grpc.calls import Call, Router
from discovery.wire.grpc import GrpcError, Status

from .context import Context, parse
from .queues import Queues


class LockService:
    def __init__(self, context: Context, queues: Queues) -> None:
        self._context = context
        self._queues = queues

    def add_to(self, router: Router) -> None:
        router.add_unary("/v3lockpb.Lock/Lock", self._lock)
        router.add_unary("/v3lockpb.Lock/Unlock", self._unlock)

    async def _lock(self, data: bytes, call: Call) -> bytes:
        request = parse(m.LockRequest, data)
        own = await self._queues.acquire(call, request.name, request.lease, b"")
        if own is None:
            raise GrpcError(Status.UNKNOWN, "mutex: session is expired")
        return self._context.encode(m.LockResponse(key=own.key))

    async def _unlock(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        result = await self._queues.execute(o.Txn(success=[o.DeleteRange(parse(m.UnlockRequest, data).key)]), call.caller)
        return self._context.header(result.revision)
