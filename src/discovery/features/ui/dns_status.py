"""Explanation of why a service is or is not in the DNS of this agent, for `status NAME`.

Each instance goes through the steps of a lookup, and gets the first `Cause` that stops it. If no instance passes, the one that
came furthest is the closest to working, so the summary names its cause.

The agent reads the catalog with the caller's token and with its token for DNS. The second read only removes instances from the
first one. So nothing in the reply depends on an instance that the caller may not read, not even the remark that some may be
hidden: that follows from the rules of the token alone.
"""

import difflib
import shlex
from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from discovery.acl.identity import is_lasting_refusal
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.dns.addresses import BOTH, select_node_address, select_service_address
from discovery.dns.answers import filter_healthy
from discovery.http.endpoints.access import readable
from discovery.http.request.context import RequestContext
from discovery.model import methods
from discovery.model.dns_name import explain_dotted_name, explain_service_name
from discovery.model.errors import DiscoveryError
from discovery.model.identifiers import fold
from discovery.model.panic_threshold import apply_panic_threshold
from discovery.model.records import (
    CRITICAL,
    MAINTENANCE,
    PASSING,
    PING_CHECK_ID,
    SERF_CHECK_ID,
    CheckServiceNode,
    HealthCheck,
    Record,
)
from discovery.model.requests import ServiceSpecificRequest
from discovery.tasks import in_batches

from .reads.checks import find_state, shorten_output

_MAX_LISTED: Final = 20
_MAX_OUTPUT_CHARACTERS: Final = 120
_MAX_COMPARED_CHARACTERS: Final = 64
_RUN_DOCTOR: Final = 'run "discovery doctor" on its machine'


class Cause(StrEnum):
    """Step at which a lookup loses an instance, in the order of the steps."""

    NOT_REGISTERED = "not-registered"
    NOT_SYNCED = "not-synced"
    NODE_FAILED = "node-failed"
    NODE_CHECK = "node-check"
    SERVICE_CHECK = "service-check"
    ONLY_PASSING = "only-passing"
    NODE_MAINTENANCE = "node-maintenance"
    SERVICE_MAINTENANCE = "service-maintenance"
    NAME = "name"
    ADDRESS = "address"
    DNS_TOKEN = "dns-token"
    DNS_OFF = "dns-off"


_STEPS: Final = {cause: number for number, cause in enumerate(Cause)}


class Obstacle(Record, frozen=True):
    """Cause that keeps an instance out of DNS. `reason` and `next_step` are parts of a sentence."""

    cause: Cause
    reason: str
    next_step: str


class DnsStatus(Record, frozen=True):
    """Numbers of the instances that the token may read, and of those in DNS, with the first obstacles of the others.

    `is_partial`: the token may not read all nodes. `not_examined` has complete sentences.
    """

    dns_name: str
    instances: int
    returned: int
    obstacles: list[Obstacle]
    is_partial: bool
    not_examined: list[str]


class _DnsView(NamedTuple):
    """Instances that the token for DNS may read, as `_identify` names them."""

    instances: set[tuple[str, str]]
    is_refused: bool = False


def _identify(instance: CheckServiceNode) -> tuple[str, str]:
    return fold(instance.node.node), fold(instance.service.id)


