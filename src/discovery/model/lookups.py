"""The interface through which DNS, HTTP and proxies tell a feature which client has looked up which service.

`DnsServer`, `HttpServer` and `AgentContext` each have an attribute `lookups`. It is None unless a feature has set it, so a lookup
then costs no further call.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from discovery.base.identifiers import fold

from .rpc.requests import PreparedQueryExecuteResponse

_QUERY_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Use(NamedTuple):
    """What a client has asked for, and how. It does not depend on the client, so it can be kept next to a cached response."""

    service: str
    """Folded name."""
    via: str
    """`dns`, `http`, `watch` (a blocking query or a configured watch), `query` (a prepared query) or `upstream` (of a proxy)."""
    tag: str = ""
    """Several tags are joined by commas."""
    detail: str = ""
    """Name of the prepared query, or of the service whose proxy asks."""
    datacenter: str = ""
    """Datacenter of the service. Empty for the agent's own."""
    peer: str = ""


class LookupCounter(Protocol):
    """Receives the lookups of services.

    `address` is the client's IP address, and `accessor` the AccessorID of the token in effect, which is empty without ACLs.
    `found` says that the name is known to have instances, healthy or not.
    """

    def count(self, use: Use, address: str, accessor: str, found: bool) -> None:
        """Count one lookup. Responses from caches call this, so it must make no further call in the usual case."""

    def hold(self, use: Use, address: str, accessor: str, found: bool) -> Callable[[], None]:
        """Count one lookup, which is open until the result is called."""


def list_query_uses(query: str, reply: PreparedQueryExecuteResponse | None, datacenter: str, own: str) -> dict[Use, bool]:
    """Return the uses of one execution of a prepared query in `datacenter`, each with whether it has found instances.

    After a failover, the service counts both where the query looked first and where it ended. Without a `reply`, the service is
    unknown, so the query counts under its own name. `own` is the agent's datacenter. An ID is never recorded, because it lets
    any client execute the query with the token that is stored in it.
    """
    name = "" if _QUERY_ID.fullmatch(fold(query)) else fold(query)
    service = fold(reply.service) if reply else name
    # A template can put the text of the request into the name of the service, and a mistyped request may still contain an ID.
    has_id = (not name and fold(query) in service and not reply.nodes) if reply else _QUERY_ID.search(name)
    if not service or has_id:
        return {}
    first = Use(service, "query", detail=name, datacenter="" if datacenter == own else datacenter)
    if reply is None:
        return {first: False}
    ended_in = first.datacenter if reply.peer_name else reply.datacenter
    last = first._replace(datacenter="" if ended_in == own else ended_in, peer=reply.peer_name)
    return ({first: False} if reply.failovers else {}) | {last: bool(reply.nodes)}
