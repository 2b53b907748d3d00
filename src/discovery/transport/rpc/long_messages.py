"""Encoding and decoding of long RPC messages with pauses, so that they do not block the event loop."""

from collections.abc import AsyncGenerator
from typing import Final, cast

import msgspec

from discovery.model.rpc.delegate import SharedResult
from discovery.tasks import Pauses, run_in_steps
from discovery.wire import go_msgpack

_PART_BYTES: Final = 256 * 1024
"""Approximate size of the parts of a long message."""


async def encode_in_parts(message: object, shared: SharedResult | None = None) -> AsyncGenerator[list[bytes]]:
    """Yield the encoded body of a message in one or more parts, each a list of chunks.

    The chunks are not joined, because many messages may share the same chunks.
    """
    pauses = Pauses()
    pending: list[bytes] = []
    size = 0
    is_first = True
    for chunk in go_msgpack.encode_in_chunks(message, shared):
        if size >= _PART_BYTES:
            yield pending
            pending = []
            size = 0
            is_first = False
        pending.append(chunk)
        size += len(chunk)
        # A large first part is not counted yet. During a pause, any number of other replies could encode theirs.
        if not (is_first and size >= _PART_BYTES):
            await pauses.pause_if_due()
    yield pending


async def decode_message[T](body: bytes | memoryview, message_type: type[T]) -> T:
    """Decode the body of a message. A long body arrives as a `memoryview`. Raises `DecodeError`."""
    if isinstance(body, memoryview) and issubclass(message_type, msgspec.Struct):
        return cast(T, await run_in_steps(go_msgpack.decode_in_steps(body, message_type)))
    return go_msgpack.decode(body, message_type)
