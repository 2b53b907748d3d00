"""The KV service. Plain puts and reads of one key need no task of their own: they are executed in groups."""

import asyncio
from functools import lru_cache, partial
from typing import Any, Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.state import costs
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.validation import is_read_only, validate
from discovery.tasks import GroupCommit, get_scheduler, run_in_steps
from discovery.transport.grpc.calls import Call, Router
from discovery.wire.grpc import GrpcError, Status

from .context import Context, parse
from .encoding import field_prefix, message_field, number_field
from .kv_messages import encode_result, to_delete, to_put, to_range, to_txn

_SHORT_REQUEST_BYTES: Final = 512
_SHORT_PAIR_BYTES: Final = 16 * 1024
_MAX_GROUPED_READS: Final = 20_000
_MAX_LONG_READS: Final = 16
"""Limit for the reads that build their responses at the same time."""
_THREAD_BYTES: Final = 4 << 20
"""Size from which a thread joins the parts of a response. `bytes.join` releases the GIL meanwhile."""
_MAX_RESPONSE_BYTES: Final = 2**31 - 1
_KVS_FIELD: Final = m.RangeResponse.KVS_FIELD_NUMBER
_COUNT_OF_ONE: Final = number_field(m.RangeResponse.COUNT_FIELD_NUMBER, 1)

_KEY_PREFIXES: Final = {2 + size: field_prefix(m.RangeRequest.KEY_FIELD_NUMBER, size) for size in range(1, 128)}
"""First two bytes of a range request that consists of only a short key, by the size of the request."""

_Read = tuple[o.Range | bytes, Call]
"""A range of one key, or just the key if the request has no other field."""


