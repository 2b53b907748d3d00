"""The services Lock and Election. "Leader" here means the winner of a client's election, not the leader of the servers."""

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.state import operations as o
from discovery.tasks import Pauses
from discovery.transport.grpc.calls import Call, Router
from discovery.wire.grpc import GrpcError, Status

from .context import Context, parse
from .queues import Queues, queue_range


class LockAndElectionService:
    def __init__(self, context: Context, queues: Queues) -> None:
        self._context = context
        self._queues = queues

    def add_to(self, router: Router) -> None:
        router.add_unary("/v3lockpb.Lock/Lock", self._lock)
        router.add_unary("/v3lockpb.Lock/Unlock", self._unlock)
        router.add_unary("/v3electionpb.Election/Campaign", self._campaign)
        router.add_unary("/v3electionpb.Election/Proclaim", self._proclaim)
        router.add_unary("/v3electionpb.Election/Leader", self._leader)
        router.add_server_stream("/v3electionpb.Election/Observe", self._observe)
        router.add_unary("/v3electionpb.Election/Resign", self._resign)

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

    async def _campaign(self, data: bytes, call: Call) -> bytes:
        request = parse(m.CampaignRequest, data)
        own = await self._queues.acquire(call, request.name, request.lease, request.value)
        if own is None:
            raise GrpcError(Status.UNKNOWN, "election: session is expired")
        leader = m.LeaderKey(name=request.name, key=own.key, rev=own.create_revision, lease=own.lease)
        return self._context.encode(m.CampaignResponse(leader=leader))

    async def _proclaim(self, data: bytes, call: Call) -> bytes:
        request = parse(m.ProclaimRequest, data)
        leader = request.leader
        # Without a lease in the request, the key keeps its lease. Otherwise it would never expire.
        put = o.Put(leader.key, request.value, leader.lease, ignore_lease=not leader.lease)
        result = await self._write_as_leader(call, request, put)
        if not result.succeeded:
            raise GrpcError(Status.UNKNOWN, "election: not leader")
        return self._context.header(result.revision)

    async def _resign(self, data: bytes, call: Call) -> bytes:
        request = parse(m.ResignRequest, data)
        result = await self._write_as_leader(call, request, o.DeleteRange(request.leader.key))
        return self._context.header(result.revision)

    async def _write_as_leader(
        self, call: Call, request: m.ProclaimRequest | m.ResignRequest, write: o.KeyOperation
    ) -> o.TxnResult:
        self._context.admit(call)
        if not request.HasField("leader"):
            raise GrpcError(Status.UNKNOWN, '"leader" field must be provided')
        is_same_key = o.Compare(request.leader.key, o.TARGET_CREATE, o.EQUAL, request.leader.rev)
        return await self._queues.execute(o.Txn([is_same_key], [write]), call.caller)

    async def _leader(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        leader, revision = await self._read_leader(call, parse(m.LeaderRequest, data).name)
        if leader is None:
            raise GrpcError(Status.UNKNOWN, "election: no leader")
        return self._context.encode(m.LeaderResponse(kv=leader), revision)

    async def _observe(self, data: bytes, call: Call) -> None:
        with self._context.admit_stream(call):
            name = parse(m.LeaderRequest, data).name
            pauses = Pauses()
            sent: m.KeyValue | None = None
            leader, revision = await self._read_leader(call, name)
            while True:
                self._context.check_read(call, *queue_range(name))
                if leader is not None and leader != sent:
                    call.send(self._context.encode(m.LeaderResponse(kv=leader), revision))
                    sent = leader
                await call.drain()
                await pauses.pause_if_due()
                leader, revision = await self._queues.find_first(name, await self._queues.wait_for_change(name, revision))

    async def _read_leader(self, call: Call, name: bytes) -> tuple[m.KeyValue | None, int]:
        await self._context.backend.barrier()
        self._context.check_read(call, *queue_range(name))
        return await self._queues.find_first(name)
