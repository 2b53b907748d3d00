"""Explanation of why a name is or is not in the DNS of this agent, for `status NAME`.

The DNS server itself parses the name and looks it up, and only that result decides whether the name is in DNS. This module
explains the result: each instance that the lookup has left out gets the first `Cause` that stops it. If no instance passes, the
one that came furthest is the closest to working, so the summary names its cause.

The reply has only what the caller's token may read. An instance that is hidden from the caller looks like a missing one, even if
DNS returns it. The remark that some may be hidden follows from the rules of the token alone.
"""

import asyncio
import difflib
import heapq
import shlex
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.identity import is_lasting_refusal, is_refusal
from discovery.acl.instances import authorize_imports, may_hide_instances
from discovery.acl.permissions import ACL, NODE, SERVICE, Access
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound, is_no_path_error
from discovery.base.identifiers import fold
from discovery.daemon.control import Control
from discovery.dns.addresses import format_address, select_named_port
from discovery.dns.answers import DatacenterView, Endpoint, find_endpoints
from discovery.dns.lookups import LookupResult, build_instances_request
from discovery.dns.names import (
    Lookup,
    NodeLookup,
    OutOfZone,
    PreparedQueryLookup,
    ReverseLookup,
    ServiceLookup,
    VirtualLookup,
    classify_argument,
)
from discovery.dns.server import DnsServer
from discovery.dns.wire import AAAA, CNAME, NOERROR, PTR, RD, A, Query, format_name, get_target
from discovery.http.endpoints.access import readable
from discovery.http.request.context import RequestContext
from discovery.model.agentless import ESM_SERVICE, HealthWriter, find_health_writer
from discovery.model.overrides import get_override_text
from discovery.model.records import (
    CONSUL_SERVICE,
    CRITICAL,
    MAINTENANCE,
    PASSING,
    PING_CHECK_ID,
    SERF_CHECK_ID,
    CheckServiceNode,
    HealthCheck,
    PreparedQuery,
    Record,
)
from discovery.model.rpc import methods
from discovery.model.rpc.requests import PreparedQueryExecuteRequest
from discovery.model.selection.exclusive import STANDBY, asks_for_exclusive, find_holder, list_rivals
from discovery.model.selection.instances import Omission, Policy, find_locality, prefers_zone, split_by_health
from discovery.model.selection.prepared_queries import build_policy, filter_matching
from discovery.model.selection.splits import is_in_splits, is_in_unused_split
from discovery.model.server_members import ALIVE, EXTERNAL_CHECKS_TAG
from discovery.tasks import in_batches
from discovery.validation.dns_names import Name, explain_dotted_name, explain_service_name, parse_name

from .reads.checks import find_state, shorten_output
from .splits import SplitStatus, list_splits

_MAX_LISTED: Final = 20
_MAX_OUTPUT_CHARACTERS: Final = 120
_MAX_COMPARED_CHARACTERS: Final = 64
_CHANGE_SPLIT: Final = 'change its tags or run "discovery query split" if it should get traffic'
_RUN_DOCTOR: Final = 'run "discovery doctor" on its host'
_REPAIR_CHECK: Final = {
    HealthWriter.AGENT: "fix the service or the check",
    HealthWriter.EXTERNAL_CHECKS: (
        "fix the service or the check. Its node has no agent, so it needs an agent with enable_external_checks"
    ),
    HealthWriter.KUBERNETES: (
        'consul-k8s sets it from pod readiness, so run "kubectl describe pod". '
        "If the pod is ready or gone, check the consul-k8s logs"
    ),
    HealthWriter.CATALOG_CLIENT: "no agent runs it, so the application that registered it must update its status in the catalog",
}


class Cause(StrEnum):
    """Step at which a lookup loses an instance, in the order of the steps."""

    FORWARDED = "forwarded"
    DATACENTER = "datacenter"
    NOT_REGISTERED = "not-registered"
    TAG = "tag"
    PORT = "port"
    QUERY = "query"
    ZONE = "zone"
    STANDBY = "standby"
    CLAIMANT = "claimant"
    NOT_SYNCED = "not-synced"
    NODE_FAILED = "node-failed"
    NODE_CHECK = "node-check"
    SERVICE_CHECK = "service-check"
    ONLY_PASSING = "only-passing"
    NODE_MAINTENANCE = "node-maintenance"
    SERVICE_MAINTENANCE = "service-maintenance"
    NAME = "name"
    ADDRESS = "address"
    ALIAS = "alias"
    DNS_TOKEN = "dns-token"
    OUTDATED = "outdated"
    DNS_OFF = "dns-off"


_STEPS: Final = {cause: number for number, cause in enumerate(Cause)}


class Obstacle(Record, frozen=True):
    """Cause that keeps an instance out of DNS. `reason` and `next_step` are parts of a sentence."""

    cause: Cause
    reason: str
    next_step: str


_DNS_OFF: Final = Obstacle(Cause.DNS_OFF, "this agent does not serve DNS", "set ports.dns and restart it, or query another agent")
_OUTDATED: Final = Obstacle(Cause.OUTDATED, "the lookup failed or did not match the catalog", "retry, and check the agent's log")