class KvService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend
        self._reads: GroupCommit[_Read] = GroupCommit(context.tasks, self._read_group)
        self._grouped_reads = 0
        self._long_reads = asyncio.Semaphore(_MAX_LONG_READS)
        self._scheduler = get_scheduler()

    def add_to(self, router: Router) -> None:
        router.add_direct("/etcdserverpb.KV/Range", self._range)
        router.add_direct("/etcdserverpb.KV/Put", self._put)
        router.add_direct("/etcdserverpb.KV/DeleteRange", self._delete)
        router.add_direct("/etcdserverpb.KV/Txn", self._txn)
        router.add_unary("/etcdserverpb.KV/Compact", self._compact)

    # --- Reads ---

    def _range(self, data: bytes, call: Call) -> None:
        self._context.admit(call)
        if data[:2] == _KEY_PREFIXES.get(len(data)) and self._grouped_reads < _MAX_GROUPED_READS:
            self._grouped_reads += 1
            self._reads.add((data[2:], call))
            return
        is_short = len(data) <= _SHORT_REQUEST_BYTES
        operation, is_serializable = _parse_short_range(data) if is_short else _parse_range(data)
        if operation.range_end or not is_short or self._grouped_reads >= _MAX_GROUPED_READS:
            call.respond_with(partial(self._read, operation, call, is_serializable=is_serializable))
        elif is_serializable and self._backend.has_caught_up:
            self._read_key(operation, call)
        else:
            self._grouped_reads += 1
            self._reads.add((operation, call))

    async def _read_group(self, reads: list[_Read]) -> None:
        await self._reads.close(reads)
        try:
            await self._backend.barrier()
            self._read_keys(reads)
        except Exception as error:
            for _, call in reads:
                call.fail(error)
        self._grouped_reads -= len(reads)

    def _read_keys(self, reads: list[_Read]) -> None:
        store = self._backend.store
        keyspace = store.keyspace
        header = self._context.header(store.revision)
        is_public = not store.auth.is_enabled
        for key, call in reads:
            if isinstance(key, o.Range):
                self._read_key(key, call)
            elif is_public and (pair := store.get(key)) and (size := len(pair.encoded)) <= _SHORT_PAIR_BYTES:
                keyspace.range_count += 1
                call.respond(header + field_prefix(_KVS_FIELD, size) + pair.encoded + _COUNT_OF_ONE)
            else:
                self._read_key(o.Range(key), call)

    def _read_key(self, operation: o.Range, call: Call) -> None:
        store = self._backend.store
        try:
            if store.auth.is_enabled:
                store.authorizer.check_read(call.caller, operation)
            result = store.read_key(operation)
        except EtcdError as error:
            call.fail(error)
            return
        if not result.kvs:
            call.respond(self._context.header(result.revision) + number_field(m.RangeResponse.COUNT_FIELD_NUMBER, result.count))
        elif len(result.kvs[0]) <= _SHORT_PAIR_BYTES:
            call.respond(self._context.header(result.revision) + message_field(_KVS_FIELD, result.kvs[0]) + _COUNT_OF_ONE)
        else:
            call.respond_with(partial(self._encode, result))

    async def _read(self, operation: o.Range | o.Txn, call: Call, *, is_serializable: bool) -> bytes:
        if not (is_serializable and self._backend.has_caught_up):
            await self._backend.barrier()
        async with self._long_reads:
            if not self._scheduler.has_time():
                await self._scheduler.wait()
            store = self._backend.store
            store.authorizer.check_read(call.caller, operation)
            if type(operation) is o.Txn:
                cost = costs.estimate(store, operation, call.caller)
                if refusal := costs.find_refusal(store, operation, call.caller, cost, costs.MAX_REPEATED_IN_READ):
                    raise EtcdError(refusal)
            return await self._encode(await run_in_steps(store.read(operation)))

    async def _encode(self, result: o.KeyResult) -> bytes:
        if not self._scheduler.has_time():
            await self._scheduler.wait()
        parts = await run_in_steps(encode_result(result, self._context.header(result.revision)))
        size = sum(map(len, parts))
        if size > _MAX_RESPONSE_BYTES:
            text = f"grpc: trying to send message larger than max ({size} vs. {_MAX_RESPONSE_BYTES})"
            raise GrpcError(Status.RESOURCE_EXHAUSTED, text)
        return b"".join(parts) if size < _THREAD_BYTES else await asyncio.to_thread(b"".join, parts)

    # --- Writes ---

    def _put(self, data: bytes, call: Call) -> None:
        self._write(to_put(parse(m.PutRequest, data)), call)

    def _delete(self, data: bytes, call: Call) -> None:
        self._write(to_delete(parse(m.DeleteRangeRequest, data)), call)

    def _txn(self, data: bytes, call: Call) -> None:
        request = parse(m.TxnRequest, data)
        txn = to_txn(request, self._context.options.max_txn_ops)
        if not is_read_only(txn):
            self._write(txn, call)
            return
        self._context.admit(call)
        validate(txn)
        ranges = [each.request_range for each in (*request.success, *request.failure)]
        is_serializable = bool(ranges) and all(each.serializable for each in ranges)
        call.respond_with(partial(self._read, txn, call, is_serializable=is_serializable))

    def _write(self, operation: o.KeyOperation, call: Call) -> None:
        self._context.admit(call)
        validate(operation)
        self._context.writer.submit(operation, call.caller, partial(self._finish_write, call))

    def _finish_write(self, call: Call, result: Any) -> None:
        if type(result) is o.PutResult and result.prev_kv is None:
            call.respond(self._context.header(result.revision))
        elif type(result) is o.Failure:
            call.fail(EtcdError(result))
        else:
            call.respond_with(partial(self._encode, result))

    async def _compact(self, data: bytes, call: Call) -> bytes:
        """Compact the history. The call always waits for the end, as with `physical`."""
        self._context.admit(call)
        operation = o.Compact(parse(m.CompactionRequest, data).revision)
        result = await self._context.write(operation, call.caller, o.Done)
        return self._context.header(result.revision)


def _parse_range(data: bytes) -> tuple[o.Range, bool]:
    """Return a valid range, and whether it is serializable."""
    request = parse(m.RangeRequest, data)
    operation = to_range(request)
    validate(operation)
    return operation, request.serializable


_parse_short_range: Final = lru_cache(maxsize=2048)(_parse_range)
