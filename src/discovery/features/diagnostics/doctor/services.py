"""Check that the catalog has the services of the agent, and that no proxy refuses all traffic."""

import time
from typing import Final

from discovery.cli.client import RequestError
from discovery.model.identifiers import fold

from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_SYNC_SECONDS: Final = 1.0
"""Time that a new service gets to reach the catalog."""


def check_services(target: Target) -> Findings:
    if not target.description:
        return
    yield from _check_registrations(target)
    yield from _check_proxies(target)


def _check_proxies(target: Target) -> Findings:
    try:
        proxies = target.client.get("/v1/internal/ui/closed-proxies", {"stale": True}).json()
    except RequestError:
        # Other checks report an unreachable cluster or an unusable token, and earlier releases lack the endpoint.
        return
    for each in proxies:
        text = f"Proxies refuse all traffic, although their checks may pass: {SUBJECTS}."
        yield Finding(Level.ERROR, text, f"{each['Reason']}.", subject=each["Name"])


def _check_registrations(target: Target) -> Findings:
    node, stats = target.description["Config"]["NodeName"], target.description["Stats"]
    if not (total := int(stats["agent"]["services"])):
        yield Finding(Level.OK, "The agent has no services.")
        return
    local = _list_local(target)
    if local and not target.may_read_node():
        local = set()
    if missing := _find_missing(target, node, local):
        time.sleep(_SYNC_SECONDS)
        missing = _find_missing(target, node, missing & _list_local(target))
    if missing:
        action = 'The log of the agent has the reason, after "failed to sync changes".'
        if target.has_acls:
            action = (
                "Give each service a token with service:write, in its definition or in "
                "acl.tokens.config_file_service_registration, and reload. "
                'The log of the agent has the reason, after "blocked by ACLs" or "failed to sync changes".'
            )
        yield Finding(Level.ERROR, f"Services of this agent are not in the catalog: {format_names(missing)}.", action)
    elif local:
        yield Finding(Level.OK, f"Services of this agent in the catalog: {len(local)}.")
    if target.has_acls and total > len(local):
        text = f"The token may not read {total - len(local)} of the agent's services."
        yield Finding(Level.SKIPPED, text, "It needs service:read and node:read.")


def _list_local(target: Target) -> set[str]:
    return set(target.client.get("/v1/agent/services").json())


def _find_missing(target: Target, node: str, service_ids: set[str]) -> set[str]:
    if not service_ids:
        return set()
    entry = target.client.get(f"/v1/catalog/node/{node}").json() or {}
    registered = set(map(fold, entry.get("Services") or ()))
    return {each for each in service_ids if fold(each) not in registered}
