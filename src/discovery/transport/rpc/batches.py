"""Batches: writes that wait at the same moment travel to a server in one RPC call.

A call costs both agents several times as much as the write in it. A batch is sent in the next event loop iteration, however few
writes it has. The server executes each of them like a call of its own, with its own token, limits, reply and error.

Consul's servers do not know the method for batches. After they have refused it, they get single calls.
"""

import asyncio
import logging
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from discovery.model.errors import DiscoveryError, RequestFailed
from discovery.model.methods import METHODS, Method
from discovery.model.naming import always, new_list
from discovery.model.records import Record
from discovery.tasks import BackgroundTasks, client_address, run_in_steps
from discovery.telemetry import fields
from discovery.wire import bounded_decode, go_msgpack

from .client import NoReply, RpcError, RpcPool
from .server import Dispatch

log = logging.getLogger(__name__)

MAX_WRITES: Final = 128
MAX_BYTES: Final = 64 * 1024
"""Limits for one batch, which a server starts without a pause. A larger write travels alone."""
_MAX_BATCHES_PER_CLIENT: Final = 256
"""Number of batches from one address that a server executes at the same time."""
_REFUSAL_SECONDS: Final = 600.0
"""Time for which a server that does not know batches gets none. It may be replaced or upgraded."""
_UNKNOWN_METHOD: Final = "rpc: can't find "

OnOutcome = Callable[[Any], None]
"""Function that receives the reply of a call, or its exception."""
Start = Callable[[Any, OnOutcome], bool]
"""Function that starts a request without a task. It returns False if it cannot, and may raise `DiscoveryError`."""


class BatchRequest(Record, frozen=True):
    """Encoded requests for one method."""

    method: str = always(str)
    bodies: list[bytes] = always(new_list)


class BatchReply(Record, frozen=True):
    """Encoded reply to each request, and the text of its error. One of the two is empty."""

    bodies: list[bytes] = always(new_list)
    errors: list[str] = always(new_list)


BATCH: Final = Method("Internal.Batch", BatchRequest, BatchReply, write=True)


# --- Client ----------------------------------------------------------------------------------------------------------


class _Batch:
    """Writes that have not been sent yet."""

    __slots__ = ("bodies", "callbacks", "size")

    def __init__(self) -> None:
        self.bodies: list[bytes] = []
        self.callbacks: list[OnOutcome] = []
        self.size = 0


class BatchClient:
    """Sends writes in batches. `timeout` is the time limit of a call in seconds. Closing `pool` fails all writes."""

    def __init__(self, pool: RpcPool, timeout: float) -> None:
        self._pool = pool
        self._timeout = timeout
        self._open: dict[tuple[str, str], _Batch] = {}
        """Batches that take further writes, by address and method."""
        self._refused_until: dict[str, float] = {}
        self._tasks = BackgroundTasks()

    async def call(self, address: str, method: Method[Any, Any], request: object) -> Any:
        """Execute a write like `RpcPool.call`. It continues if the caller is cancelled."""
        future = asyncio.get_running_loop().create_future()
        self.start(address, method, request, lambda outcome: None if future.done() else future.set_result(outcome))
        outcome = await future
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def start(self, address: str, method: Method[Any, Any], request: object, on_outcome: OnOutcome) -> None:
        """Queue a write. `on_outcome` later receives its reply, an `RpcError` or a `NoReply`."""
        body = go_msgpack.encode(request)
        batch = self._open.get((address, method))
        if batch is None or batch.size + len(body) > MAX_BYTES or len(batch.bodies) == MAX_WRITES:
            batch = self._open[address, method] = _Batch()
            self._tasks.spawn(self._send(address, method, batch))
        batch.bodies.append(body)
        batch.callbacks.append(on_outcome)
        batch.size += len(body)

    async def _send(self, address: str, method: Method[Any, Any], batch: _Batch) -> None:
        if self._open.get((address, method)) is batch:
            del self._open[address, method]
        outcomes = await self._send_together(address, method, batch.bodies) if len(batch.bodies) > 1 else None
        if outcomes is None:
            for body, on_outcome in zip(batch.bodies, batch.callbacks, strict=True):
                self._tasks.spawn_with_callback(self._pool.call_encoded(address, method, body, self._timeout), on_outcome)
            return
        for outcome, on_outcome in zip(outcomes, batch.callbacks, strict=True):
            on_outcome(outcome)

    async def _send_together(self, address: str, method: Method[Any, Any], bodies: list[bytes]) -> Sequence[object] | None:
        """Return the outcome of each write. None: the server does not know batches, and has executed nothing."""
        now = asyncio.get_running_loop().time()
        if now < self._refused_until.get(address, now):
            return None
        try:
            reply = await self._pool.call(address, BATCH, BatchRequest(method, bodies), self._timeout)
            return _decode_outcomes(reply, method, len(bodies))
        except NoReply as error:
            return [error] * len(bodies)
        except RpcError as error:
            if not error.text.startswith(_UNKNOWN_METHOD):
                return [error] * len(bodies)
        self._refused_until[address] = now + _REFUSAL_SECONDS
        return None


