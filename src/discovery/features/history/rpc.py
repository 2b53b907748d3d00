"""RPC methods of the history."""

from discovery.server.context import ServerContext

from .recording import source


def install(server: ServerContext) -> None:
    source.install(server)
