"""Repeated attempts to join the cluster at the start of the agent (`retry_join`).

Source: Consul's documentation of `retry_join`. Each attempt tries all addresses. After `retry_max` failures in a row, the agent
ends; 0 means no limit.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Sequence

from discovery.config.cloud_join import describe_entry, is_cloud_join, read_parameters
from discovery.lazy_imports import load_module
from discovery.model.errors import DiscoveryError, RequestFailed
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

Join = Callable[[Sequence[str]], Awaitable[int]]
"""Function that joins addresses and returns how many were contacted. Raises `DiscoveryError` if none was."""

_FIRST_PAUSE_SECONDS = 0.25


class RetriesExhausted(Exception):
    """Failure of all allowed attempts."""


async def retry_join(
    join: Join,
    addresses: Sequence[str],
    *,
    cluster: str,
    interval: float,
    max_attempts: int,
    jitter: Callable[[], float],
) -> None:
    """Return once the cluster is joined. Raises `RetriesExhausted`.

    `cluster` is the name of the pool, LAN or WAN. `interval` is the longest pause between attempts, in seconds. `jitter` returns
    a factor around 1. Cloud entries among `addresses` are looked up again for each attempt.
    """
    attempts = 0
    while True:
        try:
            contacted = await join(await _resolve_cloud_entries(addresses, cluster))
        except DiscoveryError as error:
            attempts += 1
            if max_attempts and attempts >= max_attempts:
                raise RetriesExhausted(f"max join retry exhausted after {attempts} attempts, exiting: {error}") from error
            values = fields(cluster=cluster, retry_interval=f"{interval:g}s", error=error)
            _log.warning("Join cluster failed, will retry", extra=values)
        else:
            values = fields(cluster=cluster, num_agents=contacted)
            _log.info("Join cluster completed. Synced with initial agents", extra=values)
            return
        # The first pauses are short, so that agents that start together do not wait for a whole interval.
        await asyncio.sleep(min(interval, _FIRST_PAUSE_SECONDS * 2 ** min(attempts - 1, 16)) * jitter())


async def _resolve_cloud_entries(entries: Sequence[str], cluster: str) -> list[str]:
    """Return the entries with each cloud entry replaced by its addresses. Raises `RequestFailed` if no address remains."""
    addresses: list[str] = []
    for entry in entries:
        addresses += await _look_up(entry, cluster) if is_cloud_join(entry) else [entry]
    if not addresses:
        raise RequestFailed("No servers to join")
    return list(dict.fromkeys(addresses))


async def _look_up(entry: str, cluster: str) -> list[str]:
    """Return the addresses of a cloud entry. A failure is only logged, because the other entries may work."""
    try:
        await load_module("discovery.cloud.lookup")
        from discovery.cloud.lookup import find_addresses

        addresses = await find_addresses(read_parameters(entry), os.environ)
    except (DiscoveryError, ImportError, OSError) as error:
        _log.warning("Cannot discover address", extra=fields(cluster=cluster, address=describe_entry(entry), error=error))
        return []
    _log.info("Discovered servers", extra=fields(cluster=cluster, servers=" ".join(addresses)))
    return addresses
