"""Detection of frozen checks: external checks that no agent runs, or whose results are not stored.

Such a check keeps its status, because a stopped checker would otherwise remove every managed database from DNS. So `status`,
`doctor` and an alert must name it.

Agents report the checks that they run, and the leader compares these reports with the catalog. It would not be enough to report
failures, because an agent does not know of a check that its token cannot read, and a missing agent reports nothing.

The reports are only in the leader's memory. A new leader, or a new check, first gives the agents time to report.
"""

import asyncio
from collections.abc import Iterator
from datetime import datetime
from typing import Final, NamedTuple

from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.model.agentless import ESM_SERVICE, has_network_target
from discovery.model.capabilities import CapabilityUnavailable
from discovery.model.records import EXTERNAL_NODE_META, EXTERNAL_SOURCE, PASSING, PING_CHECK_ID, SERF_CHECK_ID, HealthCheck, Node
from discovery.model.rpc.requests import DCSpecificRequest, Empty
from discovery.model.server_members import EXTERNAL_CHECKS_TAG, REPORTS_EXTERNAL_CHECKS
from discovery.server.access.call import ANY_TOKEN, Rule, requires
from discovery.server.context import ServerContext
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import Pauses, in_batches, running_time, runtime

from . import FROZEN_CHECKS, schema
from .assignment import CheckKey, choose_agent, find_agents, is_pinged
from .schema import FrozenCheck

_SILENCE_SECONDS: Final = 3 * schema.REPORT_SECONDS
_REFRESH_SECONDS: Final = 30.0
_MAX_SERIES: Final = 20
_NO_AGENT: Final = "no live agent has enable_external_checks"
_NOT_REPORTED: Final = "the agent does not run it, check that its acl.tokens.agent may write the node and the service"


class _Report(NamedTuple):
    received_at: float
    problems: dict[CheckKey, str]


class _Stored(NamedTuple):
    """External check in the catalog. `changed_at` is the Unix time of its last status change, or 0 if that is unknown."""

    check: FrozenCheck
    changed_at: float
    is_of_service: bool


def install(server: ServerContext) -> None:
    reports = _Reports(server)
    may_write_node = requires(NODE, Access.WRITE, _name_agent)
    server.add_endpoint(schema.EXTERNAL_REPORT, reports.record, rule=Rule(check=may_write_node))
    server.add_endpoint(schema.EXTERNAL_FROZEN, reports.list_visible, rule=ANY_TOKEN)
    server.add_leader_task(reports.refresh_metric)
    server.metrics.set_reader(FROZEN_CHECKS, lambda: [(key, 1.0) for key in reports.alerted])


def _name_agent(request: schema.ReportRequest) -> str:
    return request.node


