"""RPC methods for callers."""

from discovery.server.context import ServerContext

from . import collector, reading


def install(server: ServerContext) -> collector.Collector:
    records = collector.install(server)
    reading.install(server, records)
    return records
