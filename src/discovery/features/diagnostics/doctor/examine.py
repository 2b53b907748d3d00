"""Execution of all checks."""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from discovery.api_client.client import RequestError, StatusError
from discovery.telemetry.logs import describe_error

from . import agent, clocks, cluster, gossip, lookup, node, ports, resources, services, tokens
from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_CHECKS: Final[Mapping[str, Callable[[Target], Findings]]] = {
    "configuration": agent.check_configuration,
    "disk": resources.check_disk,
    "certificates": agent.check_certificates,
    "ports": ports.check_ports,
    "gossip": gossip.check_gossip,
    "agent": agent.check_agent,
    "clocks": clocks.check_clocks,
    "memory": resources.check_memory,
    "descriptors": resources.check_descriptors,
    "members": cluster.check_members,
    "raft": cluster.check_raft,
    "tokens": tokens.check_tokens,
    "node": node.check_node,
    "services": services.check_services,
    "dns": lookup.check_lookup,
}
"""Checks by topic, with causes before their effects."""


def examine(target: Target) -> list[dict[str, str]]:
    """Return all findings as JSON objects without secrets. The checks run in parallel, so that their timeouts do not add up."""
    with ThreadPoolExecutor(len(_CHECKS)) as threads:
        results = {topic: threads.submit(_collect, check(target)) for topic, check in _CHECKS.items()}
    report = []
    cause = ""
    for topic, result in results.items():
        for finding in _merge(result.result()):
            level = finding.level
            text = finding.text
            action = finding.action
            if finding.is_symptom and cause:
                level = Level.SKIPPED
                action = f'Correct the error in "{cause}" first, which may be the cause.'
            elif level is Level.ERROR and not cause:
                cause = topic
            report.append({"Topic": topic, "Level": level, "Text": target.redact(text), "Action": action})
    return report


def _merge(findings: list[Finding]) -> Findings:
    subjects: dict[Finding, set[str]] = {}
    for finding in findings:
        subjects.setdefault(finding._replace(subject=""), set()).add(finding.subject)
    for finding, names in subjects.items():
        yield finding._replace(text=finding.text.replace(SUBJECTS, format_names(names)))


def _collect(check: Findings) -> list[Finding]:
    """Return the findings of a check. Its failure is a further finding, so that the other results are still shown."""
    found = []
    try:
        for finding in check:
            found.append(finding)
    except (RequestError, OSError, ValueError) as error:
        if isinstance(error, StatusError) and error.status == 403:
            action = "It needs agent:read, node:read, service:read, operator:read and keyring:read."
            found.append(Finding(Level.SKIPPED, f"The token does not allow the whole check: {error.text}", action))
        else:
            action = "Correct the other problems first. If this one remains, read the log of the agent."
            found.append(Finding(Level.ERROR, f"The check failed: {describe_error(error)}", action, is_symptom=True))
    return found or [Finding(Level.SKIPPED, "This check needs access to the running agent.")]