class _Reports:
    """Latest report of each agent, and the handlers that use them."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._reports: dict[str, _Report] = {}
        self._listening_since = running_time.now()
        self.alerted: list[CheckKey] = []

    async def record(self, request: schema.ReportRequest) -> Empty:
        if request.node in find_agents(self._server.members.find(request.node)):
            problems = {
                (each.node, each.check_id): each.problem[: schema.MAX_REASON_CHARACTERS]
                async for batch in in_batches(request.checks)
                for each in batch
            }
            self._reports[request.node] = _Report(running_time.now(), problems)
        return Empty()

    async def refresh_metric(self) -> None:
        """Keep `alerted` current while this server leads."""
        self._listening_since = running_time.now()
        try:
            while True:
                await asyncio.sleep(_REFRESH_SECONDS)
                self.alerted = [(each.check.node, each.check.check_id) for each in (await self._find_frozen())[:_MAX_SERIES]]
        finally:
            self.alerted = []
            self._reports = {}

    async def list_visible(self, request: DCSpecificRequest) -> schema.FrozenChecks:
        allows = (await self._server.identities.resolve(request.token)).authorizer.allows
        checks = []
        async for batch in in_batches(await self._find_frozen()):
            for check, _, is_of_service in batch:
                services = [name for name in check.services if allows(SERVICE, Access.READ, name)]
                if allows(NODE, Access.READ, check.node) and (services or not is_of_service):
                    agent = check.agent if check.agent and allows(NODE, Access.READ, check.agent) else ""
                    checks.append(replace(check, services=services, agent=agent))
        return self._server.build_reply(schema.FrozenChecks, request, 1, checks=checks)

    async def _find_frozen(self) -> list[_Stored]:
        now = running_time.now()
        try:
            self._server.replica.hooks.require_capability(schema.REPORTS)
        except CapabilityUnavailable:
            self._listening_since = now
        self._reports = {agent: each for agent, each in self._reports.items() if now - each.received_at < _SILENCE_SECONDS}
        stored = await self._server.reader.read_in_steps(_list_external_checks)
        if not stored:
            return []
        members = [each for each in self._server.members.list_all() if EXTERNAL_CHECKS_TAG in each.tags]
        agents = find_agents(members)
        reporters = {each.name for each in members if each.tags[EXTERNAL_CHECKS_TAG] == REPORTS_EXTERNAL_CHECKS}
        reports = list(self._reports.values())
        # Before this time, a check was there long enough to be reported.
        due_before = runtime.time() - _SILENCE_SECONDS if now - self._listening_since >= _SILENCE_SECONDS else -1.0
        frozen = []
        pauses = Pauses()
        for each in stored:
            await pauses.pause_if_due()
            key = each.check.node, each.check.check_id
            agent = choose_agent(key, agents) if agents else ""
            if not agent:
                reason = _NO_AGENT
            elif (own := self._reports.get(agent)) and key in own.problems:
                reason = own.problems[key]
            else:
                # The check may just be moving from another agent.
                is_missing = each.changed_at <= due_before and not any(key in report.problems for report in reports)
                reason = _NOT_REPORTED if is_missing and agent in reporters else ""
            if reason:
                frozen.append(each._replace(check=replace(each.check, agent=agent, reason=reason)))
        if not frozen:
            return []
        has_esm = await self._server.reader.read_in_steps(_has_esm)
        return [] if has_esm else frozen


def _list_external_checks(store: StateStore) -> Steps[list[_Stored]]:
    found: list[_Stored] = []
    for nodes in store.catalog_reads.nodes(EXTERNAL_NODE_META).value:
        yield
        for node in nodes:
            found += _list_on_node(store, node)
            yield
    return found


def _list_on_node(store: StateStore, node: Node) -> Iterator[_Stored]:
    checks = store.catalog_reads.add_status_times(store.catalog_reads.node_checks(node.node).value)
    ids = {check.check_id for check in checks}
    if SERF_CHECK_ID in ids:
        return
    if is_pinged(node) and PING_CHECK_ID not in ids:
        checks.append(HealthCheck(node=node.node, check_id=PING_CHECK_ID))
    services = sorted({each.service for each in store.catalog_reads.node_service_list(node.node).value.services or ()})
    for check in checks:
        if has_network_target(check.definition) or (check.check_id == PING_CHECK_ID and is_pinged(node)):
            names = [check.service_name] if check.service_id else services
            changed_at = datetime.fromisoformat(check.status_changed_at).timestamp() if check.status_changed_at else 0.0
            yield _Stored(
                FrozenCheck(node=node.node, check_id=check.check_id, services=names), changed_at, bool(check.service_id)
            )


def _has_esm(store: StateStore) -> Steps[bool]:
    """Return whether a healthy consul-esm runs the checks. Under another service name, its metadata identifies it."""
    for name in list(store.catalog.services.tag_counts):
        yield
        sample = store.catalog.services.any_instance(fold(name))
        if sample is not None and ESM_SERVICE in (fold(name), (sample.meta or {}).get(EXTERNAL_SOURCE)):
            instances = store.catalog_reads.check_service_nodes(name, connect=False).value
            if any(all(check.status == PASSING for check in each.checks) for each in instances):
                return True
    return False
