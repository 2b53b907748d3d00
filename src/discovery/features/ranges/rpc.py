"""Ranges on a server."""

from discovery.server.context import ServerContext

from .routing import server as routing


def install(server: ServerContext) -> None:
    routing.install(server)