def _decode_outcomes(reply: BatchReply, method: Method[Any, Any], count: int) -> list[object]:
    """Return the reply or the error of each of `count` writes. Raises `RpcError` if the batch is malformed."""
    if not len(reply.bodies) == len(reply.errors) == count:
        raise RpcError(f"the reply to a batch has {len(reply.bodies)} results, expected {count}")
    decode = go_msgpack.make_decoder(cast(Hashable, method.reply_type))
    try:
        return [RpcError(error) if error else decode(body) for body, error in zip(reply.bodies, reply.errors, strict=True)]
    except go_msgpack.DecodeError as error:
        raise RpcError(f"codec.decoder: {error}") from None


# --- Server ----------------------------------------------------------------------------------------------------------


class _Outcomes:
    """Reply to a batch of `count` writes, while they are executed."""

    def __init__(self, method: str, count: int) -> None:
        self._method = method
        self._missing = count
        self.reply = BatchReply([b""] * count, [""] * count)
        self.complete = asyncio.Event()

    def set(self, position: int, outcome: object) -> None:
        if isinstance(outcome, Exception):
            if not isinstance(outcome, DiscoveryError | go_msgpack.DecodeError):
                log.error("RPC method failed with an internal error", exc_info=outcome, extra=fields(method=self._method))
            self.reply.errors[position] = str(outcome) or type(outcome).__name__
        else:
            self.reply.bodies[position] = go_msgpack.encode(outcome)
        self._missing -= 1
        if not self._missing:
            self.complete.set()


class BatchServer:
    """Adds batches to the methods that `dispatch` executes. `starters` has a faster way for some methods."""

    def __init__(self, dispatch: Dispatch, starters: Mapping[str, Start], tasks: BackgroundTasks) -> None:
        self._dispatch = dispatch
        self._starters = starters
        self._tasks = tasks
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def dispatch(self, method: Method[Any, Any], request: Any) -> object:
        """Execute a batch or a single call, and return the reply. Raises `DiscoveryError`."""
        if method is not BATCH:
            return await self._dispatch(method, request)
        method = _check_batch(request)
        async with self._slots.setdefault(client_address.get(), asyncio.Semaphore(_MAX_BATCHES_PER_CLIENT)):
            return await self._execute_batch(method, request.bodies)

    async def _execute_batch(self, method: Method[Any, Any], bodies: list[bytes]) -> BatchReply:
        outcomes = _Outcomes(method, len(bodies))
        decode, start = go_msgpack.make_decoder(cast(Hashable, method.request_type)), self._starters.get(method)
        for position, body in enumerate(bodies):
            on_outcome = partial(outcomes.set, position)
            try:
                if bounded_decode.is_simple(body):
                    request = decode(body)
                else:
                    request = await run_in_steps(bounded_decode.decode_in_steps(body, method.request_type))
                if start is None or not start(request, on_outcome):
                    self._tasks.spawn_with_callback(self.dispatch(method, request), on_outcome)
            except (DiscoveryError, go_msgpack.DecodeError) as error:
                on_outcome(error)
        await outcomes.complete.wait()
        return outcomes.reply


def _check_batch(request: BatchRequest) -> Method[Any, Any]:
    """Return the method of a batch. Raises `RequestFailed` if no agent would send this batch."""
    method = METHODS.get(request.method)
    if method is None or not method.batched:
        raise RequestFailed(f"{_UNKNOWN_METHOD}method {request.method[:64]} for batches")
    count, size = len(request.bodies), sum(map(len, request.bodies))
    if not 0 < count <= MAX_WRITES or size > MAX_BYTES:
        raise RequestFailed(f"batch of {count} writes and {size} bytes, expected 1 to {MAX_WRITES} and at most {MAX_BYTES} bytes")
    return method
