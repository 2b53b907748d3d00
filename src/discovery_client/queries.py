"""Results of a prepared query over time.

An execution cannot block, so it is repeated after a pause. Its result does not say whether the servers have sorted
it by distance or shuffled it. Only the query's definition does, which needs a further permission. Without the definition, the
result counts as sorted: that is right for `Near`, and otherwise the first instance changes with each execution.
"""

import math
import time
from collections.abc import AsyncGenerator
from functools import lru_cache
from typing import Any, Final, NamedTuple

from .connection import Connection, Response, log
from .errors import ApiError, is_temporary
from .services import Instance, parse_instances, sort_instances
from .watches import ErrorHandler, get_items, watch

_POLL_SECONDS: Final = 1.0
_DEFINITION_SECONDS: Final = 30.0
"""Time after which the definition is read again."""


class Selection(NamedTuple):
    """Instances for a name. `is_nearest_first`: their order is one of preference."""

    instances: list[Instance]
    is_nearest_first: bool = False


def watch_query(connection: Connection, name: str, datacenter: str, on_error: ErrorHandler) -> AsyncGenerator[Selection]:
    """Yield each different result of the query with this name or ID. A query that does not exist has no instances."""
    path = f"/v1/query/{name}"
    params = {"dc": datacenter} if datacenter else {}
    has_near = True
    read_at = -math.inf
    # Each execution would repeat the warning about an invalid instance.
    warn = lru_cache(log.warning)

    async def read_definition(execution: Response) -> None:
        nonlocal has_near, read_at
        if execution.status == 404 or time.monotonic() < read_at + _DEFINITION_SECONDS:
            return
        try:
            response = await connection.request("GET", f"{path}/explain", params=params | {"stale": ""})
        except ApiError as error:
            if is_temporary(error):
                return
            connection.warn_once(
                path, f"is used in its order, without weights, because the token does not have query:read: {error.text}"
            )
        else:
            if not (results := _get_results(path, response)):
                return
            has_near = bool(results[0]["Query"]["Service"].get("Near"))
        read_at = time.monotonic()

    def parse(results: list[Any]) -> Selection:
        if not results:
            return Selection([])
        # The query decides which checks count, so an instance with a critical check stays.
        instances = parse_instances(results[0]["Nodes"] or [], warn)
        # Another datacenter does not sort its instances. A split needs all its instances, not only the nearest.
        is_sorted = has_near and not results[0]["Failovers"] and not results[0].get("Splits")
        return Selection(instances, True) if is_sorted else Selection(sort_instances(instances))

    return watch(
        connection,
        f"{path}/execute",
        params | {"weighted": "true"},
        parse,
        on_error,
        None,
        may_start_stale=True,
        verify=read_definition,
        extract=_get_results,
        poll_seconds=_POLL_SECONDS,
    )


def _get_results(path: str, response: Response) -> list[Any]:
    """Return a list with the body, or an empty one if the query does not exist. Raises `ApiError` if it is not from an agent."""
    # Consul sends no index with this error.
    if response.status == 404 and b"Query not found" in response.body:
        return []
    body = get_items(path, response)
    return [body] if body else []
