"""Serf queries: requests to many nodes, which respond directly to the sender.

This node forwards all queries, acknowledges those that request it, and responds to Serf's internal queries (`_serf_...`): key
operations, and name conflicts.
"""

import math
import random
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from discovery.syntax.regular_expressions import InvalidPattern, compile_pattern

from . import keys
from .codec import MalformedMessage, unpack, unpack_leading, unpack_value
from .events import Member
from .lamport import LamportRing
from .members import Address, format_ip, pack_ip
from .security import Protection, check_key
from .serf_messages import (
    ConflictResponse,
    KeyRequest,
    KeyResponse,
    Query,
    QueryResponse,
    RelayAddress,
    RelayHeader,
    TagFilter,
    encode,
    encode_relayed,
)
from .timers import Timers

FLAG_ACK: Final = 1
_NO_BROADCAST: Final = 2
_NODE_FILTER = 0
_TAG_FILTER = 1

_SIZE_LIMIT_BYTES: Final = 1024
_TIMEOUT_MULT: Final = 16
_MAX_EXPRESSION_LENGTH: Final = 256


class QueryContext(Protocol):
    """Interface to the Serf layer, as needed by queries."""

    after_keys_stored: keys.AfterStored

    def local_member(self) -> Member: ...
    def member(self, name: str) -> Member | None: ...
    def alive_count(self) -> int: ...
    def sample_relays(self, count: int) -> list[Member]: ...
    def send(self, message: bytes, destination: Address, name: str) -> None: ...
    def broadcast_query(self, message: bytes, now: float) -> None: ...
    def on_keyring_changed(self) -> None: ...


class _PendingQuery(msgspec.Struct):
    """Query of this node that waits for responses."""

    expected: int
    responses: dict[str, bytes] = msgspec.field(default_factory=dict)
    on_finished: Callable[[dict[str, bytes]], None] = lambda _: None


