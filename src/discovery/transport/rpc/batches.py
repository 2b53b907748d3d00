"""Batches: several requests that are sent to a server in one RPC call.

The problem: an RPC call costs both agents several times as much as the small request in it. That limits the throughput of an
agent that forwards many writes or reads of keys.

The rule: requests for the same server and method that wait at the same moment share one call of `Internal.Batch`. The batch is
sent as soon as an event loop iteration adds no request to it, however few requests it has. A batch is not a transaction: the
server executes each request like a separate call, with its own token, limits and *outcome*, which is its reply or its error.

1. Three HTTP clients each write a key through the same agent, at the same moment. The first write opens a batch, and the other
   two join it.
2. The next event loop iteration adds no write, so the agent sends the batch.
3. The server executes the three writes concurrently. The token of the second write does not have the permission.
4. One reply contains the three outcomes. The first and third clients get a success, and the second gets its error.

It would be simpler to collect requests for a fixed time. But then every request would be delayed, even on an idle agent.

Reads of keys share a batch only if they ask for the same consistency, so that a stale read never waits for a consistent one. A
read that would delay the others or make the reply too long gets the outcome `SendAlone`, and the agent repeats it in a separate
call.

Consul's servers do not know `Internal.Batch`. A server that has rejected it gets separate calls for the next ten minutes.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Generator, Hashable, Mapping, Sequence
from itertools import chain, repeat
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, RequestFailed, get_client_status, get_kind
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import IndexedDirEntries
from discovery.syntax.field_names import always, new_list
from discovery.tasks import BackgroundTasks, client_address, run_in_steps, wait_while_growing
from discovery.telemetry import fields
from discovery.wire import bounded_decode, go_msgpack

from .backlog import caller_backlog
from .client import NoReply, RpcError, RpcPool
from .server import Dispatch

log = logging.getLogger(__name__)

MAX_WRITES: Final = 128
MAX_BYTES: Final = 64 * 1024
"""Maximum number (`MAX_WRITES`) and total size (`MAX_BYTES`) of the requests in one batch.

The limits are needed because a server starts all requests of a batch without letting other tasks run. A write that is larger than
`MAX_BYTES` is sent in a separate call.
"""
MAX_VALUE_BYTES: Final = 1 << 20
"""Maximum total size of the KV values in the reply to one batch of reads."""
_UNCOUNTED_BYTES: Final = 4096
"""Size up to which a reply is not counted in the memory limits. This saves ordinary calls the cost of the accounting."""
_MAX_BATCHES_PER_CLIENT: Final = 256
"""Maximum number of batches from one IP address that a server executes at the same time."""
_REFUSAL_SECONDS: Final = 600.0
"""Time for which a server gets separate calls after it has rejected a batch.

