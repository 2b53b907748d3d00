"""Narrowing of a service to the instances that have a request's tags and node metadata.

Panic is decided for the whole service, and the instances that remain do not show whether it is in panic. So a narrowed reply
carries the decision. The *whole service* is all that the caller's token may read: a decision that counted hidden instances would
reveal their health.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest
from discovery.model.selection.instances import Policy, decide_panic, find_threshold, has_meta, has_tags, split_by_health


def is_narrowed(request: ServiceSpecificRequest) -> bool:
    return request.tag_filter or bool(request.node_meta_filters)


def widen(request: ServiceSpecificRequest) -> ServiceSpecificRequest:
    """Return the request for the whole service."""
    return replace(request, service_tag="", service_tags=None, tag_filter=False, node_meta_filters=None, filter="")


def narrow_reply[ReplyT: IndexedCheckServiceNodes](whole: ReplyT, request: ServiceSpecificRequest) -> ReplyT:
    """Return the reply to `request`, given the reply for the whole service. That is `whole` itself if nothing narrows it."""
    if not is_narrowed(request):
        return whole
    nodes = narrow_instances(whole.nodes, request.list_required_tags(), request.node_meta_filters, connect=request.connect)
    return replace(whole, nodes=nodes, panic=whole.panic or decide_panic(whole.nodes))


def narrow_instances(
    rows: list[CheckServiceNode], tags: Sequence[str], meta: Mapping[str, str] | None, *, connect: bool
) -> list[CheckServiceNode]:
    """Return the instances that have all `tags`, and whose nodes have the metadata `meta`. With `connect`, ignore `tags`.

    If there is nothing to filter by, the result is `rows` itself and not a copy.
    """
    if not (meta or (tags and not connect)):
        return rows
    wanted = set(map(fold, () if connect else tags))
    return [row for row in rows if has_tags(row.service.tags, wanted) and has_meta(row.node.meta, meta)]


async def add_missing_decision[ReplyT: IndexedCheckServiceNodes](
    reply: ReplyT, request: ServiceSpecificRequest, read: Callable[[ServiceSpecificRequest], Awaitable[IndexedCheckServiceNodes]]
) -> ReplyT:
    """Return another server's reply with the decision on panic, which Consul and 0.7.0 do not send. Raises what `read` does.

    It reads the whole service, but only if the reply has a threshold and an unhealthy instance.
    """
    if reply.panic or not is_narrowed(request) or not find_threshold(reply.nodes):
        return reply
    if not split_by_health(reply.nodes, Policy(only_passing=True))[1]:
        return reply
    whole = await read(replace(widen(request), min_query_index=0))
    return replace(reply, panic=decide_panic(whole.nodes))
