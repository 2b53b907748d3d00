"""RPC calls from a range process to the main Raft group. The process sends them to its parent server, which executes them."""

import asyncio
import itertools

import msgspec

from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.daemon.children.channel import Channel
from discovery.model.rpc.methods import Method
from discovery.wire import go_msgpack

from .calls import decode_error
from .messages import Call, Cancel, Outcome


class ServerLink:
    """RPC client that a range process uses to send calls over the channel to its parent server.

    This class does not read from the channel. Its owner does, and must pass each `Outcome` to `receive`, which completes the
    waiting call.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._numbers = itertools.count()
        self._waiting: dict[int, asyncio.Future[Outcome | None]] = {}
        self._is_closed = False

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Have the server execute a request as if it were its own. Raises the same errors as `GroupClient.call`."""
        if self._is_closed:
            raise NoLeader("this server has stopped")
        number = next(self._numbers)
        waiter = self._waiting[number] = asyncio.get_running_loop().create_future()
        self._channel.send(Call(number, str(method), go_msgpack.encode(request)))
        try:
            outcome = await waiter
        finally:
            if self._waiting.pop(number, None) is not None:
                self._channel.send(Cancel(number))
        if outcome is None:
            raise OutcomeUnknown("the server is shutting down") if method.write else NoLeader("this server has stopped")
        if outcome.error:
            raise decode_error(outcome.error, outcome.kind)
        return go_msgpack.decode(outcome.reply, method.reply_type)

    def receive(self, outcome: Outcome) -> None:
        self._finish(outcome.number, outcome)

    def close(self) -> None:
        """Fail all pending and future calls. Call this when the channel has closed."""
        self._is_closed = True
        for number in list(self._waiting):
            self._finish(number, None)

    def _finish(self, number: int, outcome: Outcome | None) -> None:
        waiter = self._waiting.pop(number, None)
        if waiter is not None and not waiter.done():
            waiter.set_result(outcome)
