"""RPC methods for `discovery status` and the web UI."""

import asyncio
from typing import Final

from discovery.server.access import keys
from discovery.server.access.call import ANY_TOKEN, OPEN, OPERATOR_READ, SELF_CHECKED, Rule
from discovery.server.context import GroupContext, ServerContext

from . import schema
from .reads.reader import StatusReader
from .reports.recorder import Recorder
from .reports.reporter import Reporter

_POLL_SECONDS: Final = 0.5
_MANY_INSTANCES: Final = 5000
"""Number of instances whose rows would noticeably delay a page."""


def install(server: ServerContext) -> None:
    reader = StatusReader(server)
    # The handlers filter their results themselves, before they count them.
    server.add_endpoint(schema.INTERNAL_SERVICE_HEALTH, reader.list_services, rule=ANY_TOKEN, allow_stale=True)
    server.add_endpoint(schema.INTERNAL_NODE_HEALTH, reader.list_nodes, rule=ANY_TOKEN, allow_stale=True)
    server.add_endpoint(schema.INTERNAL_WRITE_ACCESS, reader.read_write_access, rule=SELF_CHECKED, allow_stale=True)
    install_key_reads(server)
    _install_reports(server)
    server.tasks.spawn(reader.drop_outdated_rows())
    if server.agent_options.ui:
        server.tasks.spawn(_prepare_first_visit(server, reader))


def _install_reports(server: ServerContext) -> None:
    recorder = Recorder(server)
    reporter = Reporter(server, recorder)
    server.tasks.spawn(recorder.run())
    server.add_endpoint(schema.INTERNAL_SERVER_REPORTS, reporter.list_reports, rule=OPERATOR_READ, any_server=True)
    # It returns nothing, and a rejected call of any other method would start the recorder too.
    server.add_endpoint(schema.INTERNAL_START_RECORDING, reporter.start_recording, rule=OPEN, any_server=True)


def install_key_reads(group: GroupContext) -> None:
    reader = StatusReader(group)
    group.add_endpoint(schema.INTERNAL_RECENT_CHANGES, reader.list_changes, rule=ANY_TOKEN, allow_stale=True)
    group.add_endpoint(schema.KVS_LOCKS, reader.list_locks, rule=ANY_TOKEN, allow_stale=True)
    group.add_endpoint(
        schema.KVS_SEARCH,
        reader.search_keys,
        rule=Rule(check=lambda store, call: keys.require_list(store, call, call.request.prefix)),
        allow_stale=True,
    )


async def _prepare_first_visit(server: ServerContext, reader: StatusReader) -> None:
    """Build the rows of the services whenever many instances have been added, until cancelled."""
    prepared = count = 0
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        previous = count
        count = await server.reader.read(lambda store: len(store.catalog.services.rows))
        if count == previous and count - prepared >= _MANY_INSTANCES:
            prepared = count
            await reader.build_service_rows()