class Examination:
    """Examination of one service, whose name the caller may read."""

    def __init__(self, context: RequestContext, name: str) -> None:
        self._context = context
        self._api = context.api
        self._name = name
        self._config = context.api.agent.debug_config()
        self._is_local = context.datacenter == context.api.agent.datacenter
        self._has_leader = True

    async def run(self) -> DnsStatus:
        """Raise `DiscoveryError` if the catalog cannot be read."""
        authorizer = (await self._context.identify()).authorizer
        visible = await self._read_instances(self._context.token)
        view = await self._read_dns_view()
        if not view.instances.issuperset(map(_identify, visible)):
            # An instance that was deregistered between the reads is not hidden from DNS.
            current = set(map(_identify, await self._read_instances(self._context.token)))
            visible = [each for each in visible if _identify(each) in current]
        served = [each for each in visible if _identify(each) in view.instances]
        healthy = filter_healthy(served, only_passing=self._config["DNSOnlyPassing"])
        selected = set(map(_identify, apply_panic_threshold(served, healthy).instances))

        sees_own_node = authorizer.allows(NODE, Access.READ, self._api.agent.node_name)
        obstacles = await self._find_unsynced(visible) if sees_own_node and self._is_local else []
        instances = len(visible) + len(obstacles)
        returned: list[CheckServiceNode] = []
        async for batch in in_batches(visible):
            for instance in batch:
                obstacle = None if _identify(instance) in selected else self._examine_checks(instance)
                if obstacle := obstacle or self._examine_lookup(instance, view):
                    obstacles.append(obstacle)
                else:
                    returned.append(instance)
        obstacles.sort(key=lambda each: -_STEPS[each.cause])
        is_partial = not authorizer.allows_all(NODE, Access.READ)
        datacenter = "" if self._is_local else f".{self._context.datacenter}"
        return DnsStatus(
            dns_name=f"{self._name}.service{datacenter}.{self._config['DNSDomain'].strip('.')}",
            instances=instances,
            returned=len(returned),
            obstacles=obstacles[:_MAX_LISTED] if instances else [await self._explain_absence()],
            is_partial=is_partial,
            not_examined=list(self._list_limits(returned, is_partial=is_partial)),
        )

    # --- Reads ---

    async def _read_instances(self, token: str) -> Sequence[CheckServiceNode]:
        is_stale = self._config["DNSAllowStale"] or self._config["DNSUseCache"]
        request = ServiceSpecificRequest(
            service_name=self._name, datacenter=self._context.datacenter, token=token, allow_stale=is_stale
        )
        reply = await self._context.call(methods.HEALTH_SERVICE_NODES, request)
        self._has_leader = reply.known_leader
        return reply.nodes or ()

    async def _read_dns_view(self) -> _DnsView:
        try:
            return _DnsView(set(map(_identify, await self._read_instances(self._api.access.tokens.dns_token))))
        except DiscoveryError as error:
            if not is_lasting_refusal(error):
                raise
            return _DnsView(set(), is_refused=True)

    # --- Steps ---

    async def _explain_absence(self) -> Obstacle:
        """Return the obstacle of a name without instances. Often the name is an ID, a DNS name or misspelled."""
        folded = fold(self._name)
        local = await readable(self._context, SERVICE, self._api.services.services().values(), lambda each: each.service)
        similar = [each.service for each in local if fold(each.id) == folded != fold(each.service)]
        if ".service." in folded:
            similar.append(folded.partition(".service.")[0].rpartition(".")[2])
        if not similar and len(folded) <= _MAX_COMPARED_CHARACTERS:
            names = {each.service for each in local if fold(each.service) != folded}
            similar = difflib.get_close_matches(folded, [each for each in names if len(each) <= _MAX_COMPARED_CHARACTERS], n=1)
        if similar:
            step = f'try "discovery status {shlex.quote(similar[0])}"'
        else:
            step = 'compare the name with "discovery catalog services", and repeat this command on the machine of the service'
        return Obstacle(Cause.NOT_REGISTERED, "no instance with this name is registered", step)

    async def _find_unsynced(self, instances: Sequence[CheckServiceNode]) -> list[Obstacle]:
        known, node, name = set(map(_identify, instances)), fold(self._api.agent.node_name), fold(self._name)
        local = [each for each in self._api.services.services().values() if fold(each.service) == name]
        return [
            self._create_unsynced(each.id, "it")
            for each in await readable(self._context, SERVICE, local, lambda each: each.service)
            if (node, fold(each.id)) not in known
        ]

    def _create_unsynced(self, service_id: str, missing: str) -> Obstacle:
        reason = f"{service_id} is registered at the agent {self._api.agent.node_name}, but the servers do not have {missing}"
        step = "register it with a valid token that has service:write, or " if self._api.identities.enabled else ""
        return Obstacle(Cause.NOT_SYNCED, reason, step + _RUN_DOCTOR)

    def _examine_checks(self, instance: CheckServiceNode) -> Obstacle | None:
        only_passing = self._config["DNSOnlyPassing"]
        failing = [each for each in instance.checks if each.status == CRITICAL or (only_passing and each.status != PASSING)]
        return min((self._explain_check(instance, each) for each in failing), key=lambda each: _STEPS[each.cause], default=None)

    def _explain_check(self, instance: CheckServiceNode, check: HealthCheck) -> Obstacle:
        node, service_id = instance.node.node, instance.service.id
        if check.check_id == SERF_CHECK_ID:
            step = f"start its agent, or {_RUN_DOCTOR}"
            return Obstacle(Cause.NODE_FAILED, f"the node {node} of {service_id} has failed", step)
        if check.check_id == PING_CHECK_ID:
            step = "check its machine and the network to it"
            return Obstacle(Cause.NODE_FAILED, f"the external node {node} of {service_id} does not answer", step)
        if self._is_local and fold(node) == fold(self._api.agent.node_name):
            local = self._api.services.checks().get(check.check_id)
            if local and local.service_id == check.service_id == service_id and local.status == PASSING:
                return self._create_unsynced(service_id, f'the passing result of its check "{check.check_id}"')
        subject = f"{service_id} on {node}" if check.service_id else f"the node {node} of {service_id}"
        line = shorten_output(check).strip().partition("\n")[0].rstrip()
        detail = f" ({line[:_MAX_OUTPUT_CHARACTERS]}{'...' * (len(line) > _MAX_OUTPUT_CHARACTERS)})" if line else ""
        if find_state(check) == MAINTENANCE:
            words = ["discovery", "maint", "-disable", f"-node={node}"]
            words += [f"-service={service_id}"] if check.service_id else []
            words += [] if self._is_local else [f"-datacenter={self._context.datacenter}"]
            cause = Cause.SERVICE_MAINTENANCE if check.service_id else Cause.NODE_MAINTENANCE
            return Obstacle(cause, f"{subject} is in maintenance{detail}", f'end it with "{shlex.join(words)}"')
        named = f'the check "{check.check_id}" of {subject}'
        if check.status != CRITICAL:
            reason = f"{named} has a warning{detail} and dns_config.only_passing is set"
            return Obstacle(Cause.ONLY_PASSING, reason, "remove the cause of the warning, or turn that option off")
        step = "let the program send its heartbeats" if check.type == "ttl" else "repair what it tests, or correct its definition"
        return Obstacle(Cause.SERVICE_CHECK if check.service_id else Cause.NODE_CHECK, f"{named} is critical{detail}", step)

    def _examine_lookup(self, instance: CheckServiceNode, view: _DnsView) -> Obstacle | None:
        node, service = instance.node.node, instance.service
        if reason := explain_service_name(self._name):
            step = "register it under a name of up to 63 letters, digits and hyphens"
            return Obstacle(Cause.NAME, f"DNS cannot express its name ({reason})", step)
        if (host := _find_host_name(instance)) and explain_dotted_name(host.removesuffix(".")):
            reason = f'the address "{host}" of {service.id} on {node} is neither an IP address nor a host name'
            return Obstacle(Cause.ADDRESS, reason, "register it with an address that has no scheme and no port")
        if _identify(instance) not in view.instances:
            return self._explain_token(instance, is_refused=view.is_refused)
        if self._config["DNSPort"] <= 0:
            return Obstacle(Cause.DNS_OFF, "this agent does not serve DNS", "set ports.dns and restart it, or ask another agent")
        return None

    def _explain_token(self, instance: CheckServiceNode, *, is_refused: bool) -> Obstacle:
        tokens = self._api.access.tokens
        needed = f'"read" for service "{instance.service.service}" and node "{instance.node.node}"'
        step = "set acl.tokens.dns to a token that may read all services and nodes, and reload the agent"
        token = f"this agent's token for DNS (acl.tokens.{'dns' if tokens.dns else 'default'})"
        if not tokens.dns_token:
            return Obstacle(Cause.DNS_TOKEN, "this agent has no token for DNS", step)
        if is_refused:
            return Obstacle(Cause.DNS_TOKEN, f"{token} is unknown, deleted or expired", step)
        reason = f"{token} may not read {instance.service.id} on {instance.node.node}"
        return Obstacle(Cause.DNS_TOKEN, reason, f"give that token {needed}" if tokens.dns else step)

    def _list_limits(self, returned: Sequence[CheckServiceNode], *, is_partial: bool) -> Iterator[str]:
        if not self._has_leader:
            yield 'Recent changes, because the cluster has no leader. Run "discovery doctor" on a server.'
        if is_partial:
            yield 'Instances on nodes that your token may not read. Use one with "read" for node_prefix "".'
        if returned and all(hosts := [_find_host_name(each) for each in returned]):
            yield f'Whether "{hosts[0]}" resolves. DNS returns this address as an alias.'
        if returned:
            yield "The DNS of other agents, and the resolver of your machine."
        else:
            yield "Registrations that other agents have not sent to the servers."


def _find_host_name(instance: CheckServiceNode) -> str:
    """Return the address that DNS uses for an instance, or an empty text if that is an IP address."""
    text, address = select_service_address(instance.service, BOTH, use_wan=False)
    if not text:
        text, address = select_node_address(instance.node, BOTH, use_wan=False)
    return "" if address else text
