"""Execution of all checks, and the order of their findings.

One fault makes many checks fail, and an operator acts on the first line. So the report is sorted by one rule:

1. By severity: errors, checks that could not finish, warnings about failures, warnings about risks, skipped checks, and the rest.
2. Within a severity, by `_CHECKS`, where a check comes after those that it depends on.

The first finding is then the root cause. If it is an error, the findings that may only follow from it count as skipped, and
lose their advice, because that advice would send the operator to a healthy machine.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from discovery.api_client.client import RequestError, StatusError
from discovery.features.diagnostics.blocking_calls import has_finished, start_call
from discovery.telemetry.logs import describe_error

from . import agent, clocks, cluster, gossip, lookup, node, ports, resources, services, tokens
from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_CHECKS: Final[Mapping[str, Callable[[Target], Findings]]] = {
    "configuration": agent.check_configuration,
    "disk": resources.check_disk,
    "clocks": clocks.check_clocks,
    "certificates": agent.check_certificates,
    "ports": ports.check_ports,
    "gossip": gossip.check_gossip,
    "servers": cluster.check_servers,
    "agent": agent.check_agent,
    "memory": resources.check_memory,
    "descriptors": resources.check_descriptors,
    "members": cluster.check_members,
    "raft": cluster.check_raft,
    "tokens": tokens.check_tokens,
    "node": node.check_node,
    "services": services.check_services,
    "dns": lookup.check_lookup,
    "logs": resources.check_logs,
    "clients": cluster.check_clients,
}
"""Checks by topic, with causes before their effects."""
_LEVELS: Final = (Level.ERROR, Level.WARNING, Level.SKIPPED, Level.OK)
_READ_LOG: Final = "Fix the other problems first. If this one persists, check the agent's log."


def examine(target: Target) -> list[dict[str, str]]:
    """Return all findings by the target's deadline, as JSON objects without secrets. The root cause is first."""
    return [
        {"Topic": topic, "Level": finding.level, "Text": target.redact(finding.text), "Action": finding.action}
        for topic, finding in order_findings(_run_checks(target))
    ]


def order_findings(findings: Sequence[tuple[str, Finding]]) -> list[tuple[str, Finding]]:
    """Apply the module's rule to topics and findings that are in the order of `_CHECKS`."""
    (cause_topic, cause), *others = sorted(findings, key=_rank)
    action = f'Fix the error in "{cause_topic}" first, which may be the cause.'
    for index, (topic, finding) in enumerate(others):
        if cause.level is Level.ERROR and (finding.is_symptom or finding.is_inconclusive):
            others[index] = (topic, finding._replace(level=Level.SKIPPED, action=action))
    return [(cause_topic, cause), *sorted(others, key=_rank)]


def _rank(entry: tuple[str, Finding]) -> tuple[int, bool, bool]:
    _, finding = entry
    return _LEVELS.index(finding.level), finding.is_inconclusive, finding.level is Level.WARNING and not finding.is_failure


def _run_checks(target: Target) -> list[tuple[str, Finding]]:
    """Run the checks in parallel. A check that misses the deadline keeps what it has found so far."""
    found: dict[str, list[Finding]] = {topic: [] for topic in _CHECKS}
    calls = {topic: start_call(partial(_collect, check(target), found[topic])) for topic, check in _CHECKS.items()}
    results = []
    for topic, call in calls.items():
        if has_finished(call, target.remaining_seconds):
            call.result()
            findings = found[topic] or [Finding(Level.SKIPPED, "This check needs access to the running agent.")]
        else:
            findings = [*found[topic], Finding(Level.ERROR, "The check did not finish in time.", _READ_LOG, is_inconclusive=True)]
        results += [(topic, finding) for finding in _merge(findings)]
    return results


def _merge(findings: list[Finding]) -> Findings:
    subjects: dict[Finding, set[str]] = {}
    for finding in findings:
        subjects.setdefault(finding._replace(subject=""), set()).add(finding.subject)
    for finding, names in subjects.items():
        yield finding._replace(text=finding.text.replace(SUBJECTS, format_names(names)))


def _collect(check: Findings, found: list[Finding]) -> None:
    """Append the findings of a check. Its failure is a further finding, so that the other results are still shown."""
    try:
        for finding in check:
            found.append(finding)
    except (RequestError, OSError, ValueError) as error:
        if isinstance(error, StatusError) and error.status == 403:
            action = "It needs agent:read, node:read, service:read, operator:read and keyring:read."
            found.append(Finding(Level.SKIPPED, f"The token is missing permissions for part of this check: {error.text}", action))
        else:
            found.append(Finding(Level.ERROR, f"The check failed: {describe_error(error)}", _READ_LOG, is_inconclusive=True))
