"""Checks of the ranges of the KV store. A cluster without ranges has no findings."""

from typing import Any, Final

from discovery.api_client.client import Client, StatusError
from discovery.base.error_kinds import UNAVAILABLE_KINDS
from discovery.syntax.byte_sizes import format_size

from .findings import Finding, Findings, Level

_NEARLY_FULL: Final = 0.9


def check_ranges(client: Client) -> Findings:
    try:
        status = client.get("/v1/operator/range/list").json()
    except StatusError as error:
        # Agents and servers that do not know ranges.
        if error.status == 404 or error.kind in UNAVAILABLE_KINDS:
            return
        raise
    problems = [finding for row in status["Ranges"] if row["State"] != "creating" for finding in _check_range(row)]
    problems += [finding for prefix in status["Prefixes"] for finding in _check_size(prefix)]
    yield from problems
    if status["Ranges"] and not problems:
        tolerance = min(row["FailureTolerance"] for row in status["Ranges"])
        yield Finding(Level.OK, f"Healthy ranges: {len(status['Ranges'])}. Failure tolerance: {tolerance}.")


def _check_range(row: dict[str, Any]) -> Findings:
    name = f'Range {row["ID"]} ("{row["Start"]}")'
    servers = ", ".join(replica["Server"] for replica in row["Replicas"])
    for replica in row["Replicas"]:
        if problem := replica.get("Problem"):
            text = f"{name} has a lagging replica on {replica['Server']}: {problem}."
            yield Finding(Level.ERROR, text, "Check that server's log, and see docs/operations/troubleshooting.md.")
    if not row["Leader"]:
        recover = 'run "discovery range recover -all", which may lose writes'
        action = (
            f"Start its servers: {servers}. If they are running, check their logs for corrupt replicas. "
            f"Only if a majority is corrupt or permanently lost, {recover}."
        )
        yield Finding(Level.ERROR, f"{name} has no leader, so its keys are unavailable.", action)
    elif not row["Healthy"]:
        action = "Check its servers' logs. Replicas on a failed server are replaced after ranges.repair_after."
        yield Finding(Level.WARNING, f"{name} on {servers} is not healthy: {row['State']}.", action)
    elif not row["FailureTolerance"]:
        action = 'Run at least three servers, and keep three replicas ("discovery range update").'
        yield Finding(Level.WARNING, f"{name} cannot tolerate a server failure.", action)


def _check_size(prefix: dict[str, Any]) -> Findings:
    size = prefix["Size"]
    max_size = prefix["MaxSize"]
    if max_size and size and size >= _NEARLY_FULL * max_size:
        level = Level.ERROR if size >= max_size else Level.WARNING
        action = 'Delete keys, or raise the limit with "discovery range update -max-size".'
        yield Finding(level, f'Ranged prefix "{prefix["Prefix"]}" uses {format_size(size)} of {format_size(max_size)}.', action)
