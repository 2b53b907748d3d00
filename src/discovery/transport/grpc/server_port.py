"""gRPC on the server port, for connections with the type byte `GRPC`.

The port's listener checks TLS and limits the connections.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from discovery.base.errors import DiscoveryError, NoLeader, RequestLimitExceeded, ViewInvalid
from discovery.tasks import OrderedSet, client_address
from discovery.transport.connection import Connection
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import InvalidMessage

from .calls import Router
from .connection import GrpcConnection
from .options import GrpcOptions

_OPTIONS: Final = GrpcOptions(
    stop_text="this server stops",
    # A server of another datacenter sends the calls of all its clients over one connection.
    max_calls=16_384,
    max_message_bytes=16 * 1024,
    idle_timeout=0.0,
    keepalive_interval=60.0,
    keepalive_timeout=20.0,
)
_STATUSES: Final = {ViewInvalid: Status.ABORTED, NoLeader: Status.UNAVAILABLE, RequestLimitExceeded: Status.RESOURCE_EXHAUSTED}


@contextmanager
def report_errors() -> Iterator[None]:
    """Raise a `GrpcError` in place of a `DiscoveryError` or `InvalidMessage` from the `with` block.

    The error keeps its text, because Consul's agents recognize errors such as `ACL not found` by their text.
    """
    try:
        yield
    except InvalidMessage as error:
        raise GrpcError(Status.INVALID_ARGUMENT, str(error)) from None
    except DiscoveryError as error:
        raise GrpcError(_STATUSES.get(type(error), Status.UNKNOWN), str(error)) from None


class AgentConnections:
    """gRPC connections from other agents. `accept` creates the protocol for a new connection."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._open: OrderedSet[GrpcConnection] = OrderedSet()

    def accept(self) -> Connection:
        return _AgentConnection(GrpcConnection(self._router, _OPTIONS), self._open)

    def shut_down(self) -> None:
        """End all streams and close the connections, so that the agents choose another server."""
        for connection in list(self._open):
            connection.shut_down()


class _AgentConnection(Connection):
    sends_first_message = True

    def __init__(self, grpc: GrpcConnection, all_open: OrderedSet[GrpcConnection]) -> None:
        super().__init__()
        self._grpc = grpc
        self._all_open = all_open

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._grpc.connection_made(transport)
        self._all_open.add(self._grpc)

    def data_received(self, data: bytes) -> None:
        client_address.set(self.peer_host)
        self._grpc.data_received(data)
        if self._grpc.has_handshake:
            self.confirm()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._grpc.pause_writing()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._grpc.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._all_open.discard(self._grpc)
        self._grpc.connection_lost(exc)
        super().connection_lost(exc)
