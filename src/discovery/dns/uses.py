"""The services that one DNS query asks for: the queried one, and those to which its aliases lead.

A name is added before it is read, so a lookup counts even if it fails. Names of nodes and reverse names ask for no service.
"""

from discovery.base.identifiers import fold
from discovery.model.lookups import Use, list_query_uses
from discovery.model.rpc.requests import PreparedQueryExecuteResponse

from .names import Lookup, PreparedQueryLookup, ServiceLookup, VirtualLookup


class Uses:
    """`found` has the uses of one query, each with whether its name is known to have instances. `datacenter` is the agent's."""

    __slots__ = ("_datacenter", "found")

    def __init__(self, datacenter: str) -> None:
        self._datacenter = datacenter
        self.found: dict[Use, bool] = {}

    def add(self, lookup: Lookup) -> None:
        """Add what a name asks for."""
        if isinstance(lookup, PreparedQueryLookup):
            # A resolver asks for `_tcp.query.consul` on its way to `_web._tcp.query.consul`.
            if not lookup.query.startswith("_"):
                self.found |= list_query_uses(lookup.query, None, lookup.datacenter, self._datacenter)
        elif isinstance(lookup, ServiceLookup | VirtualLookup):
            use = self._to_use(lookup)
            if use.tag or not use.service.startswith("_"):
                self.found.setdefault(use, False)

    def add_instances(self, lookup: ServiceLookup | VirtualLookup) -> None:
        """Record that the service of a name has instances."""
        self.found[self._to_use(lookup)] = True

    def add_query_result(self, lookup: PreparedQueryLookup, reply: PreparedQueryExecuteResponse) -> None:
        """Replace the name of a prepared query by the services to which it has led."""
        for use in list_query_uses(lookup.query, None, lookup.datacenter, self._datacenter):
            self.found.pop(use, None)
        self.found |= list_query_uses(lookup.query, reply, lookup.datacenter, self._datacenter)

    def _to_use(self, lookup: ServiceLookup | VirtualLookup) -> Use:
        other = "" if lookup.datacenter == self._datacenter else lookup.datacenter
        if isinstance(lookup, VirtualLookup):
            return Use(fold(lookup.service), "dns", peer=lookup.peer or other)
        return Use(fold(lookup.service), "dns", lookup.tag, datacenter=other, peer=lookup.peer)