class DnsStatus(Record, frozen=True):
    """Numbers of the instances that the token may read, and of those in DNS, with the first obstacles of the others.

    `is_partial`: the token may not read all that the name could mean. `not_examined` has complete sentences. A name without
    instances, such as that of a node, has its addresses or target names in `answers`, and these are counted instead. `source`
    names the service and the datacenter that a prepared query has chosen.

    `service` and `datacenter` say whose callers belong to the name. They are empty unless the name stands for a service
    of this cluster, and this agent counts lookups. `zones` is a sentence about the zone preference, if the service has one.
    `external_services` have external checks, about which the leader can tell whether they run. `unhealthy` counts the
    instances that are in DNS only because of the panic threshold.

    `exclusive` is the service's name if it asks for an exclusive one. `holder`, `claimants` (its other healthy instances) and
    `overrides` name instances.
    """

    dns_name: str
    instances: int
    returned: int
    obstacles: list[Obstacle]
    is_partial: bool
    not_examined: list[str]
    answers: list[str]
    source: str
    service: str = ""
    datacenter: str = ""
    zones: str = ""
    external_services: Sequence[str] = ()
    unhealthy: int = 0
    exclusive: str = ""
    holder: str = ""
    claimants: Sequence[str] = ()
    overrides: Sequence[str] = ()
    splits: Sequence[SplitStatus] = ()


class _Findings(NamedTuple):
    """Result of an examination. `hosts` has the host name of each returned instance, or an empty name for an IP address."""

    obstacles: Sequence[Obstacle] = ()
    hosts: Sequence[Name] = ()
    instances: int = 0
    answers: Sequence[str] = ()
    source: str = ""
    unhealthy: int = 0


class _DnsView(NamedTuple):
    """Instances that the token for DNS may read, as `_identify` names them."""

    instances: set[tuple[str, str]]
    is_refused: bool = False


def _identify(instance: CheckServiceNode) -> tuple[str, str]:
    return fold(instance.node.node), fold(instance.service.id)


def _name(instance: CheckServiceNode) -> str:
    return f"{instance.service.id} on {instance.node.node}"


async def examine(context: RequestContext, text: str) -> DnsStatus:
    """Examine a DNS name, or else the service with this name. Raise `DiscoveryError` if the catalog cannot be read."""
    agent = context.api.agent
    identity = await context.identify()
    lookup: Lookup = OutOfZone()
    if "." in text:
        lookup = classify_argument(text, _get_dns(context).zones, agent.datacenter, requested_datacenter=context.params.get("dc"))
    name = _parse(text)
    if isinstance(lookup, OutOfZone):
        identity.require(SERVICE, Access.READ, text)
        datacenter = "" if context.datacenter == agent.datacenter else context.datacenter
        lookup = ServiceLookup(text, datacenter=datacenter)
        text = ".".join(filter(None, (text, "service", datacenter, format_name(_get_dns(context).zones.primary))))
        name = () if "." in lookup.service else _parse(text)
    authorizer = authorize_imports(identity.authorizer) if getattr(lookup, "peer", "") else identity.authorizer
    return await _Examination(context, authorizer, name, lookup).run(text)


def _get_dns(context: RequestContext) -> DnsServer:
    assert isinstance(context.api.agent, Control)
    return context.api.agent.dns


def _parse(text: str) -> Name:
    """Parse a DNS name. Return an empty name if it is invalid."""
    try:
        return parse_name(text)
    except ValueError:
        return ()


