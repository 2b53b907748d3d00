"""Narrowing of the replies to `Health.ServiceNodes`. It follows the ACL filter, as `model/selection/narrowing.py` explains."""

from collections.abc import Awaitable
from typing import Any

from msgspec.structs import replace

from discovery.model.rpc.delegate import ROW_BYTES, SharedResult, WatchedReply
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest
from discovery.model.selection.narrowing import narrow_reply


async def narrow(execution: Awaitable[WatchedReply[Any]], request: ServiceSpecificRequest) -> WatchedReply[Any]:
    """Narrow the result of `execution`, once for all queries that share it."""
    watched = await execution
    whole: IndexedCheckServiceNodes = watched.reply
    if (shared := watched.shared) is None:
        return WatchedReply(narrow_reply(whole, request), watched.watch)

    async def compute() -> tuple[IndexedCheckServiceNodes, SharedResult]:
        # Each caller empties the list of its reply.
        return narrow_reply(replace(whole, nodes=whole.nodes.copy()), request), shared.create_variant()

    narrowed, variant = await shared.compute_once("narrowed", compute, lambda value: len(value[0].nodes) * ROW_BYTES)
    reply = replace(whole, nodes=narrowed.nodes.copy(), panic=narrowed.panic)
    return WatchedReply(reply, watched.watch, variant if reply.nodes else None)
