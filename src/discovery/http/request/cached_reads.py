"""Queries that accept `?cached`. With this parameter, the agent's cache serves them."""

from collections.abc import Sequence
from typing import Any

import msgspec

from discovery.http.response.cache_policy import PANIC, CachePolicy
from discovery.http.response.reply import Reply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions

from .context import RequestContext


class ReadResult(msgspec.Struct, frozen=True):
    """Reply to a query.

    `cache_headers` are the headers `X-Cache` and `Age` if the agent's cache was used. `cache_policy` is None if the response must
    not be cached.
    """

    context: RequestContext
    reply: Any
    cache_headers: bytes = b""
    cache_policy: CachePolicy | None = None

    async def to_reply(self, value: Any, *, services_in_panic: Sequence[str] = ()) -> Reply:
        """Return `value`, which was derived from `reply`, as JSON with the headers of the query."""
        headers = self.cache_headers
        policy = self.cache_policy
        if services_in_panic:
            counters = tuple(map(self.context.api.metrics.health_service_panic.of, services_in_panic))
            for counter in counters:
                counter.inc()
            headers += PANIC
            policy = msgspec.structs.replace(policy, counters=counters) if policy is not None else None
        return await self.context.query_reply(value, self.reply, consistency=True, headers=headers, cache_policy=policy)


async def read_cached[QueryT: QueryOptions, MetaT: QueryMeta](
    context: RequestContext, method: Method[QueryT, MetaT], request: QueryT
) -> ReadResult:
    """Call a read method, through the agent's cache if the request allows it."""
    if request.use_cache:
        cached = await context.wait_for_servers(context.api.cache.get_refreshed(method, request))
        return ReadResult(context, cached.reply, cached.headers())
    reply, cache_policy = await context.read(method, request)
    return ReadResult(context, reply, b"", cache_policy)
