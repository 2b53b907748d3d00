"""Checks of the ranges of the KV store. A cluster without ranges has no findings."""

from typing import Any, Final

from discovery.cli.client import Client, StatusError
from discovery.config.sizes import format_size
from discovery.model.capabilities import is_unavailable
from discovery.model.errors import RequestFailed

from .findings import Finding, Findings, Level

_NEARLY_FULL: Final = 0.9


def check_ranges(client: Client) -> Findings:
    try:
        status = client.get("/v1/operator/range/list").json()
    except StatusError as error:
        # Agents and servers that do not know ranges.
        if error.status == 404 or is_unavailable(RequestFailed(error.text)):
            return
        raise
    limits = {prefix["Prefix"]: prefix["MaxSize"] for prefix in status["Prefixes"]}
    problems = [finding for row in status["Ranges"] for finding in _check_range(row, limits.get(row["Prefix"], 0))]
    yield from problems
    if status["Ranges"] and not problems:
        tolerance = min(row["FailureTolerance"] for row in status["Ranges"])
        yield Finding(Level.OK, f"Healthy ranges: {len(status['Ranges'])}. Each may lose {tolerance} of its replicas.")


def _check_range(row: dict[str, Any], max_size: int) -> Findings:
    name = f'Range {row["ID"]} ("{row["Start"]}")'
    servers = ", ".join(replica["Server"] for replica in row["Replicas"])
    if not row["Leader"]:
        action = f'Start its servers: {servers}. Only if a majority will never return, see "discovery range recover -help".'
        yield Finding(Level.ERROR, f"{name} has no leader, so its keys are unavailable.", action)
    elif not row["Healthy"]:
        action = "Read the logs of its servers. Replicas on a failed server are replaced after ranges.repair_after."
        yield Finding(Level.WARNING, f"{name} on {servers} is not healthy: {row['State']}.", action)
    elif not row["FailureTolerance"]:
        action = 'Run at least three servers, and keep three replicas ("discovery range update").'
        yield Finding(Level.WARNING, f"{name} stops if one server fails.", action)
    if max_size and row["Size"] >= _NEARLY_FULL * max_size:
        level = Level.ERROR if row["Size"] >= max_size else Level.WARNING
        action = 'Delete keys, or raise the limit with "discovery range update -max-size".'
        yield Finding(level, f"{name} uses {format_size(row['Size'])} of {format_size(max_size)}.", action)