class _Examination:
    """Examination of `name`, which means `lookup`. The name is empty for a service that DNS cannot express."""

    def __init__(self, context: RequestContext, authorizer: Authorizer, name: Name, lookup: Lookup) -> None:
        self._context = context
        self._api = context.api
        self._authorizer = authorizer
        self._dns = _get_dns(context)
        self._name = name
        self._lookup = lookup
        self._datacenter = getattr(lookup, "datacenter", "") or context.api.agent.datacenter
        """Datacenter whose instances are examined. The failover of a prepared query changes it."""
        self._peer: str = getattr(lookup, "peer", "")
        self._has_leader = True
        self._is_stale = False
        self._is_partial = False
        self._serves_pods = False
        """Whether DNS returns an instance whose health consul-k8s writes."""
        self._external_services: set[str] = set()
        self._is_panic = False
        self._zones = ""
        self._in_other_zones: set[tuple[str, str]] = set()
        self._visible: Sequence[CheckServiceNode] = ()
        """Examined instances that the caller may read."""
        self._reads_all = authorizer.allows_all(NODE, Access.READ) and authorizer.allows_all(SERVICE, Access.READ)

    @property
    def _is_local(self) -> bool:
        return self._datacenter == self._api.agent.datacenter and not self._peer

    async def run(self, dns_name: str) -> DnsStatus:
        results = await self._look_up()
        try:
            if isinstance(self._lookup, ServiceLookup | PreparedQueryLookup):
                found = await self._examine_instances(self._lookup, results)
            else:
                found = await self._examine_records(results)
        except DiscoveryError as error:
            if not is_no_path_error(error):
                raise
            reason = f"the servers do not know the datacenter {self._datacenter}"
            found = _Findings([Obstacle(Cause.DATACENTER, reason, 'compare it with "discovery catalog datacenters"')])
            self._is_partial = False
        if found.hosts and not self._dns.addresses:
            found = _Findings([*found.obstacles, *[_DNS_OFF] * len(found.hosts)], instances=found.instances)
        obstacles = sorted(found.obstacles, key=lambda each: -_STEPS[each.cause])[:_MAX_LISTED]
        # The target of an alias may be any service or node.
        self._is_partial |= not self._reads_all and any(each.cause is Cause.ALIAS for each in obstacles)
        service = self._lookup.service if isinstance(self._lookup, ServiceLookup) and not self._peer else ""
        has_callers = bool(service) and "callers" in self._api.options.enabled_features
        frozen = await self._explain_frozen_checks()
        status = DnsStatus(
            dns_name=dns_name,
            instances=found.instances,
            returned=len(found.hosts),
            obstacles=obstacles,
            is_partial=self._is_partial,
            not_examined=[*frozen, *self._list_limits(found.hosts)],
            answers=list(found.answers),
            source=found.source,
            service=service if has_callers else "",
            datacenter=self._datacenter if has_callers else "",
            zones=self._zones,
            external_services=sorted(self._external_services) if self._is_local and self._has_leader and not frozen else [],
            unhealthy=found.unhealthy,
            splits=await self._list_splits(),
        )
        return await self._add_roles(status)

    async def _add_roles(self, status: DnsStatus) -> DnsStatus:
        exclusive = holder = ""
        claimants: list[str] = []
        overrides: list[str] = []
        async for batch in in_batches(self._visible):
            exclusive = exclusive or next((each.service.service for each in batch if asks_for_exclusive(each.service)), "")
            holder = _name(found) if (found := find_holder(batch)) else holder
            claimants += map(_name, list_rivals(batch))
            overrides += (f"{_name(each)}: {text}" for each in batch if (text := get_override_text(each.service)))
        return replace(status, exclusive=exclusive, holder=holder, claimants=claimants or (), overrides=overrides or ())

    async def _list_splits(self) -> Sequence[SplitStatus]:
        lookup = self._lookup
        if self._is_stale or not self._visible or not isinstance(lookup, ServiceLookup | PreparedQueryLookup):
            return ()
        if isinstance(lookup, ServiceLookup):
            found = [] if lookup.peer else await list_splits(self._context, self._datacenter, lookup.service)
            return [each for each in found if fold(each.service) == fold(lookup.service)] or ()
        found = await list_splits(self._context, lookup.datacenter or self._api.agent.datacenter, lookup.query)
        return [each for each in found if fold(each.name) == fold(lookup.query)] or ()

    # --- Reads ---

    async def _look_up(self, token: str | None = None) -> list[LookupResult]:
        """Return the results of DNS for each type of record that the name can have. Without `token`, they are the real ones."""
        types: tuple[int, ...]
        if isinstance(self._lookup, ReverseLookup):
            types = (PTR,)
        elif self._name:
            types = (A, AAAA)
        else:
            types = ()
        lookups = (self._dns.look_up(Query(0, RD, self._name, each), token=token) for each in types)
        return await self._context.wait_for_servers(asyncio.gather(*lookups))

    async def _read_instances(self, lookup: ServiceLookup, token: str) -> Sequence[CheckServiceNode]:
        is_stale = self._dns.options.allows_stale_reads
        request = build_instances_request(lookup, datacenter=self._datacenter, token=token, allow_stale=is_stale)
        reply = await self._context.call(methods.HEALTH_SERVICE_NODES, request)
        self._has_leader = reply.known_leader
        if not lookup.port_name:
            return reply.nodes or ()
        return [each async for batch in in_batches(reply.nodes or ()) for each in select_named_port(batch, lookup.port_name)]

    def _may_hide(self, lookup: ServiceLookup) -> bool:
        hides_service = may_hide_instances(self._authorizer, build_instances_request(lookup))
        return hides_service or not self._authorizer.allows_all(NODE, Access.READ)

    async def _read_dns_view(self, lookup: ServiceLookup) -> _DnsView:
        try:
            return _DnsView(set(map(_identify, await self._read_instances(lookup, self._dns.options.token))))
        except DiscoveryError as error:
            if not is_lasting_refusal(error):
                raise
            return _DnsView(set(), _is_unknown_token(error))

    def _knows_rules(self, datacenter: str) -> bool:
        """Return whether the token's rules at this agent show what it may read there. A policy can be limited to datacenters."""
        return datacenter == self._api.agent.datacenter or self._authorizer.allows(ACL, Access.WRITE, "")

    # --- Names with instances ---

    async def _examine_instances(self, lookup: ServiceLookup | PreparedQueryLookup, results: Sequence[LookupResult]) -> _Findings:
        answered = [each for each in results if _list_answers([each])]
        datacenter = answered[0].datacenter if answered else ""
        served: dict[tuple[str, str], Endpoint] = {}
        for result in answered:
            async for batch in in_batches(result.endpoints):
                served |= {_identify(each.instance): each for each in batch if _is_usable(each.host)}
        for selection in filter(None, (each.selection for each in reversed(answered))):
            self._is_panic |= selection.is_panic
            async for instances in in_batches(selection.omitted.get(Omission.OTHER_ZONE, ())):
                self._in_other_zones.update(map(_identify, instances))
            # The decision depends on all instances, so it must not be shown to a caller that sees only some.
            if isinstance(lookup, ServiceLookup) and not self._may_hide(lookup) and any(map(prefers_zone, selection.instances)):
                self._zones = f"DNS returns {selection.zone.value}."
        if any(each.is_stale for each in answered) and (found := await self._examine_cached(served, datacenter)):
            return found
        try:
            if isinstance(lookup, ServiceLookup):
                return await self._examine_service(lookup, served)
            return await self._examine_query(lookup, served, datacenter)
        except DiscoveryError as error:
            if is_refusal(error) or not (found := await self._examine_cached(served, datacenter)):
                raise
            return found

    async def _examine_cached(self, served: dict[tuple[str, str], Endpoint], datacenter: str) -> _Findings | None:
        """Return what DNS serves from its caches while no server replies, or None if the caller may see none of it."""
        endpoints = list(served.values()) if self._knows_rules(datacenter) else []
        shown = [each async for batch in in_batches(endpoints) for each in batch if self._may_read(each.instance)]
        if not shown:
            return None
        self._is_stale = True
        self._visible = [each.instance for each in shown]
        self._is_partial = not self._authorizer.allows_all(NODE, Access.READ)
        return _Findings(hosts=[each.host for each in shown], instances=len(shown), unhealthy=self._count_unhealthy(shown, None))

    def _count_unhealthy(self, served: Sequence[Endpoint], query: PreparedQuery | None) -> int:
        """Return how many of the `served` instances only the panic threshold keeps in DNS."""
        only_passing = isinstance(self._lookup, ServiceLookup) and self._dns.options.only_passing
        policy = build_policy(query.service) if query else Policy(only_passing)
        return len(split_by_health([each.instance for each in served], policy)[1]) if self._is_panic else 0

    def _may_read(self, instance: CheckServiceNode) -> bool:
        needs = [(NODE, instance.node.node), (SERVICE, instance.service.service)]
        needs += [(SERVICE, self._lookup.service)] if isinstance(self._lookup, ServiceLookup) else []
        authorizer = authorize_imports(self._authorizer) if instance.node.peer_name else self._authorizer
        return all(authorizer.allows(resource, Access.READ, name) for resource, name in needs)

    async def _examine_service(self, lookup: ServiceLookup, served: dict[tuple[str, str], Endpoint]) -> _Findings:
        self._is_partial = self._may_hide(lookup)
        visible = await self._read_instances(lookup, self._context.token)
        found = await self._compare(lookup, visible, served)
        unsynced = await self._find_unsynced(lookup, visible)
        if not visible and not unsynced:
            return _Findings([await self._explain_absence(lookup)])
        return found._replace(obstacles=[*unsynced, *found.obstacles], instances=found.instances + len(unsynced))

    async def _examine_query(
        self, lookup: PreparedQueryLookup, served: dict[tuple[str, str], Endpoint], served_from: str
    ) -> _Findings:
        token = self._context.token
        is_stale = self._dns.options.allows_stale_reads
        request = PreparedQueryExecuteRequest(
            query_id_or_name=lookup.query, datacenter=self._datacenter, token=token, allow_stale=is_stale, all_splits=True
        )
        try:
            query = await self._read_query(request)
        except NotFound:
            reason = f"no prepared query or template matches {lookup.query}"
            return _Findings([Obstacle(Cause.NOT_REGISTERED, reason, "compare the name with the list at /v1/query")])
        except DiscoveryError as error:
            if error.status != InvalidRequest.status:
                raise
            step = "look the template up by a name that it matches"
            return _Findings([Obstacle(Cause.QUERY, f"the servers reject it ({error.text})", step)])
        try:
            own = await self._context.call(methods.PREPARED_QUERY_EXECUTE, request)
        except DiscoveryError as error:
            if not _is_unknown_token(error):
                raise
            reason = "the token in the prepared query is unknown, deleted or expired"
            return _Findings([Obstacle(Cause.DNS_TOKEN, reason, "update the query with another Token, or with none")])
        if not own.service:
            return _Findings([Obstacle(Cause.QUERY, "its template gives an empty service name", "fix the template")])
        self._peer = own.peer_name
        service = ServiceLookup(own.service, connect=query is not None and query.service.connect, peer=self._peer)
        # With its own token, DNS may fail over to another datacenter than the caller does.
        for datacenter in dict.fromkeys(filter(None, (served_from, own.datacenter or self._datacenter))):
            self._datacenter = datacenter
            self._is_partial = self._may_hide(service)
            known = served if datacenter == served_from or self._peer else {}
            visible = {_identify(each): each for each in own.nodes or () if datacenter == own.datacenter or self._peer}
            if self._authorizer.allows(SERVICE, Access.READ, own.service):
                async for batch in in_batches(await self._read_instances(service, token)):
                    matching = filter_matching(batch, query.service) if query else ()
                    visible |= {_identify(each): each for each in (*matching, *(e for e in batch if _identify(e) in known))}
            found = await self._compare(service, list(visible.values()), known, query)
            if found.hosts:
                return found._replace(source=f"{own.service} in {f'the peer {self._peer}' if self._peer else datacenter}")
        if found.obstacles:
            return found
        reason = f"the prepared query finds no {'' if query else 'healthy '}instance of {own.service}{_describe_filters(query)}"
        step = f'run "discovery status {shlex.quote(own.service)}", or fix the query'
        return _Findings([Obstacle(Cause.QUERY, reason, step)])

    async def _read_query(self, request: PreparedQueryExecuteRequest) -> PreparedQuery | None:
        """Return a prepared query with its template filled in, or None if the caller may only execute it. Raises `NotFound`."""
        try:
            return (await self._context.call(methods.PREPARED_QUERY_EXPLAIN, request)).query
        except DiscoveryError as error:
            if error.kind is not ErrorKind.PERMISSION_DENIED:
                raise
            return None

    async def _compare(
        self,
        lookup: ServiceLookup,
        visible: Sequence[CheckServiceNode],
        served: dict[tuple[str, str], Endpoint],
        query: PreparedQuery | None = None,
    ) -> _Findings:
        """Return which of the `visible` instances DNS has served, and an obstacle for each other one."""
        self._visible = visible
        has_holder = find_holder(visible) is not None
        hosts = [served[key].host for key in map(_identify, visible) if key in served]
        # Whether an alias resolves must not reveal a service that is hidden from the caller.
        is_hidden = bool(hosts) and all(hosts) and not self._reads_all
        if is_hidden and not _list_answers(await self._look_up(self._context.token)):
            hosts = []
            served = {}
        obstacles: list[Obstacle] = []
        view = await self._read_dns_view(lookup) if len(hosts) < len(visible) else _DnsView(set())
        if not hosts and lookup is self._lookup and not view.instances.issuperset(map(_identify, visible)):
            # An instance that was deregistered between the reads is not hidden from DNS.
            current = set(map(_identify, await self._read_instances(lookup, self._context.token)))
            view.instances.update(key for key in map(_identify, visible) if key not in current)
        async for batch in in_batches(visible):
            obstacles += [
                _examine_role(each, query, has_holder=has_holder)
                or self._examine_checks(each, query)
                or _examine_overlap(each, query)
                or self._examine_lookup(lookup, each, view, query)
                for each in batch
                if _identify(each) not in served
            ]
            self._serves_pods = self._serves_pods or any(_identify(each) in served and _is_pod(each) for each in batch)
            self._external_services |= {each.service.service for each in batch if _has_external_check(each)}
        shown = [served[key] for key in map(_identify, visible) if key in served]
        return _Findings(obstacles, hosts, len(visible), unhealthy=self._count_unhealthy(shown, query))

    async def _explain_frozen_checks(self) -> list[str]:
        """Return a sentence for `not_examined` if the instances have external checks that nothing runs."""
        if not (self._external_services and self._is_local):
            return []
        if any(EXTERNAL_CHECKS_TAG in each.tags and each.status == ALIVE for each in self._api.agent.members(wan=False) or ()):
            return []
        esm = ServiceLookup(ESM_SERVICE)
        if split_by_health(await self._read_instances(esm, self._context.token), Policy(only_passing=True))[0]:
            return []
        condition = " unless consul-esm runs them" if self._may_hide(esm) else ""
        return [
            f"The current health of external instances. No agent runs their checks, so they keep their last status{condition}. "
            "Run at least two agents with enable_external_checks."
        ]

    # --- Other names ---

    async def _examine_records(self, results: Sequence[LookupResult]) -> _Findings:
        lookup = self._lookup
        real = _list_answers(results)
        if isinstance(lookup, VirtualLookup):
            self._is_partial = not self._authorizer.allows(SERVICE, Access.READ, lookup.service)
        elif isinstance(lookup, NodeLookup):
            self._is_partial = not self._authorizer.allows_all(NODE, Access.READ)
        else:
            self._is_partial = isinstance(lookup, ReverseLookup) and not self._reads_all
        sees_result = real and self._reads_all and self._knows_rules(self._datacenter)
        own = results if sees_result else await self._look_up(self._context.token)
        visible = _list_answers(own)
        if answers := [each for each in real if each in visible]:
            self._is_stale = any(each.is_stale for each in results)
            hosts = [_parse(each) if _find_alias(results) else () for each in answers]
            return _Findings(hosts=hosts, instances=len(answers), answers=answers)
        if error := next((each.error for each in own if each.error), None):
            raise error
        if not self._is_local:
            # DNS does not distinguish an unknown datacenter from an unknown name, but this read does.
            request = build_instances_request(
                ServiceLookup(CONSUL_SERVICE), datacenter=self._datacenter, token=self._context.token, allow_stale=True
            )
            await self._context.call(methods.HEALTH_SERVICE_NODES, request)
        if isinstance(lookup, ReverseLookup) and self._dns.options.recursors:
            reason = "this agent finds no name for the address, and forwards the query to its recursors"
            return _Findings([Obstacle(Cause.FORWARDED, reason, "look it up with dig")])
        if visible:
            errors = [each.error for each in results if each.error]
            is_refused = any(map(_is_unknown_token, errors))
            if not self._api.identities.enabled or not all(map(is_lasting_refusal, errors)):
                return _Findings([_OUTDATED])
            return _Findings([self._explain_token("it", "all nodes and services", is_refused=is_refused)])
        if alias := _find_alias(own):
            return _Findings([_explain_host(alias, "the node")])
        return _Findings([_explain_missing_record(lookup, self._dns.zones.find(self._name))])

    # --- Steps ---

    async def _explain_absence(self, lookup: ServiceLookup) -> Obstacle:
        """Return the obstacle of a lookup without instances. Often the name is an ID or misspelled."""
        if lookup.connect or lookup.ingress:
            kind = "proxy or native instance" if lookup.connect else "ingress gateway"
            step = 'compare the name with "discovery catalog services", and check the mesh registrations'
            return Obstacle(Cause.NOT_REGISTERED, f"no {kind} is registered for {lookup.service}", step)
        whole = replace(lookup, tag="", port_name="")
        if whole != lookup and (others := await self._read_instances(whole, self._context.token)):
            return await _explain_selector(lookup, others)
        if whole != lookup and (unsynced := await self._find_unsynced(whole, ())):
            return unsynced[0]
        folded = fold(lookup.service)
        local = await readable(self._context, SERVICE, self._api.services.services().values(), lambda each: each.service)
        similar = [each.service for each in local if fold(each.id) == folded != fold(each.service)]
        if not similar and len(folded) <= _MAX_COMPARED_CHARACTERS:
            names = {each.service for each in local if fold(each.service) != folded}
            similar = difflib.get_close_matches(folded, [each for each in names if len(each) <= _MAX_COMPARED_CHARACTERS], n=1)
        cause = Cause.NOT_REGISTERED
        reason = "no instance with this name is registered"
        step = 'compare the name with "discovery catalog services", and rerun this command on the host that runs the service'
        if "." in folded:
            reason = f'it is not a valid name in the domain "{format_name(self._dns.zones.primary)}", and {reason}'
            if self._dns.options.recursors and _parse(folded):
                cause = Cause.FORWARDED
                reason = f"{reason}, so this agent forwards it to its recursors"
        elif lookup.tag or lookup.port_name:
            reason = f"no instance of {lookup.service} is registered"
        if similar:
            step += f'. If you meant a similar name, try "discovery status {shlex.quote(similar[0])}"'
        return Obstacle(cause, reason, step)

    async def _find_unsynced(self, lookup: ServiceLookup, instances: Sequence[CheckServiceNode]) -> list[Obstacle]:
        node = self._api.agent.node_name
        is_plain = lookup == ServiceLookup(lookup.service, lookup.tag, lookup.datacenter)
        if not (is_plain and self._is_local and self._authorizer.allows(NODE, Access.READ, node)):
            return []
        known = set(map(_identify, instances))
        name = fold(lookup.service)
        local = [each for each in self._api.services.services().values() if fold(each.service) == name]
        return [
            self._create_unsynced(each.id, f"it with the tag {lookup.tag}" if lookup.tag else "it")
            for each in await readable(self._context, SERVICE, local, lambda each: each.service)
            if (fold(node), fold(each.id)) not in known and (not lookup.tag or lookup.tag in map(fold, each.tags))
        ]

    def _examine_checks(self, instance: CheckServiceNode, query: PreparedQuery | None) -> Obstacle | None:
        def is_accepted(check: HealthCheck) -> bool:
            alone = [replace(instance, checks=[check])]
            if isinstance(self._lookup, ServiceLookup):
                return bool(split_by_health(alone, Policy(self._dns.options.only_passing))[0])
            # Without the definition, only instances that the query has accepted are examined.
            return query is None or bool(split_by_health(alone, build_policy(query.service))[0])

        option = "OnlyPassing of the prepared query" if query else "dns_config.only_passing"
        obstacles = (self._explain_check(instance, each, option) for each in instance.checks if not is_accepted(each))
        return min(obstacles, key=lambda each: _STEPS[each.cause], default=None)

    def _create_unsynced(self, service_id: str, missing: str) -> Obstacle:
        reason = f"{service_id} is registered with the agent {self._api.agent.node_name}, but the servers do not have {missing}"
        step = "register it with a valid token that has service:write, or " if self._api.identities.enabled else ""
        return Obstacle(Cause.NOT_SYNCED, reason, step + _RUN_DOCTOR)

    def _explain_check(self, instance: CheckServiceNode, check: HealthCheck, option: str) -> Obstacle:
        node = instance.node.node
        service_id = instance.service.id
        if check.check_id == SERF_CHECK_ID:
            step = f"start its agent, or {_RUN_DOCTOR}"
            return Obstacle(Cause.NODE_FAILED, f"the node {node} of {service_id} has failed", step)
        if check.check_id == PING_CHECK_ID:
            step = "check that the host is up and reachable"
            return Obstacle(Cause.NODE_FAILED, f"the external node {node} of {service_id} is unreachable", step)
        if self._is_local and fold(node) == fold(self._api.agent.node_name):
            local = self._api.services.checks().get(check.check_id)
            if local and local.service_id == check.service_id == service_id and local.status == PASSING:
                return self._create_unsynced(service_id, f'the passing result of its check "{check.check_id}"')
        subject = f"{service_id} on {node}" if check.service_id else f"the node {node} of {service_id}"
        line = shorten_output(check).strip().partition("\n")[0].rstrip()
        detail = f" ({line[:_MAX_OUTPUT_CHARACTERS]}{'...' * (len(line) > _MAX_OUTPUT_CHARACTERS)})" if line else ""
        writer = find_health_writer(instance.node, instance.checks, check)
        if find_state(check) == MAINTENANCE:
            words = ["discovery", "maint", "-disable", f"-node={node}"]
            words += [f"-service={service_id}"] if check.service_id else []
            words += [] if self._is_local else [f"-datacenter={self._datacenter}"]
            cause = Cause.SERVICE_MAINTENANCE if check.service_id else Cause.NODE_MAINTENANCE
            step = f'turn it off with "{shlex.join(words)}"'
            if writer is not HealthWriter.AGENT:
                step = f'its node has no agent, so remove the check "{check.check_id}" with /v1/catalog/deregister'
            return Obstacle(cause, f"{subject} is in maintenance{detail}", step)
        named = f'the check "{check.check_id}" of {subject}'
        if check.status != CRITICAL:
            reason = f"{named} has a warning{detail} and {option} is set"
            return Obstacle(Cause.ONLY_PASSING, reason, "fix the cause of the warning, or disable that option")
        needs_heartbeats = writer is HealthWriter.AGENT and check.type == "ttl"
        step = "make sure the application is sending heartbeats" if needs_heartbeats else _REPAIR_CHECK[writer]
        return Obstacle(Cause.SERVICE_CHECK if check.service_id else Cause.NODE_CHECK, f"{named} is critical{detail}", step)

    def _examine_lookup(
        self, lookup: ServiceLookup, instance: CheckServiceNode, view: _DnsView, query: PreparedQuery | None
    ) -> Obstacle:
        """Return why DNS has left out a healthy instance."""
        node = instance.node.node
        service = instance.service
        subject = f"{service.id} on {node}"
        if _identify(instance) in self._in_other_zones:
            reason = f"{subject} is in the zone {find_locality(instance).zone}, and the service prefers this agent's zone"
            return Obstacle(Cause.ZONE, reason, "nothing to fix")
        if not self._name:
            reason = explain_service_name(lookup.service) or "it is too long with the domain"
            step = "register it under a name of up to 63 letters, digits and hyphens"
            return Obstacle(Cause.NAME, f"its name is not valid in DNS ({reason})", step)
        where = DatacenterView((), self._datacenter, self._dns.options.translate_wan_addrs and not self._is_local)
        hosts = [each.host for kind in (A, AAAA) for each in find_endpoints(Query(0, RD, self._name, kind), [instance], where)]
        if not any(map(_is_usable, hosts)):
            return _explain_address(format_name(hosts[0]) if hosts else service.address or instance.node.address, subject)
        has_own_token = query is not None and bool(query.token)
        if view.is_refused or not (has_own_token or _identify(instance) in view.instances):
            needed = f'service "{service.service}" and node "{node}"'
            return self._explain_token(subject, needed, is_refused=view.is_refused)
        if all(hosts):
            return _explain_host(hosts[0], subject)
        if has_own_token:
            step = "give that token the permission, or update the query with another Token"
            return Obstacle(Cause.DNS_TOKEN, f"the token in the prepared query cannot read {subject}", step)
        return _OUTDATED

    def _explain_token(self, subject: str, needed: str, *, is_refused: bool) -> Obstacle:
        tokens = self._api.access.tokens
        step = "set acl.tokens.dns to a token that may read all services and nodes, and reload the agent"
        token = f"this agent's DNS token (acl.tokens.{'dns' if tokens.dns else 'default'})"
        if not tokens.dns_token:
            return Obstacle(Cause.DNS_TOKEN, "this agent has no DNS token", step)
        if is_refused:
            return Obstacle(Cause.DNS_TOKEN, f"{token} is unknown, deleted or expired", step)
        step = f'give that token "read" for {needed}' if tokens.dns else step
        return Obstacle(Cause.DNS_TOKEN, f"{token} cannot read {subject}", step)

    def _list_limits(self, hosts: Sequence[Name]) -> Iterator[str]:
        if self._is_stale:
            yield 'Recent changes, because DNS serves cached data while no server responds. Run "discovery doctor".'
        elif not self._has_leader:
            yield 'Recent changes, because the cluster has no leader. Run "discovery doctor" on a server.'
        if self._is_partial and not self._authorizer.allows_all(NODE, Access.READ):
            yield 'Instances on nodes that your token cannot read. Use one with "read" for node_prefix "".'
        elif self._is_partial:
            yield 'Services that your token cannot read. Use one with "read" for service_prefix "".'
        if hosts and all(hosts) and not (self._dns.options.recursors or self._dns.zones.find(hosts[0])):
            yield f'Whether "{format_name(hosts[0])}" resolves. DNS returns this address as an alias.'
        if hosts and (reason := explain_dotted_name(format_name(self._name))):
            yield f"Whether your applications accept this name: {reason}."
        if hosts and self._serves_pods:
            yield "Whether consul-k8s is running. No agent checks its pods, so they keep their last status while it is stopped."
        if hosts:
            yield "DNS on other agents, and your system resolver."
        else:
            yield "Registrations that other agents have not sent to the servers."


