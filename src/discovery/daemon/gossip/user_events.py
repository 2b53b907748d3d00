"""User events: their format on the network, and the latest events that concern this agent.

Source: Consul documentation of events. The payload format is the one that Consul agents send.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import msgpack
import msgspec

from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.base.identifiers import compute_event_index, fold
from discovery.model.agent import AgentService, UserEvent
from discovery.syntax.regular_expressions import InvalidPattern, compile_pattern
from discovery.tasks import runtime

EVENT_PREFIX: Final = "consul:event:"
"""Prefix that distinguishes user events from Consul's internal events in the gossip pool."""
_MAX_EVENTS: Final = 256
_VERSION: Final = 1


class UserEvents:
    """Latest user events that this agent received. `services` returns the services of this agent."""

    def __init__(self, node_name: str, services: Callable[[], Iterable[AgentService]]) -> None:
        self._node_name = node_name
        self._services = services
        self._events: deque[UserEvent] = deque(maxlen=_MAX_EVENTS)
        self._waiters: list[asyncio.Future[None]] = []

    def events(self) -> Sequence[UserEvent]:
        return list(self._events)

    async def wait_for_event(self) -> None:
        """Return when the next event has been received."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        await waiter

    def receive(self, name: str, payload: bytes, l_time: int) -> None:
        """Store an event of the gossip pool. Ignore internal events, invalid ones and those whose filters exclude this agent."""
        if not name.startswith(EVENT_PREFIX):
            return
        event = decode_event(payload)
        if event is None or not self._matches_agent(event):
            return
        self._events.append(msgspec.structs.replace(event, l_time=l_time))
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _matches_agent(self, event: UserEvent) -> bool:
        if event.node_filter and not _matches_any(event.node_filter, [self._node_name]):
            return False
        if not event.service_filter:
            return True
        return any(
            _matches_any(event.service_filter, [service.id])
            and (not event.tag_filter or _matches_any(event.tag_filter, service.tags))
            for service in self._services()
        )


def _matches_any(expression: str, texts: Collection[str]) -> bool:
    try:
        pattern = compile_pattern(expression, ignore_case=True)
    except InvalidPattern:
        return False
    return any(pattern.search(text) or pattern.search(fold(text)) for text in texts)


def create_event(event: UserEvent) -> UserEvent:
    """Validate the filters of `event`, and return it with a new ID. Raises `InvalidRequest`."""
    if event.tag_filter and not event.service_filter:
        raise InvalidRequest("Cannot provide tag filter without service filter")
    for kind, expression in (("node", event.node_filter), ("service", event.service_filter), ("tag", event.tag_filter)):
        try:
            compile_pattern(expression)
        except InvalidPattern as error:
            raise InvalidRequest(f"Invalid {kind} filter: {error}") from None
    return msgspec.structs.replace(event, id=runtime.create_uuid(), version=_VERSION)


def encode_event(event: UserEvent) -> bytes:
    document: dict[str, object] = {"ID": event.id, "n": event.name}
    if event.payload:
        document["p"] = event.payload
    for key, value in (("nf", event.node_filter), ("sf", event.service_filter), ("tf", event.tag_filter)):
        if value:
            document[key] = value
    document["v"] = event.version
    return bytes(msgpack.packb(document, use_bin_type=True))


def decode_event(data: bytes) -> UserEvent | None:
    """Return the event in `data`, or None if `data` has another format.

    Any member can send an event. One with other types or without a UUID would make lists and watches of all events fail.
    """
    try:
        document = msgpack.unpackb(data, raw=False, max_map_len=64)
        payload = document.get("p")
        event = UserEvent(
            id=msgspec.convert(document["ID"], str),
            name=msgspec.convert(document["n"], str),
            payload=payload.encode() if isinstance(payload, str) else msgspec.convert(payload, bytes | None),
            node_filter=msgspec.convert(document.get("nf", ""), str),
            service_filter=msgspec.convert(document.get("sf", ""), str),
            tag_filter=msgspec.convert(document.get("tf", ""), str),
            version=msgspec.convert(document.get("v", 0), int),
        )
        compute_event_index(event.id)
    except ValueError, KeyError, AttributeError, msgpack.UnpackException, msgspec.ValidationError, DiscoveryError:
        return None
    return event
