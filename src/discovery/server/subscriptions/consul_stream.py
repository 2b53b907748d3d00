"""The gRPC call with which Consul's client agents, since release 1.10, watch the health of a service.

After ABORTED, a client drops its instances and subscribes again. After other errors, it keeps them and sends their index.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from discovery.base.errors import ViewInvalid
from discovery.tasks import get_scheduler, load_module
from discovery.transport.grpc.calls import Call, Router
from discovery.transport.grpc.server_port import report_errors
from discovery.wire.consul_forms import SUBSCRIBE_PATH

from .publisher import Publisher
from .topics import Format

MAX_CHANGE_BYTES = 4 * 2**20
"""Maximum size of one change, which is gRPC clients' default limit for a message.

A client would reject a larger change, and request it again and again.
"""
MIN_INSTANCES_TO_RESUME = 100
"""Minimum number of instances for which a subscription is resumed. A smaller service gets all its instances again.

That costs little, and it helps the client, which forgets its last error only when it receives an event.
"""
_MESSAGES_PER_STEP: Final = 256
_COPIES_OF_REQUEST: Final = 4
"""Factor by which the size of a request is multiplied to estimate the memory that its subscription uses.

The subscription, its topic and the store's watch each keep a copy of the service name.
"""


def create_router(publisher: Publisher, admit: Callable[[], Awaitable[None]]) -> Router:
    """Return a router with the stream. `admit` delays a call, or rejects it with `DiscoveryError`."""
    router = Router()
    router.add_server_stream(SUBSCRIBE_PATH, partial(_subscribe, publisher, admit))
    return router


async def _subscribe(publisher: Publisher, admit: Callable[[], Awaitable[None]], message: bytes, call: Call) -> None:
    call.hold(_COPIES_OF_REQUEST * len(message))
    with report_errors():
        await admit()
        await _send_events(publisher, message, call)


async def _send_events(publisher: Publisher, encoded_request: bytes, call: Call) -> None:
    await load_module("discovery.wire.health_events")
    from discovery.wire import health_events

    request = health_events.decode_request(encoded_request)
    async with publisher.subscribe(request) as subscription:
        if subscription.count_instances() < MIN_INSTANCES_TO_RESUME:
            subscription.index = 0
        while not call.has_ended:
            is_first = not subscription.index
            update, messages = await subscription.receive(Format(health_events.encode_update, health_events.encode_events))
            if is_first:
                if request.min_query_index:
                    call.send(health_events.NEW_SNAPSHOT_FOLLOWS)
            elif update.is_snapshot:
                raise ViewInvalid("the client has read too slowly, subscribe again")
            elif messages and len(messages[0]) > MAX_CHANGE_BYTES:
                raise ViewInvalid("the change is too large for one event, subscribe again")
            for number, message in enumerate(messages, 1):
                call.send(message)
                await call.drain()
                if number % _MESSAGES_PER_STEP == 0 and not get_scheduler().has_time():
                    await get_scheduler().wait()
            # An idle subscriber must not keep an old snapshot in memory.
            del update, messages
