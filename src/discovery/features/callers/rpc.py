"""RPC methods for callers."""

from discovery.server.context import ServerContext

from . import reading


def install(server: ServerContext) -> None:
    reading.install(server)