def _examine_role(instance: CheckServiceNode, query: PreparedQuery | None, *, has_holder: bool) -> Obstacle | None:
    """Return the obstacle of an instance that a split or an exclusive name leaves out on purpose."""
    if query is not None and query.service.splits and not is_in_splits(instance, query.service.splits):
        reason = f"{_name(instance)} is in no part of the split that has a weight"
        return Obstacle(Cause.QUERY, reason, _CHANGE_SPLIT)
    if list_rivals([instance]):
        reason = f"{_name(instance)} is healthy, but another instance holds the exclusive name"
        return Obstacle(Cause.CLAIMANT, reason, "make sure that only one instance is active")
    failed = [each for each in instance.checks if each.status == CRITICAL]
    if has_holder and instance.exclusive == STANDBY and all(each.service_id and find_state(each) == CRITICAL for each in failed):
        return Obstacle(Cause.STANDBY, f"{_name(instance)} is a standby", "nothing to fix")
    return None


def _examine_overlap(instance: CheckServiceNode, query: PreparedQuery | None) -> Obstacle | None:
    """Return the obstacle of a healthy instance that matches both a part with a weight and one without."""
    if query is None or not is_in_unused_split(instance, query.service.splits or ()):
        return None
    return Obstacle(Cause.QUERY, f"{_name(instance)} counts for a part of the split with weight 0", _CHANGE_SPLIT)


