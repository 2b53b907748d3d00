"""Client for other DNS servers (recursors).

It resolves names outside the zones, reverse names that the catalog does not contain, and the host names that are targets of
aliases. It sends a query to one recursor after the other until one returns a final response. Each attempt has its own socket,
port and id, and accepts only a response with this id and the same question (RFC 5452).

The number of queries in progress is limited, in all and per client. Without a limit, recursors that do not respond would take all
file descriptors of the agent, and HTTP, RPC and Raft could not open connections.
"""

import asyncio
import logging
import random
import socket
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from discovery.base.limits import ClientQuota
from discovery.tasks import runtime, start_task
from discovery.tasks.resolver import get_family
from discovery.telemetry import Counter, fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.validation.dns_names import Name

from .options import DnsOptions, parse_recursor
from .wire import (
    HEADER,
    NOERROR,
    NXDOMAIN,
    RCODE,
    TC,
    MalformedMessage,
    Response,
    encode_query,
    extract_question,
    format_name,
    is_response_to,
    lowercase,
    parse_response,
)

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

Address = tuple[str, int]

MAX_WAITING: Final = 2048
"""Maximum number of client queries that wait for recursors.

It is below the DNS server's limit for all lookups, so that slow recursors leave capacity for lookups in the catalog.
"""
_MAX_DATAGRAM_BYTES: Final = 65535
_CATALOG: Final = "catalog"
"""Client name under which the limits count the agent's own queries, which resolve host names from the catalog."""
RANDOM: Final = "random"


class NoResponse(Exception):
    """No recursor returned a final response in time."""


class TooManyQueries(NoResponse):
    """The query was not sent, because too many others wait for a response."""


class _Answer(NamedTuple):
    """Final response, and the recursor that has sent it."""

    server: Address
    response: bytes


_Attempt = asyncio.Task[_Answer | None]


class Recursors:
    """Configured recursors. `rng` selects their order if the strategy is `random`. `exceeded` counts queries above the limits."""

    def __init__(self, options: DnsOptions, rng: random.Random, exceeded: Counter) -> None:
        self._servers: list[Address] = list(dict.fromkeys(map(parse_recursor, options.recursors)))
        self._timeout = options.recursor_timeout
        self._shuffled = options.recursor_strategy == RANDOM
        self._rng = rng
        self._exceeded = exceeded
        self._waiting = _create_quota(MAX_WAITING)
        self._sockets = _create_quota(options.max_recursor_sockets)
        self._attempts: dict[Hashable, _Attempt] = {}
        self._first_attempts: dict[Hashable, _Attempt] = {}
        """Attempt that tries all recursors, by the client and its question."""

    def __bool__(self) -> bool:
        return bool(self._servers)

    def exclude(self, own_addresses: Sequence[Address]) -> None:
        """Remove the agent's own addresses, so that it does not send queries to itself."""
        for address in own_addresses:
            if address in self._servers:
                _log.warning("recursor ignored because it is this agent", extra=fields(recursor=_format(address)))
                self._servers.remove(address)

    async def forward(self, packet: bytes, client: str, *, tcp: bool) -> bytes:
        """Forward a query of `client`, and return the response with the client's id. Raises `NoResponse`."""
        answer = await self._share(packet, client, tcp=tcp)
        if answer is None:
            raise NoResponse
        return packet[:2] + answer.response[2:]

    async def look_up(self, name: Name, query_type: int) -> Response:
        """Forward a query of the agent itself, over TCP if the response is truncated. Raises `NoResponse`."""
        packet = encode_query(0, lowercase(name), query_type)
        response = await self.forward(packet, _CATALOG, tcp=False)
        if int.from_bytes(response[2:4]) & TC:
            response = await self.forward(packet, _CATALOG, tcp=True)
        try:
            return parse_response(response)
        except MalformedMessage as error:
            _limited_log.warning("recursor sent a malformed response", name=format_name(name), error=error)
            raise NoResponse from None

    def close(self) -> None:
        """Cancel all queries in progress."""
        for task in self._attempts.values():
            task.cancel()

    async def _share(self, packet: bytes, client: str, *, tcp: bool) -> _Answer | None:
        """Forward a query, and return the response, or None if no recursor has one. Raise `TooManyQueries`.

        Identical concurrent queries share one attempt. This also stops a query from circling between two agents that use each
        other as recursors. Other servers may send the query back with other options or another letter case. So if a client
        repeats a question in another form, it waits for its first attempt, and then goes only to the recursor that has responded.
        """
        if not self._waiting.acquire(client):
            raise self._refuse(client)
        try:
            query = packet[2:]
            key = tcp, query
            task = self._attempts.get(key)
            if task is None:
                if not self._sockets.acquire(client):
                    raise self._refuse(client)
                question = client, tcp, extract_question(packet)
                task = self._attempts[key] = start_task(self._forward_to_each(query, self._first_attempts.get(question), tcp=tcp))
                task.add_done_callback(lambda _: self._on_attempt_done(key, client))
                if self._first_attempts.setdefault(question, task) is task:
                    task.add_done_callback(lambda _: self._first_attempts.pop(question))
            return await asyncio.shield(task)
        finally:
            self._waiting.release(client)

    def _on_attempt_done(self, key: Hashable, client: str) -> None:
        del self._attempts[key]
        self._sockets.release(client)

    def _refuse(self, client: str) -> TooManyQueries:
        self._exceeded.inc()
        _limited_log.warning(
            "query not sent to recursors, too many are waiting; check that the recursors respond",
            client=client,
            recursors=", ".join(map(_format, self._servers)),
        )
        return TooManyQueries()

    async def _forward_to_each(self, query: bytes, first: _Attempt | None, *, tcp: bool) -> _Answer | None:
        servers = self._rng.sample(self._servers, len(self._servers)) if self._shuffled else list(self._servers)
        if first is not None:
            answer = await asyncio.shield(first)
            servers = [answer.server] if answer is not None else []
        for server in servers:
            try:
                response = await self._exchange(server, query, tcp=tcp)
            except (OSError, TimeoutError, EOFError) as error:
                _limited_log.warning("recursor did not respond", recursor=_format(server), error=error)
                continue
            if response[3] & RCODE in (NOERROR, NXDOMAIN):
                return _Answer(server, response)
        return None

    async def _exchange(self, server: Address, query: bytes, *, tcp: bool) -> bytes:
        query = runtime.create_secret(2) + query
        async with asyncio.timeout(self._timeout):
            return await (_exchange_tcp if tcp else _exchange_udp)(server, query)


def _format(address: Address) -> str:
    host, port = address
    return f"{host}:{port}"


async def _exchange_udp(server: Address, query: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    with socket.socket(get_family(server[0]), socket.SOCK_DGRAM) as connection:
        connection.setblocking(False)
        await loop.sock_connect(connection, server)
        connection.send(query)
        while True:
            response = await loop.sock_recv(connection, _MAX_DATAGRAM_BYTES)
            if is_response_to(response, query):
                return response


async def _exchange_tcp(server: Address, query: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*server)
    try:
        writer.write(len(query).to_bytes(2) + query)
        while True:
            size = int.from_bytes(await reader.readexactly(2))
            response = await reader.readexactly(size)
            if size >= HEADER.size and is_response_to(response, query):
                return response
    finally:
        writer.close()


def _create_quota(total: int) -> ClientQuota:
    """Return a quota of `total` slots, of which one client may use at most a quarter."""
    return ClientQuota(total, max(1, total // 4))
