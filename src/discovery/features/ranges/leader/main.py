"""The main group's role in ranges: it takes part in moves, and serves sessions and the range table to the ranges."""

from discovery.features.ranges.current_table import CurrentTable
from discovery.features.ranges.schema.leader import FIND_SESSIONS, READ_TABLE, SessionsRequest
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import State
from discovery.model.query_results import QueryResult
from discovery.model.records import Session
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.context import ServerContext
from discovery.state.store import StateStore

from . import moves
from .link import CallGroup, LeaderLink


def install(server: ServerContext, table: CurrentTable, call_range: CallGroup) -> LeaderLink:
    link = LeaderLink(MAIN, server, call_range)
    moves.install(link, table.get, table.wait_for_change)
    server.add_read(FIND_SESSIONS, lambda reply: reply.sessions, _find_sessions, rule=SERVERS_ONLY)
    server.add_read(READ_TABLE, lambda reply: reply.table, lambda store, _: store.feature(State).read_table(), rule=SERVERS_ONLY)
    return link


def _find_sessions(store: StateStore, request: SessionsRequest) -> QueryResult[list[Session]]:
    return store.sessions.find_many(request.ids)
