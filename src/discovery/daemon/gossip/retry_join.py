"""Repeated attempts to join the cluster (`retry_join`), at the start and whenever the agent has lost its servers.

Each attempt tries all addresses. Consul stops as soon as one address responds. This agent continues until it has found servers,
because the address that responded may be its own, or that of another agent that knows no server either.

Source: Consul's documentation of `retry_join`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.config.cloud_join import describe_entry, is_cloud_join, read_parameters
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

Join = Callable[[Sequence[str], bool], Awaitable[int]]
"""Function that joins addresses and returns how many were contacted. Raises `DiscoveryError` if none was.

Its second argument is false only for the first attempt. At later ones, the agent may already know the other members.
"""

FindAddresses = Callable[[Mapping[str, str]], Awaitable[list[str]]]
"""Function that returns the addresses for the parameters of a cloud entry. Raises `DiscoveryError`."""

_FIRST_PAUSE_SECONDS = 0.25


class RetriesExhausted(Exception):
    """Failure of all allowed attempts."""


class Goal(NamedTuple):
    """Condition that an agent wants to reach by joining a gossip pool, such as knowing enough servers."""

    missing: Callable[[], str]
    """Returns what the agent still needs, or an empty text."""
    is_alone: Callable[[], bool]
    """Returns whether this agent has found no other agent. If so, an attempt has failed even if an address responded."""
    changed: asyncio.Event
    """Set when `missing` may have a new result."""


async def stay_joined(
    join: Join,
    addresses: Sequence[str],
    goal: Goal,
    *,
    cluster: str,
    interval: float,
    max_attempts: int,
    jitter: Callable[[], float],
) -> None:
    """Try to join until `goal` is reached, and start again whenever it no longer holds. Raises `RetriesExhausted`.

    `cluster` is the name of the pool, LAN or WAN. `interval` is the longest pause between attempts, in seconds. `jitter` returns
    a random factor around 1 for the pauses. `max_attempts` is the maximum number of consecutive failures, or 0 for no limit. This
    limit applies only until the goal is reached for the first time, so that an outage of the servers does not stop the client
    agents.
    """
    await _join_until_reached(join, addresses, goal, cluster, interval, max_attempts, jitter, is_rejoin=False)
    while True:
        while not goal.missing():
            goal.changed.clear()
            await goal.changed.wait()
        _log.warning("servers are missing, joining again", extra=fields(cluster=cluster, reason=goal.missing()))
        # All clients notice the loss at the same time.
        await asyncio.sleep(min(interval, _FIRST_PAUSE_SECONDS) * jitter())
        await _join_until_reached(join, addresses, goal, cluster, interval, 0, jitter, is_rejoin=True)


async def _join_until_reached(
    join: Join,
    addresses: Sequence[str],
    goal: Goal,
    cluster: str,
    interval: float,
    max_attempts: int,
    jitter: Callable[[], float],
    *,
    is_rejoin: bool,
) -> None:
    """Repeat the join until the goal is reached.

    At the start, one of `addresses` must also respond, because the agent may have found the servers of a different cluster than
    the configured one.
    """
    failures = 0
    failed_seconds = 0.0
    has_contacted = False
    # The first pauses are short, so that agents that start together do not wait for a whole interval.
    backoff = Backoff(first_seconds=_FIRST_PAUSE_SECONDS, max_seconds=interval)
    while goal.missing() or not (has_contacted or is_rejoin):
        try:
            contacted = await join(addresses, is_rejoin or has_contacted or failures > 0)
            if goal.missing() and goal.is_alone():
                raise RequestFailed(f"no other agent responded, {goal.missing()}")
        except DiscoveryError as error:
            failures += 1
            # The short pauses must not reduce the time that the operator has allowed.
            if 0 < max_attempts <= failures and failed_seconds >= (max_attempts - 1) * interval and goal.missing():
                raise RetriesExhausted(f"max join retry exhausted after {failures} attempts, exiting: {error}") from error
            failed_seconds += backoff.seconds
            values = fields(cluster=cluster, retry_interval=f"{interval:g}s", error=error)
            _log.warning("Join cluster failed, will retry", extra=values)
        else:
            failures = 0
            failed_seconds = 0.0
            if not has_contacted:
                _log.info(
                    "Join cluster completed. Synced with initial agents", extra=fields(cluster=cluster, num_agents=contacted)
                )
                if reason := goal.missing():
                    _log.info("servers are missing, joining continues", extra=fields(cluster=cluster, reason=reason))
            has_contacted = True
        if goal.missing() or not (has_contacted or is_rejoin):
            await asyncio.sleep(backoff.advance() * jitter())
        if not goal.missing():
            max_attempts = 0


async def resolve_cloud_entries(entries: Sequence[str], providers: Mapping[str, FindAddresses], cluster: str) -> list[str]:
    """Return the entries with each cloud entry replaced by its addresses. Raises `RequestFailed` if no address remains.

    A failed lookup is only logged, because the other entries may work.
    """
    addresses: list[str] = []
    for entry in entries:
        if not is_cloud_join(entry):
            addresses.append(entry)
        elif (parameters := read_parameters(entry))["provider"] in providers:
            try:
                found = await providers[parameters["provider"]](parameters)
            except (DiscoveryError, ImportError, OSError) as error:
                _log.warning("Cannot discover address", extra=fields(cluster=cluster, address=describe_entry(entry), error=error))
            else:
                _log.info("Discovered servers", extra=fields(cluster=cluster, servers=" ".join(found)))
                addresses += found
    if not addresses:
        raise RequestFailed("No servers to join")
    return list(dict.fromkeys(addresses))