class Queries:
    """Sender and receiver of queries."""

    def __init__(
        self, context: QueryContext, protection: Protection, timers: Timers, rng: random.Random, gossip_interval: float
    ) -> None:
        self.ring: LamportRing[int] = LamportRing()
        self._context = context
        self._protection = protection
        self._timers = timers
        self._rng = rng
        self._gossip_interval = gossip_interval
        self._pending: dict[tuple[int, int], _PendingQuery] = {}

    def send_query(
        self, name: str, payload: bytes, on_finished: Callable[[dict[str, bytes]], None], now: float, relay_factor: int = 0
    ) -> None:
        """Send a query to all nodes. Raises `ValueError` if it is too large.

        `on_finished` gets the responses by node, once all nodes have responded or the timeout has expired. `relay_factor` is
        the number of other nodes through which each response is sent again.
        """
        local_member = self._context.local_member()
        timeout = self._gossip_interval * _TIMEOUT_MULT * math.ceil(math.log10(self._context.alive_count() + 1))
        query = Query(
            l_time=self.ring.clock.tick(),
            id=self._rng.getrandbits(32),
            addr=pack_ip(local_member.address),
            port=local_member.port,
            source_node=local_member.name,
            relay_factor=relay_factor,
            timeout=int(timeout * 1e9),
            name=name,
            payload=payload,
        )
        message = encode(query)
        if len(message) > _SIZE_LIMIT_BYTES:
            raise ValueError(f"query exceeds limit of {_SIZE_LIMIT_BYTES} bytes")
        key = (query.l_time, query.id)
        self._pending[key] = _PendingQuery(self._context.alive_count(), on_finished=on_finished)
        self._timers.call_later(timeout, lambda _: self._finish(key), now)
        self.receive_query(query, message, now)

    def send_key_query(
        self, operation: str, key: bytes, on_finished: Callable[[keys.KeyResult], None], now: float, relay_factor: int
    ) -> None:
        """Run one of `keys.OPERATIONS` on all nodes. Raises `KeyRefused` for an invalid key, before anything is sent."""
        if operation == keys.INSTALL:
            check_key(key)
        nodes = self._context.alive_count()

        def collect(responses: dict[str, bytes]) -> None:
            result = keys.KeyResult(nodes)
            for node, response in responses.items():
                result.add(node, response)
            on_finished(result)

        self.send_query(operation, encode(KeyRequest(key)), collect, now, relay_factor)

    def receive_query(self, query: Query, message: bytes, now: float) -> None:
        """Process a received query. `message` contains its encoded bytes, which are forwarded unchanged."""
        if not self.ring.add_if_new(query.l_time, query.id):
            return
        if not query.flags & _NO_BROADCAST:
            self._context.broadcast_query(message, now)
        if not all(self._matches_filter(query_filter) for query_filter in query.filters or []):
            return
        if query.flags & FLAG_ACK:
            self._respond(query, None, FLAG_ACK)
        if query.name in keys.OPERATIONS:
            self._apply_key_operation(query)
        elif query.name == "_serf_conflict":
            self._respond_to_conflict_query(query)

    def _matches_filter(self, query_filter: bytes) -> bool:
        local_member = self._context.local_member()
        kind = query_filter[:1]
        body = query_filter[1:]
        if kind == bytes((_NODE_FILTER,)):
            names = unpack_value(body)
            return isinstance(names, list) and local_member.name.encode() in names
        if kind == bytes((_TAG_FILTER,)):
            tag_filter = unpack(body, TagFilter)
            return _matches_expression(tag_filter.expr, local_member.tags.get(tag_filter.tag, ""))
        raise MalformedMessage(f"unknown query filter type {query_filter[:1]!r}")

    def _apply_key_operation(self, query: Query) -> None:
        # Reject an invalid address now, because the response may be sent later.
        format_ip(query.addr)
        before = self._installed_keys()
        response = keys.apply_operation(query.name, query.payload or b"", self._protection)
        if self._installed_keys() != before:
            self._context.on_keyring_changed()

        def respond(error: str) -> None:
            outcome = KeyResponse(result=False, message=error) if error else response
            limit = _SIZE_LIMIT_BYTES - len(encode(self._create_response(query, b"", 0))) - 3
            self._respond(query, keys.encode_truncated(outcome, limit), 0)

        if response.result and query.name != keys.LIST:
            # If a rotation went ahead while this node's disk has only the old key, the node could not rejoin after a restart.
            self._context.after_keys_stored(respond)
        else:
            respond("")

    def _installed_keys(self) -> list[bytes]:
        return self._protection.keyring.keys if self._protection.keyring is not None else []

    def _respond_to_conflict_query(self, query: Query) -> None:
        name = (query.payload or b"").decode(errors="replace")
        member = self._context.member(name)
        if name == self._context.local_member().name or member is None:
            return
        self._respond(query, encode(_create_conflict_response(member)), 0)

    def _create_response(self, query: Query, payload: bytes | None, flags: int) -> QueryResponse:
        return QueryResponse(query.l_time, query.id, self._context.local_member().name, flags, payload)

    def _respond(self, query: Query, payload: bytes | None, flags: int) -> None:
        local_member = self._context.local_member()
        response = self._create_response(query, payload, flags)
        destination = (format_ip(query.addr), query.port)
        if destination == (local_member.address, local_member.port):
            self.receive_response(response)
        else:
            message = encode(response)
            self._context.send(message, destination, query.source_node)
            self._send_through_relays(query, message)

    def _send_through_relays(self, query: Query, message: bytes) -> None:
        if not query.relay_factor:
            return
        relayed = encode_relayed(RelayHeader(RelayAddress(query.addr, query.port), query.source_node), message)
        if len(relayed) <= _SIZE_LIMIT_BYTES:
            for relay in self._context.sample_relays(query.relay_factor):
                self._context.send(relayed, (relay.address, relay.port), relay.name)

    def receive_response(self, response: QueryResponse) -> None:
        """Store the response to a query of this node. Only the first response of each node is stored, and acks are ignored."""
        key = (response.l_time, response.id)
        pending = self._pending.get(key)
        if pending is None or response.flags & FLAG_ACK:
            return
        pending.responses.setdefault(response.from_, response.payload or b"")
        if len(pending.responses) >= pending.expected:
            self._finish(key)

    def _finish(self, key: tuple[int, int]) -> None:
        pending = self._pending.pop(key, None)
        if pending is not None:
            pending.on_finished(pending.responses)

    def relay(self, body: bytes) -> None:
        """Relay another node's response to the sender of the query, in case the direct response is lost."""
        header, message = unpack_leading(body, RelayHeader)
        self._context.send(message, (format_ip(header.dest_addr.ip), header.dest_addr.port), header.dest_name)


def _matches_expression(expression: str, value: str) -> bool:
    """Return whether a regular expression matches a part of a tag value.

    It uses RE2, which, like Go, takes linear time for any expression.
    """
    if len(expression) > _MAX_EXPRESSION_LENGTH:
        raise MalformedMessage(f"tag filter has {len(expression)} characters, the limit is {_MAX_EXPRESSION_LENGTH}")
    try:
        return compile_pattern(expression).search(value) is not None
    except InvalidPattern as error:
        raise MalformedMessage(f"tag filter is not a valid regular expression: {error}") from error


def _create_conflict_response(member: Member) -> ConflictResponse:
    return ConflictResponse(
        name=member.name,
        addr=pack_ip(member.address),
        port=member.port,
        tags=member.tags,
        status=member.status,
        protocol_min=member.protocol_min,
        protocol_max=member.protocol_max,
        protocol_cur=member.protocol_cur,
        delegate_min=member.delegate_min,
        delegate_max=member.delegate_max,
        delegate_cur=member.delegate_cur,
    )
