"""The Lease service. Keep-alives of all streams go to the leader in groups."""

import asyncio
import math
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.state import operations as o
from discovery.state.containers.tables import Steps
from discovery.tasks import GroupCommit, cancel_task, in_batches, run_in_steps, runtime
from discovery.transport.grpc.calls import Call, Router

from .context import Context, parse
from .encoding import message_field

_MIN_TTL_IN_ELECTION_TIMEOUTS: Final = 1.5
_MAX_RENEWALS_PER_STREAM: Final = 1024
"""Limit for the keep-alives in progress. A client renews all its leases on one stream, so they cannot wait for each other."""

_Renewal = tuple[int, asyncio.Future[int | Exception]]


async def grant_lease(context: Context, caller: o.Caller | None, ttl: int, lease_id: int = 0) -> o.LeaseResult:
    """Create a lease of at least `ttl` seconds, by default with a random id. Raises `EtcdError`."""
    minimum = math.ceil(_MIN_TTL_IN_ELECTION_TIMEOUTS * context.options.election_timeout)
    grant = o.LeaseGrant(lease_id or runtime.current().secret_rng.getrandbits(62) | 1 << 62, max(ttl, minimum))
    return await context.write(grant, caller, o.LeaseResult)


class LeaseService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend
        self._renewals: GroupCommit[_Renewal] = GroupCommit(context.tasks, self._renew_group)

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Lease/LeaseGrant", self._grant)
        router.add_unary("/etcdserverpb.Lease/LeaseRevoke", self._revoke)
        router.add_unary("/etcdserverpb.Lease/LeaseTimeToLive", self._time_to_live)
        router.add_unary("/etcdserverpb.Lease/LeaseLeases", self._list)
        router.add_bidi_stream("/etcdserverpb.Lease/LeaseKeepAlive", self._keep_alive)

    async def _grant(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        request = parse(m.LeaseGrantRequest, data)
        result = await grant_lease(self._context, call.caller, request.TTL, request.ID)
        return self._context.encode(m.LeaseGrantResponse(ID=result.id, TTL=result.ttl), result.revision)

    async def _revoke(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        operation = o.LeaseRevoke(parse(m.LeaseRevokeRequest, data).ID)
        result = await self._context.write(operation, call.caller, o.Done)
        return self._context.header(result.revision)

    async def _time_to_live(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        request = parse(m.LeaseTimeToLiveRequest, data)
        ttl = await self._backend.time_to_live(request.ID)
        readable = self._backend.store.authorizer.find_permissions(call.caller).readable
        lease = self._backend.store.leases.get(request.ID)
        if lease is None or ttl < 0:
            return self._context.encode(m.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1))
        parts = [self._context.encode(m.LeaseTimeToLiveResponse(ID=request.ID, TTL=ttl, grantedTTL=lease.ttl))]
        async for keys in in_batches(list(lease.keys) if request.keys else []):
            for key in keys:
                readable.require(key)
                parts.append(message_field(m.LeaseTimeToLiveResponse.KEYS_FIELD_NUMBER, key))
        return b"".join(parts)

    async def _list(self, _data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        await self._backend.barrier()
        await run_in_steps(self._check_all_readable(call))
        parts = [self._context.header(self._backend.store.revision)]
        async for lease_ids in in_batches(list(self._backend.store.leases)):
            parts.append(m.LeaseLeasesResponse(leases=[m.LeaseStatus(ID=each) for each in lease_ids]).SerializeToString())
        return b"".join(parts)

    def _check_all_readable(self, call: Call) -> Steps[None]:
        store = self._backend.store
        if store.auth.is_enabled:
            readable = store.authorizer.find_permissions(call.caller).readable
            for lease_id in list(store.leases):
                yield from store.authorizer.check_lease(readable, lease_id)
                yield

    # --- Keep-alive ---

    async def _check_renewal(self, call: Call, lease_id: int) -> None:
        store = self._backend.store
        if store.auth.is_enabled:
            await run_in_steps(store.authorizer.check_lease(store.authorizer.find_permissions(call.caller).writable, lease_id))

    async def _keep_alive(self, call: Call) -> None:
        with self._context.admit_stream(call):
            pending: asyncio.Queue[_Renewal | None] = asyncio.Queue(_MAX_RENEWALS_PER_STREAM)
            sender = self._context.tasks.spawn(self._send_renewals(pending, call))
            try:
                while (data := await call.receive()) is not None:
                    lease_id = parse(m.LeaseKeepAliveRequest, data).ID
                    await self._check_renewal(call, lease_id)
                    renewal = (lease_id, asyncio.get_running_loop().create_future())
                    self._renewals.add(renewal)
                    await pending.put(renewal)
                await pending.put(None)
                await sender
            finally:
                cancel_task(sender)

    async def _send_renewals(self, pending: asyncio.Queue[_Renewal | None], call: Call) -> None:
        """Respond in the order of the requests. None follows the last one."""
        while renewal := await pending.get():
            lease_id, future = renewal
            outcome = await future
            if isinstance(outcome, Exception):
                call.fail(outcome)
                return
            call.send(self._context.encode(m.LeaseKeepAliveResponse(ID=lease_id, TTL=outcome)))
            await call.drain()

    async def _renew_group(self, renewals: list[_Renewal]) -> None:
        await self._renewals.close(renewals)
        lease_ids, futures = zip(*renewals, strict=True)
        try:
            outcomes: list[int | Exception] = [*await self._backend.keep_alive(lease_ids)]
        except Exception as error:
            outcomes = [error] * len(futures)
        for future, outcome in zip(futures, outcomes, strict=True):
            if not future.done():
                future.set_result(outcome)