def _is_pod(instance: CheckServiceNode) -> bool:
    return any(find_health_writer(instance.node, instance.checks, each) is HealthWriter.KUBERNETES for each in instance.checks)


def _has_external_check(instance: CheckServiceNode) -> bool:
    return any(
        each.check_id == PING_CHECK_ID or find_health_writer(instance.node, instance.checks, each) is HealthWriter.EXTERNAL_CHECKS
        for each in instance.checks
    )


def _is_unknown_token(error: DiscoveryError) -> bool:
    return is_lasting_refusal(error) and error.kind is not ErrorKind.PERMISSION_DENIED


def _is_usable(host: Name) -> bool:
    """Return whether a client can use an address, which is an IP address if `host` is empty. DNS also returns `10.0.0.5:80`."""
    return not host or not explain_dotted_name(format_name(host))


def _list_answers(results: Iterable[LookupResult]) -> list[str]:
    """Return the addresses and names to which lookups lead directly. An alias counts unless it is known not to resolve."""
    answers = []
    for record_set in (each.record_set for each in results):
        if record_set.rcode != NOERROR or record_set.authority:
            continue
        for records in (group.records for group in record_set.groups if group.records):
            if records[-1].type != CNAME or _is_usable(get_target(records[-1])):
                value = records[0].data[0]
                answers.append(format_address(value) if isinstance(value, bytes) else format_name(value))
    return list(dict.fromkeys(answers))


