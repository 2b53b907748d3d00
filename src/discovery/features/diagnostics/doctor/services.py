"""Check that the catalog has the services of the agent and their recoveries, and that no proxy rejects all traffic."""

import time
from typing import Final

from discovery.api_client.client import RequestError
from discovery.api_client.frozen_checks import describe_frozen_checks, read_frozen_checks
from discovery.api_client.replies import decode_reply
from discovery.base.identifiers import fold
from discovery.model.records import PASSING, HealthCheck
from discovery.model.rpc.requests import NodeServices

from .config_entries import check_bootstrap_entries
from .dataplanes import check_dataplanes
from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .peerings import check_peerings
from .target import Target, read_if_supported

FIND_REJECTION: Final = (
    'For the reason, search the agent log for "blocked by ACLs", "rejected by the servers" or "failed to sync changes".'
)
_SYNC_SECONDS: Final = 1.0
"""Time that a new service or result gets to reach the catalog."""


def check_services(target: Target) -> Findings:
    if not target.description:
        return
    yield from _check_registrations(target)
    for subject, check in (
        ("proxies", _check_proxies),
        ("config entries", check_bootstrap_entries),
        ("gRPC ports", check_dataplanes),
        ("peerings", check_peerings),
        ("external checks", _check_external),
    ):
        try:
            yield from check(target)
        except RequestError as error:
            # Other checks report an unreachable cluster or an unusable token as an error.
            yield Finding(Level.SKIPPED, f"Cannot check the {SUBJECTS}: {error.problem}", subject=subject)


def _check_proxies(target: Target) -> Findings:
    proxies = read_if_supported(target.client, "/v1/internal/ui/closed-proxies", stale=True) or ()
    for each in proxies:
        text = f"Proxies reject all traffic, although their checks may pass: {SUBJECTS}."
        yield Finding(Level.ERROR, text, f"{each['Reason']}.", subject=each["Name"])


def _check_external(target: Target) -> Findings:
    action = "A dead instance stays in DNS until they run. See docs/guides/external-services.md."
    for text in describe_frozen_checks(read_frozen_checks(target.client)):
        yield Finding(Level.WARNING, text, action, is_failure=True)


def _check_registrations(target: Target) -> Findings:
    node = target.description["Config"]["NodeName"]
    stats = target.description["Stats"]
    if not (total := int(stats["agent"]["services"])):
        yield Finding(Level.OK, "The agent has no services.")
        return
    local = _list_local(target)
    if local and not target.may_read_node():
        local = set()
    missing = _find_missing(target, node, local)
    outdated = _find_outdated(target, node, local)
    if missing or outdated:
        time.sleep(_SYNC_SECONDS)
        missing = _find_missing(target, node, missing & _list_local(target))
        outdated = _find_outdated(target, node, outdated)
    action = FIND_REJECTION
    if target.has_acls:
        action = (
            "Give each service a token with service:write: register it again with one, or, for a file, set its token or "
            f"acl.tokens.config_file_service_registration, and reload. {FIND_REJECTION}"
        )
    if missing:
        yield Finding(Level.ERROR, f"Local services are missing from the catalog: {format_names(missing)}.", action)
    if outdated:
        text = f"Checks of these services pass on this agent, but not in the catalog: {format_names(outdated)}."
        yield Finding(Level.ERROR, text, action)
    if local and not missing and not outdated:
        yield Finding(Level.OK, f"Local services in the catalog: {len(local)}.")
    if target.has_acls and total > len(local):
        text = f"The token cannot read {total - len(local)} of the agent's services."
        yield Finding(Level.SKIPPED, text, "It needs service:read and node:read.")


def _list_local(target: Target) -> set[str]:
    return set(target.client.get("/v1/agent/services").json())


def _find_missing(target: Target, node: str, service_ids: set[str]) -> set[str]:
    if not service_ids:
        return set()
    entry = decode_reply(target.client.get(f"/v1/catalog/node/{node}"), NodeServices)
    registered = set(map(fold, entry.services or ()))
    return {each for each in service_ids if fold(each) not in registered}


def _find_outdated(target: Target, node: str, service_ids: set[str]) -> set[str]:
    """Return those of the services that have a check which passes at the agent, but not in the catalog."""
    if not service_ids:
        return set()
    checks = decode_reply(target.client.get("/v1/agent/checks"), dict[str, HealthCheck]).values()
    passing = {fold(each.check_id): each.service_id for each in checks if each.status == PASSING}
    stored = decode_reply(target.client.get(f"/v1/health/node/{node}"), list[HealthCheck])
    failing = {fold(each.check_id) for each in stored if each.status != PASSING}
    return service_ids & {passing[each] for each in failing & passing.keys()}
