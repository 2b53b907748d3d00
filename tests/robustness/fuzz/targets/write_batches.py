"""Batches of forwarded writes, from `BatchClient` to `BatchServer`. The second implementation is one call for each write.

The first byte selects the method. `SEPARATOR` divides the encoded writes. The first of them is also used as a whole batch from
an unknown client, and as the reply of an unknown server.

- A batch executes the same writes as single calls, each of them once, and each caller gets the same reply or error.
- Each executed write can be encoded again, as a reply that contains it must be.
- An invalid batch raises `DecodeError` or `RequestFailed`, and executes nothing.
- Whatever the server replies, each write has one outcome: a reply of the right type, or an `RpcError`.
"""

import asyncio
import zlib
from collections.abc import Sequence
from typing import Any, Final, cast

import msgspec

from discovery.base.errors import InvalidRequest, RequestFailed, get_kind
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.tasks import run_in_steps
from discovery.transport.rpc.batches import BATCH, BatchClient, BatchReply, BatchRequest, BatchServer
from discovery.transport.rpc.client import RpcError, RpcPool
from discovery.wire import bounded_decode, go_msgpack
from tests.framework.schema import METHODS
from tests.robustness.fuzz.connections import Loop
from tests.robustness.fuzz.target import SEPARATOR, Target

_METHODS: Final = [method for method in METHODS.values() if method.batched and method.write]
_loop: Final = Loop(instant_seconds=1)


class _Pool:
    """Connection pool with a server behind it. `reply` replaces the replies of the server to batches."""

    def __init__(self, reply: bytes | None = None) -> None:
        self.executed: list[bytes] = []
        self._reply = reply
        self._server = BatchServer(METHODS, self._execute, self._execute_many)

    async def call(self, address: str, method: Method[Any, Any], request: object, timeout: float) -> Any:
        return await self.call_encoded(address, method, go_msgpack.encode(request), timeout)

    async def call_encoded(self, _address: str, method: Method[Any, Any], body: bytes, _timeout: float) -> Any:
        try:
            if method is BATCH and self._reply is not None:
                return go_msgpack.decode(self._reply, BatchReply)
            if bounded_decode.is_simple(body):
                request = go_msgpack.decode(body, method.request_type)
            else:
                request = await run_in_steps(bounded_decode.decode_in_steps(body, method.request_type))
            go_msgpack.check_untyped([request])
            return go_msgpack.decode(go_msgpack.encode(await self._server.dispatch(method, request)), method.reply_type)
        except (go_msgpack.DecodeError, InvalidRequest, RequestFailed) as error:
            raise RpcError(str(error), sent_kind=get_kind(error)) from None

    async def _execute(self, method: Method[Any, Any], request: object) -> object:
        """Return a reply or raise an error, both of which depend on the request."""
        self.executed.append(go_msgpack.encode(request))
        number = zlib.crc32(self.executed[-1])
        if number % 4 == 0:
            raise InvalidRequest(f"refused {number}")
        return {bool: number % 4 == 1, str: str(number), r.Empty: r.Empty()}[method.reply_type]

    async def _execute_many(self, method: Method[Any, Any], requests: Sequence[object]) -> Sequence[object]:
        return await asyncio.gather(*(self._execute(method, request) for request in requests), return_exceptions=True)

    async def send(self, method: Method[Any, Any], bodies: list[bytes]) -> list[object]:
        """Return the reply or the text of the error for each write."""
        outcomes = await BatchClient(cast(RpcPool, self), 1).call_many("server", method, [*map(msgspec.Raw, bodies)])
        assert len(outcomes) == len(bodies)
        for outcome in outcomes:
            if not isinstance(outcome, (RpcError, method.reply_type)):
                raise outcome
        return [("error", outcome.text) if isinstance(outcome, RpcError) else outcome for outcome in outcomes]


async def _compare(method: Method[Any, Any], bodies: list[bytes]) -> None:
    together, alone = _Pool(), _Pool()
    assert await together.send(method, bodies) == [(await alone.send(method, [body]))[0] for body in bodies]
    assert sorted(together.executed) == sorted(alone.executed)
    await _Pool(reply=bodies[0]).send(method, [b"\x80"] * 2)
    pool = _Pool()
    try:
        reply = await pool.call_encoded("server", BATCH, bodies[0], 1)
    except RpcError:
        assert not pool.executed
    else:
        assert len(reply.bodies) == len(reply.errors) == len(pool.executed)


def _check(data: bytes) -> None:
    if data:
        _loop.run_until_complete(_compare(_METHODS[data[0] % len(_METHODS)], data[1:].split(SEPARATOR)))


def _examples() -> dict[str, bytes]:
    nested: dict[str, Any] = {"a": [[[1.5]]] * 70}
    service = m.NodeService(id="web", service="web", tags=["a"], proxy=m.Proxy(config=nested))
    writes = [
        r.RegisterRequest(node="n", address="10.0.0.1", service=service, check=m.HealthCheck(check_id="c")),
        r.DeregisterRequest(node="n", service_id="web"),
        r.KVSRequest(op="cas", token="t", dir_ent=m.DirEntry(key="a", value=b"v", modify_index=7)),
        r.SessionRequest(op="create", session=m.Session(node="n", ttl="10s")),
    ]
    examples = {}
    for write in writes:
        number, method = next(each for each in enumerate(_METHODS) if each[1].request_type is type(write))
        start, body = bytes((number,)), go_msgpack.encode(write)
        reply = BatchReply([go_msgpack.encode(method.reply_type()), b""], ["", "refused"], [0, 400], ["other", "other"])
        examples[f"writes {method}"] = start + SEPARATOR.join((body, b"\x80", b"\xc0"))
        examples[f"batch {method}"] = start + go_msgpack.encode(BatchRequest(method, [body, b"\x80"]))
        examples[f"reply {method}"] = start + go_msgpack.encode(reply)
    return examples


TARGET = Target(_check, _examples(), (SEPARATOR, b"\x91" * 40, *map(go_msgpack.encode, _METHODS)), max_bytes=2048)
