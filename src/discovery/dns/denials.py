"""Errors for a DNS token that may read no service or no node. Servers filter its replies, so every name would be NXDOMAIN."""

from collections.abc import Callable

from discovery.acl.identity import Identity, PermissionDenied
from discovery.acl.instances import can_read_instances
from discovery.acl.permissions import NODE, Access
from discovery.model.rpc.delegate import Catalog, CatalogReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import IndexedCheckServiceNodes, IndexedNodeServices, PreparedQueryExecuteResponse, QueryOptions
from discovery.reads.record import has_content
from discovery.telemetry import Metrics


class NothingReadable(PermissionDenied):
    def __init__(self) -> None:
        super().__init__(
            'the DNS token may read no service or no node; set acl.tokens.dns to a token that may read service_prefix "" and '
            'node_prefix ""'
        )


class DenialDetector:
    """Wrapper of `catalog` that raises `NothingReadable` for an empty reply if the DNS token could not have seen anything.

    It still makes each call, because a prepared query can have its own token, and other datacenters can grant other permissions.
    """

    def __init__(self, catalog: Catalog, get_identity: Callable[[], Identity | None], metrics: Metrics) -> None:
        self._catalog = catalog
        self._get_identity = get_identity
        self._metrics = metrics

    async def call_watched[QueryT: QueryOptions, Reply](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> CatalogReply[Reply]:
        result = await self._catalog.call_watched(method, request)
        identity = self._get_identity()
        if identity is not None and not has_content(result.reply) and _is_hidden(result.reply, identity):
            self._metrics.dns_denied_queries.inc()
            raise NothingReadable
        return result


def _is_hidden(reply: object, identity: Identity) -> bool:
    if isinstance(reply, IndexedNodeServices):
        return not identity.authorizer.allows_any(Access.READ, [NODE])
    return isinstance(reply, IndexedCheckServiceNodes | PreparedQueryExecuteResponse) and not can_read_instances(identity)
