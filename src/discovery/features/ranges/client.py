"""Routing at a client agent: it follows the range table, and sends a request for one range straight to that range.

All other requests go to a server, which routes them. So does every request until the table has arrived.
"""

import asyncio
import logging
from typing import Final

from discovery.daemon.client_features import ClientContext
from discovery.model.errors import DiscoveryError
from discovery.telemetry import fields

from .routing.key_router import AgentGroups, RangeRouter
from .routing_schema import ROUTES, RoutesRequest
from .schema import RangeTable

_log = logging.getLogger(__name__)

_RETRY_SECONDS: Final = 1.0
_REFUSED_RETRY_SECONDS: Final = 30.0


async def run(client: ClientContext) -> None:
    options, call = client.options, client.call_unmetered
    table, index = RangeTable(), 0
    groups = AgentGroups(lambda: table, call, client.dialer, client.members, options.datacenter)
    router = RangeRouter(groups, options.performance.rpc_hold_timeout, lambda _, method, request: call(method, request))
    client.key_router = router
    try:
        while True:
            request = RoutesRequest(node=options.node_name, token=client.access.tokens.node_token, min_query_index=index)
            try:
                reply = await call(ROUTES, request)
                table, index = reply.table, reply.index
            except DiscoveryError as error:
                # Without a leader the table cannot change, so it stays in use.
                is_refused = error.status == 403
                if is_refused:
                    table, index = RangeTable(), 0
                    _log.warning(
                        "requests for ranges pass through a server, because the agent token lacks node:write for this node",
                        extra=fields(error=error),
                    )
                await asyncio.sleep(_REFUSED_RETRY_SECONDS if is_refused else _RETRY_SECONDS)
    finally:
        if client.key_router is router:
            client.key_router = None
        # Requests in progress continue at a server.
        table = RangeTable()
        await groups.ranges.close()
