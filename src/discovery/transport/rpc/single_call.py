"""RPC call on a connection of its own, for agents that have no certificate yet."""

import asyncio
from typing import Final

import msgspec

from discovery.model.rpc.methods import Method
from discovery.transport.connection import Connection
from discovery.transport.dialer import Dialer
from discovery.transport.network_errors import describe_network_error
from discovery.wire import go_msgpack, msgpack_rpc

from .client import NoReply, RpcError

_MAX_REPLY_BYTES: Final = 1 << 20


class _Call(Connection):
    """Connection that receives one reply."""

    def __init__(self) -> None:
        super().__init__()
        self._parser = msgpack_rpc.MessageParser(_MAX_REPLY_BYTES)
        self.reply: asyncio.Future[msgpack_rpc.Message] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        try:
            messages = self._parser.feed(data)
        except msgpack_rpc.MalformedStream as error:
            self._fail(error)
            return
        if messages and not self.reply.done():
            self.reply.set_result(messages[0])

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._fail(exc or ConnectionResetError("closed before the reply"))

    def _fail(self, error: Exception) -> None:
        if not self.reply.done():
            self.reply.set_exception(error)


async def call_without_certificate[Request: msgspec.Struct, Reply](
    dialer: Dialer, address: str, method: Method[Request, Reply], request: Request, *, timeout: float
) -> Reply:
    """Call a method that servers offer to clients without a certificate.

    Raises `RpcError`, and `NoReply` after `timeout` seconds.
    """
    connection = _Call()
    try:
        async with asyncio.timeout(timeout):
            await dialer.dial_without_certificate(address, connection)
            connection.transport.write(msgpack_rpc.encode_request(1, method, go_msgpack.encode(request)))
            message = await connection.reply
        header = msgpack_rpc.read_reply_header(message.header)
        if header.error:
            raise RpcError(header.error, header.status, header.kind)
        return go_msgpack.decode(bytes(message.body), method.reply_type)
    except (OSError, msgpack_rpc.MalformedStream, go_msgpack.DecodeError) as error:
        raise NoReply(address, sent=True, reason=describe_network_error(error) or f"no reply within {timeout:g} s") from error
    finally:
        if hasattr(connection, "transport"):
            connection.transport.abort()