def _find_alias(results: Iterable[LookupResult]) -> Name:
    """Return the target of the first alias in the results, or an empty name."""
    records = (record for each in results for group in each.record_set.groups for record in group.records)
    return next((get_target(record) for record in records if record.type == CNAME), ())


def _explain_address(address: str, subject: str) -> Obstacle:
    reason = f'the address "{address}" of {subject} is neither an IP address nor a hostname'
    return Obstacle(Cause.ADDRESS, reason, "register it with an address that has no scheme and no port")


def _explain_host(host: Name, subject: str) -> Obstacle:
    if not _is_usable(host):
        return _explain_address(format_name(host), subject)
    reason = f'the address "{format_name(host)}" of {subject} does not resolve'
    return Obstacle(Cause.ALIAS, reason, "fix the address, or check that name")


def _explain_missing_record(lookup: Lookup, zone: Name) -> Obstacle:
    match lookup:
        case NodeLookup():
            reason = f"no node {lookup.node} with an address is registered"
            step = 'compare it with "discovery catalog nodes"'
        case VirtualLookup():
            reason = f"{lookup.service} has no virtual IP"
            step = "use the name of a mesh service in this agent's datacenter"
        case ReverseLookup():
            reason = "no node or service has this address"
            step = 'compare it with "discovery catalog nodes"'
        case _:
            forms = " or ".join(f"{each}.{format_name(zone)}" for each in ("[TAG.]NAME.service", "NAME.node", "NAME.query"))
            return Obstacle(Cause.NAME, "it names no service, node, prepared query or address", f"use a name such as {forms}")
    return Obstacle(Cause.NOT_REGISTERED, reason, step)


