"""Execution of all checks."""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from discovery.cli.client import RequestError, StatusError

from . import agent, clocks, cluster, gossip, ports, resources
from .findings import Finding, Findings, Level
from .target import Target

_CHECKS: Final[Mapping[str, Callable[[Target], Findings]]] = {
    "configuration": agent.check_configuration,
    "ports": ports.check_ports,
    "certificates": agent.check_certificates,
    "agent": agent.check_agent,
    "clocks": clocks.check_clocks,
    "disk": resources.check_disk,
    "memory": resources.check_memory,
    "descriptors": resources.check_descriptors,
    "gossip": gossip.check_gossip,
    "members": cluster.check_members,
    "raft": cluster.check_raft,
}
"""Checks by topic, with causes before their effects."""


def examine(target: Target) -> list[dict[str, str]]:
    """Return all findings as JSON objects without secrets. The checks run in parallel, so that their timeouts do not add up."""
    with ThreadPoolExecutor(len(_CHECKS)) as threads:
        results = {topic: threads.submit(_collect, check(target)) for topic, check in _CHECKS.items()}
    return [
        {"Topic": topic, "Level": finding.level, "Text": target.redact(finding.text), "Action": finding.action}
        for topic, result in results.items()
        for finding in result.result()
    ]


def _collect(check: Findings) -> list[Finding]:
    """Return the findings of a check. Its failure is a further finding, so that the other results are still shown."""
    found = []
    try:
        for finding in check:
            found.append(finding)
    except (RequestError, OSError, ValueError) as error:
        if isinstance(error, StatusError) and error.status == 403:
            action = "Pass a token with agent:read, node:read, operator:read and keyring:read."
            found.append(Finding(Level.SKIPPED, f"The token does not allow the whole check: {error.text}", action))
        else:
            action = "Correct the other problems first. If this one remains, read the log of the agent."
            found.append(Finding(Level.ERROR, f"The check failed: {error}", action))
    return found or [Finding(Level.SKIPPED, "This check needs access to the running agent.")]
