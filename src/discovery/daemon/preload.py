"""Import, soon after the start, of the small modules that the event loop otherwise imports at their first use.

Later requests then neither wait for the disk, nor fail because no file descriptor is free.
"""

import asyncio
import logging
from typing import Final

from discovery.http.routes import list_handler_modules
from discovery.tasks import load_module
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

_DELAY_SECONDS: Final = 0.2
"""Time in which the first requests need not share the interpreter with the imports."""
_MODULES: Final = (
    "discovery.dns.server",
    "discovery.daemon.lookups",
    "dnslib",
    "re2",
    "difflib",
    "discovery.acl.identities",
    "discovery.local.checks.factory",
    "discovery.local.checks.probes",
    "discovery.wire.archive",
)
_SERVER_MODULES: Final = (
    "statistics",
    "discovery.server.endpoints.acl",
    "discovery.server.endpoints.on_demand",
    "discovery.server.leader.access",
    "discovery.server.leader.acl_replication",
    "discovery.server.snapshot_archive",
)


async def preload_modules(*, is_server: bool) -> None:
    await asyncio.sleep(_DELAY_SECONDS)
    try:
        for name in (*_MODULES, *(_SERVER_MODULES if is_server else ()), *list_handler_modules()):
            await load_module(name)
    except (ImportError, OSError) as error:
        _log.warning("failed to load a module, the first request that needs it tries again", extra=fields(error=error))