async def _explain_selector(lookup: ServiceLookup, instances: Sequence[CheckServiceNode]) -> Obstacle:
    """Return the obstacle of a tag or a named port that none of the `instances` has."""
    cause = Cause.TAG if lookup.tag else Cause.PORT
    names: set[str] = set()
    async for batch in in_batches(instances):
        for service in (each.service for each in batch):
            names.update(service.tags if lookup.tag else (port.name for port in service.ports or ()))
    listed = ", ".join(each[:_MAX_OUTPUT_CHARACTERS] for each in heapq.nsmallest(_MAX_LISTED, names))
    listed += f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    missing = "tags" if lookup.tag else "named ports"
    step = f"the {cause}s are: {listed}" if names else f"the instances have no {missing}"
    return Obstacle(cause, f"no instance has the {cause} {lookup.tag or lookup.port_name}", step)


def _describe_filters(query: PreparedQuery | None) -> str:
    """Return the end of a sentence with the conditions of a prepared query, such as ` with the tag green`."""
    if query is None:
        return ""
    wanted = query.service
    parts = [f"without the tag {tag.lstrip('!')}" if tag.startswith("!") else f"with the tag {tag}" for tag in wanted.tags or ()]
    for kind, meta in (("node", wanted.node_meta), ("service", wanted.service_meta)):
        parts += [f"with the {kind} metadata {key}={value}" for key, value in (meta or {}).items()]
    parts += ["in the mesh"] if wanted.connect else []
    return " " + " and ".join(parts[:_MAX_LISTED]) if parts else ""
