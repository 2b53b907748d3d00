"""The interface through which DNS, HTTP and proxies tell a feature which client has looked up which service.

`DnsServer`, `HttpServer` and `AgentContext` each have an attribute `lookups`. It is None unless a feature has set it, so a lookup
then costs no further call.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol


class Use(NamedTuple):
    """What a client has asked for, and how. It does not depend on the client, so it can be kept beside a cached response."""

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

    `address` is the client's IP address, and `accessor` the AccessorID of the token in effect, which is empty without ACLs. `found`
    says that the name is known to have instances, healthy or not.
    """

    def count(self, use: Use, address: str, accessor: str, found: bool) -> None:
        """Count one lookup. Responses from caches call this, so it must make no further call in the usual case."""

    def hold(self, use: Use, address: str, accessor: str, found: bool) -> Callable[[], None]:
        """Count one lookup, which is open until the result is called."""