Afterwards it gets batches again, because it may have been replaced or upgraded.
"""

DispatchMany = Callable[[Method[Any, Any], Sequence[Any]], Awaitable[Sequence[object]]]
"""Function that executes requests for one method concurrently. It returns the outcome of each: its reply or its exception."""


class BatchRequest(Record, frozen=True):
    """Encoded requests for one method."""

    method: str = always(str)
    bodies: list[bytes] = always(new_list)


class BatchReply(Record, frozen=True):
    """Reply to a batch: for each request, either the encoded reply in `bodies` or the error text in `errors`.

    `statuses` and `kinds` contain the HTTP status and the error kind of each request, as in `ReplyHeader`. They are None if all
    requests have succeeded.
    """

    bodies: list[bytes] = always(new_list)
    errors: list[str] = always(new_list)
    statuses: list[int] | None = None
    kinds: list[str] | None = None


BATCH: Final = Method("Internal.Batch", BatchRequest, BatchReply, write=True)


class SendAlone(RequestFailed):
    """Outcome of a read that a batch has not answered. It needs a call of its own."""

    def __init__(self) -> None:
        super().__init__("rpc: send this read in a call of its own", kind=ErrorKind.SEND_ALONE)


def _count_value_bytes(outcome: object) -> int:
    return len(outcome.entries[0].value or b"") if type(outcome) is IndexedDirEntries and outcome.entries else 0


def _count_as_unread(size: int) -> None:
    """Count `size` bytes of KV values in the current call's reply as memory of the caller's connection.

    The bytes count until the client has read the reply. Small sizes are ignored.
    """
    if size > _UNCOUNTED_BYTES and (backlog := caller_backlog.get()) is not None:
        backlog.count_forwarded(size)


# --- Client ----------------------------------------------------------------------------------------------------------


class _Batch:
    """Encoded requests for one call, and the task that returns their outcomes."""

    outcomes: asyncio.Task[Sequence[object]]

    def __init__(self) -> None:
        self.bodies: list[bytes] = []
        self.size = 0


_BatchKey = tuple[str, Method[Any, Any], tuple[bool, ...]]
"""What the requests of a batch have in common: address, method and consistency."""


class BatchClient:
    """Sends requests in batches. `timeout` is the time limit of a call in seconds. Closing `pool` fails all requests."""

    def __init__(self, pool: RpcPool, timeout: float) -> None:
        self._pool = pool
        self._timeout = timeout
        self._open: dict[_BatchKey, _Batch] = {}
        """Batches that have not been sent yet, so that further requests can join them."""
        self._refused_until: dict[str, float] = {}
        """Time until which a server that has rejected a batch gets separate calls, by address."""
        self._is_reading = False
        """Whether a single read is in progress that was sent at once, without a batch. Further reads then go in batches."""
        self._tasks = BackgroundTasks()

    async def call(self, address: str, method: Method[Any, Any], request: object) -> Any:
        """Execute a request like `RpcPool.call`, but in a batch if possible. Raises `RpcError` and `NoReply`.

        Cancelling the caller does not stop a write.
        """
        (outcome,) = await self.call_many(address, method, (request,))
        if isinstance(outcome, SendAlone):
            return await self.call_alone(address, method, request)
        _count_as_unread(_count_value_bytes(outcome))
        if isinstance(outcome, Exception):
            try:
                raise outcome
            finally:
                # The traceback refers to this frame. With a reference back, both and the request would remain in memory.
                del outcome
        return outcome

    def call_alone(self, address: str, method: Method[Any, Any], request: object) -> Awaitable[Any]:
        """Execute a request in a call of its own. Raises `RpcError` and `NoReply`."""
        return self._pool.call(address, method, request, self._timeout)

    async def call_many(self, address: str, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        """Execute one or more writes, or reads with the same consistency.

        Return the outcome of each: its reply, an `RpcError`, a `NoReply` or, for a read, `SendAlone`.
        """
        if len(requests) == 1 and not (method.write or self._is_reading):
            # The only read need not wait for others.
            self._is_reading = True
            try:
                return [await _catch_failure(self.call_alone(address, method, requests[0]))]
            finally:
                self._is_reading = False
        key = address, method, () if method.write else (requests[0].allow_stale, requests[0].require_consistent)
        batch = self._open.get(key) or self._open_batch(key)
        batches = [batch]
        start = len(batch.bodies)
        for body in go_msgpack.encode_each(requests):
            if batch.bodies and (batch.size + len(body) > MAX_BYTES or len(batch.bodies) == MAX_WRITES):
                batch = self._open_batch(key)
                batches.append(batch)
            batch.bodies.append(body)
            batch.size += len(body)
        outcomes: list[Any] = []
        for batch in batches:
            outcomes += await asyncio.shield(batch.outcomes)
        return outcomes[start : start + len(requests)]

    def _open_batch(self, key: _BatchKey) -> _Batch:
        batch = self._open[key] = _Batch()
        batch.outcomes = self._tasks.spawn(self._send(key, batch))
        return batch

    async def _send(self, key: _BatchKey, batch: _Batch) -> Sequence[object]:
        address, method, _ = key
        await wait_while_growing(batch.bodies, MAX_WRITES)
        if self._open.get(key) is batch:
            del self._open[key]
        if len(batch.bodies) == 1:
            return [await _catch_failure(self._pool.call_encoded(address, method, batch.bodies[0], self._timeout))]
        if (outcomes := await self._send_together(address, method, batch.bodies)) is not None:
            return outcomes
        if not method.write:
            return [SendAlone()] * len(batch.bodies)
        calls = [self._pool.call_encoded(address, method, body, self._timeout) for body in batch.bodies]
        return list(await asyncio.gather(*calls, return_exceptions=True))

    async def _send_together(self, address: str, method: Method[Any, Any], bodies: list[bytes]) -> Sequence[object] | None:
        """Send the requests as one batch, and return the outcome of each.

        Return None if the server has executed none of them and needs a separate call for each.
        """
        now = asyncio.get_running_loop().time()
        if now < self._refused_until.get(address, now):
            return None
        try:
            reply = await self._pool.call(address, BATCH, BatchRequest(method, bodies), self._timeout)
            return _decode_outcomes(reply, method, len(bodies))
        except NoReply as error:
            return [error] * len(bodies)
        except RpcError as error:
            if error.kind in (ErrorKind.UNKNOWN_METHOD, ErrorKind.METHOD_NOT_BATCHED):
                self._refused_until[address] = now + _REFUSAL_SECONDS
                return None
            return None if error.kind is ErrorKind.MALFORMED_BATCH else [error] * len(bodies)


async def _catch_failure(call: Awaitable[object]) -> object:
    """Return the reply to a call, or its `RpcError` or `NoReply`."""
    try:
        return await call
    except (RpcError, NoReply) as error:
        return error.copy()


def _decode_outcomes(reply: BatchReply, method: Method[Any, Any], count: int) -> list[object]:
    """Return the reply or the error of each of `count` requests. Raises `RpcError` if the batch is malformed."""
    if not len(reply.bodies) == len(reply.errors) == count:
        raise RpcError(f"the reply to a batch has {len(reply.bodies)} results, expected {count}")
    decode = go_msgpack.make_decoder(cast(Hashable, method.reply_type))
    try:
        if not any(reply.errors):
            return go_msgpack.decode_each(reply.bodies, method.reply_type)
        statuses = chain(reply.statuses or (), repeat(0))
        kinds = chain(reply.kinds or (), repeat(""))
        return [
            _convert_error(RpcError(text, status, kind), method) if text else decode(body)
            for body, text, status, kind in zip(reply.bodies, reply.errors, statuses, kinds, strict=False)
        ]
    except go_msgpack.DecodeError as error:
        raise RpcError(f"codec.decoder: {error}") from None


def _convert_error(error: RpcError, method: Method[Any, Any]) -> Exception:
    return SendAlone() if error.kind is ErrorKind.SEND_ALONE and not method.write else error


# --- Server ----------------------------------------------------------------------------------------------------------


class BatchServer:
    """Server side of batches. It passes the requests of a batch to `dispatch_many`, and other calls to `dispatch`."""

    def __init__(self, methods: Mapping[str, Method[Any, Any]], dispatch: Dispatch, dispatch_many: DispatchMany) -> None:
        self._methods = methods
        self._dispatch = dispatch
        self._dispatch_many = dispatch_many
        self._decoding = asyncio.Lock()
        """Lock that lets only one batch be decoded in steps at a time.

        An event loop iteration thus contains at most one such step.
        """
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def dispatch(self, method: Method[Any, Any], request: Any) -> object:
        """Execute a batch or a single call, and return the reply. Raises `DiscoveryError`."""
        if method is not BATCH:
            return await self._dispatch(method, request)
        method = _check_batch(request, self._methods.get(request.method))
        async with self._slots.setdefault(client_address.get(), asyncio.Semaphore(_MAX_BATCHES_PER_CLIENT)):
            requests = await self._decode(method, request.bodies)
            if not method.write and any(each.min_query_index for each in requests):
                raise RequestFailed("batch with a blocking query, expected only reads that do not wait")
            outcomes = await self._dispatch_many(method, requests)
        if not method.write:
            outcomes = _limit_values(outcomes)
        if set(map(type, outcomes)) in ({bool}, {IndexedDirEntries}):
            return BatchReply(go_msgpack.encode_each(outcomes), [""] * len(outcomes))
        errors = [_describe_error(outcome, method) if isinstance(outcome, Exception) else "" for outcome in outcomes]
        bodies = [b"" if error else go_msgpack.encode(each) for each, error in zip(outcomes, errors, strict=True)]
        if not any(errors):
            return BatchReply(bodies, errors)
        return BatchReply(bodies, errors, list(map(get_client_status, outcomes)), [get_kind(each).value for each in outcomes])

    async def _decode(self, method: Method[Any, Any], bodies: list[bytes]) -> list[Any]:
        """Decode the requests within the limits of single calls. Raises `RequestFailed`."""
        try:
            if all(map(bounded_decode.is_simple, bodies)):
                requests = go_msgpack.decode_each(bodies, method.request_type)
            else:
                async with self._decoding:
                    requests = await run_in_steps(_decode_in_steps(method, bodies))
            go_msgpack.check_untyped(requests)
        except go_msgpack.DecodeError as error:
            raise RequestFailed(f"batch with a malformed write: {error}", kind=ErrorKind.MALFORMED_BATCH) from None
        return requests


def _limit_values(outcomes: Sequence[object]) -> Sequence[object]:
    """Replace the replies with the longest values by `SendAlone`, until the other values fit into `MAX_VALUE_BYTES`."""
    sizes = list(map(_count_value_bytes, outcomes))
    if (total := sum(sizes)) > MAX_VALUE_BYTES:
        outcomes = list(outcomes)
        positions = sorted(range(len(sizes)), key=sizes.__getitem__)
        while total > MAX_VALUE_BYTES:
            position = positions.pop()
            outcomes[position] = SendAlone()
            total -= sizes[position]
    _count_as_unread(total)
    return outcomes


def _decode_in_steps(method: Method[Any, Any], bodies: list[bytes]) -> Generator[None, None, list[Any]]:
    decode = go_msgpack.make_decoder(cast(Hashable, method.request_type))
    requests = []
    for body in bodies:
        if bounded_decode.is_simple(body):
            requests.append(decode(body))
        else:
            requests.append((yield from bounded_decode.decode_in_steps(body, method.request_type)))
            yield
    return requests


def _describe_error(error: Exception, method: str) -> str:
    if not isinstance(error, DiscoveryError):
        log.error("RPC method failed with an internal error", exc_info=error, extra=fields(method=method))
    return str(error) or type(error).__name__


def _check_batch(request: BatchRequest, method: Method[Any, Any] | None) -> Method[Any, Any]:
    """Check a batch, and return `method`.

    Raises `RequestFailed` if the method is unknown or cannot be batched, or if the batch is empty or too large.
    """
    if method is None or not method.batched:
        raise RequestFailed(f"rpc: can't find method {request.method[:64]} for batches", kind=ErrorKind.METHOD_NOT_BATCHED)
    count = len(request.bodies)
    size = sum(map(len, request.bodies))
    if not 0 < count <= MAX_WRITES or size > MAX_BYTES:
        raise RequestFailed(f"batch of {count} writes and {size} bytes, expected 1 to {MAX_WRITES} and at most {MAX_BYTES} bytes")
    return method
