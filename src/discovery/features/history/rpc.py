"""RPC methods of the history."""

from discovery.server.context import ServerContext

from .reading import endpoint
from .recording import source


def install(server: ServerContext) -> endpoint.HistoryEndpoint:
    source.install(server)
    return endpoint.install(server)
