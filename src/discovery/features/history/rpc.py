"""Registration of the history's RPC endpoints."""

from discovery.server.context import GroupContext, ServerContext

from . import erasures
from .reading import endpoint
from .recording import source


def install(server: ServerContext) -> endpoint.HistoryEndpoint:
    source.install_catalog_read(server)
    install_key_reads(server)
    erasures.install(server)
    return endpoint.install(server)


def install_key_reads(group: GroupContext) -> None:
    source.install_key_reads(group)
