"""Services and keys as asynchronous iterators, built on blocking queries.

Each iterator yields the present value, and then each different one. A slow consumer gets the latest value and misses those before
it. While the agent is unavailable or responds with status 429 or 5xx, the iterator tries again. It raises any other `AgentError`.

Source: Consul documentation, "Blocking Queries".
"""

import asyncio
import logging
import random
import time
from base64 import b64decode
from collections.abc import AsyncGenerator, Callable, Mapping
from copy import copy
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from .agent import DEFAULT_TIMEOUT_SECONDS, Agent, AgentError, AgentUnavailable, ApiError

_log = logging.getLogger(__name__)

T = TypeVar("T")
ErrorHandler = Callable[[AgentError], object]

_WAIT_SECONDS: Final = 60
_TIMEOUT_SECONDS: Final = _WAIT_SECONDS * 17 / 16 + DEFAULT_TIMEOUT_SECONDS
"""The agent adds up to a sixteenth to the wait."""
_MIN_PAUSE_SECONDS: Final = 0.1
_MAX_PAUSE_SECONDS: Final = 3.0


@dataclass(frozen=True)
class Instance:
    """Healthy instance of a service. `weight` is the one for its present status. `port` is 0 if it has none."""

    id: str
    node: str
    address: str
    port: int
    weight: int
    tags: tuple[str, ...]
    meta: Mapping[str, str]


@dataclass(frozen=True)
class Entry:
    """Key with its value. `session` holds the lock on the key, or is empty."""

    key: str
    value: bytes
    flags: int
    session: str
    modify_index: int


def watch_service(
    agent: Agent, name: str, *, tag: str = "", datacenter: str = "", on_error: ErrorHandler | None = None
) -> AsyncGenerator[list[Instance], None]:
    """Yield the instances without a critical check, ordered by node and ID. `on_error` gets each error before a retry."""
    params = {"tag": tag, "dc": datacenter}
    return _watch(agent, f"/v1/health/service/{name}", params, _parse_instances, on_error, may_start_stale=True)


def watch_key(
    agent: Agent, key: str, *, datacenter: str = "", on_error: ErrorHandler | None = None
) -> AsyncGenerator[Entry | None, None]:
    """Yield the entry of a key, or None while there is none. `on_error` gets each error before a retry."""
    return _watch(agent, f"/v1/kv/{key}", {"dc": datacenter}, lambda body: parse_entry(body[0]) if body else None, on_error)


def watch_prefix(
    agent: Agent, prefix: str, *, datacenter: str = "", on_error: ErrorHandler | None = None
) -> AsyncGenerator[dict[str, Entry], None]:
    """Yield the entries below a prefix, by their whole keys. `on_error` gets each error before a retry."""
    params = {"recurse": "true", "dc": datacenter}
    return _watch(agent, f"/v1/kv/{prefix}", params, lambda body: {item["Key"]: parse_entry(item) for item in body}, on_error)


def is_temporary(error: AgentError) -> bool:
    """Return whether the same request may succeed later."""
    return isinstance(error, AgentUnavailable) or (isinstance(error, ApiError) and (error.status == 429 or error.status >= 500))


def parse_entry(item: Mapping[str, Any]) -> Entry:
    """Convert an item of a response of `/v1/kv`."""
    return Entry(item["Key"], b64decode(item["Value"] or ""), item["Flags"], item.get("Session") or "", item["ModifyIndex"])


def _parse_instances(items: list[Any]) -> list[Instance]:
    instances = []
    for item in items:
        node, service, statuses = item["Node"], item["Service"], {check["Status"] for check in item["Checks"] or ()}
        if "critical" not in statuses:
            instances.append(
                Instance(
                    id=service["ID"],
                    node=node["Node"],
                    address=service.get("Address") or node["Address"],
                    port=service.get("Port") or 0,
                    weight=(service.get("Weights") or {}).get("Warning" if "warning" in statuses else "Passing", 1),
                    tags=tuple(service.get("Tags") or ()),
                    meta=service.get("Meta") or {},
                )
            )
    return sorted(instances, key=lambda instance: (instance.node, instance.id))


async def _watch(
    agent: Agent,
    path: str,
    params: Mapping[str, str],
    parse: Callable[[list[Any]], T],
    on_error: ErrorHandler | None,
    *,
    may_start_stale: bool = False,
) -> AsyncGenerator[T, None]:
    """Yield each different result of `parse`. With `may_start_stale`, the first one may come from a server without a leader."""
    index, is_failing, pause = 0, False, _MIN_PAUSE_SECONDS
    last: tuple[T] | None = None
    tries_stale = False
    while True:
        query = {name: value for name, value in params.items() if value}
        if index:
            query |= {"index": str(index), "wait": f"{_WAIT_SECONDS}s"}
        elif tries_stale:
            query["stale"] = ""
        started_at = time.monotonic()
        try:
            response = await agent.request(
                "GET", path, params=query, timeout=_TIMEOUT_SECONDS if index else DEFAULT_TIMEOUT_SECONDS
            )
        except AgentError as error:
            if not is_temporary(error):
                raise
            if not is_failing:
                _log.warning("watch of %s failed, will retry: %s", path, error)
            if on_error:
                on_error(error)
            # An agent that has restarted may have other data under the same index or a lower one.
            index, is_failing, tries_stale = 0, True, may_start_stale and last is None
            await asyncio.sleep(pause * random.uniform(0.5, 1))
            pause = min(2 * pause, _MAX_PAUSE_SECONDS)
            continue
        if "X-Consul-Index" not in response.headers:
            raise ApiError(response.status, f"the response for {path} has no index; check the name and the agent's address")
        if tries_stale:
            tries_stale = False
            # A server that has just started may not have loaded its data yet.
            if not response.body:
                continue
        if is_failing:
            _log.info("watch of %s works again", path)
        is_failing, pause = False, _MIN_PAUSE_SECONDS
        value = parse([] if response.status == 404 else response.body or [])
        if last != (value,):
            last = (value,)
            # The consumer gets its own copy, because it may change it.
            yield copy(value)
        if response.index <= index:
            # Without this pause, an agent that does not block would get requests as fast as it can answer.
            await asyncio.sleep(started_at + _MIN_PAUSE_SECONDS - time.monotonic())
        index = 0 if 0 < response.index < index else max(response.index, 1)
