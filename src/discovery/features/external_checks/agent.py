"""Execution of this agent's share of the external checks. Apart from its reports, it needs only RPC methods that Consul has."""

import asyncio
import ipaddress
import logging
import math
import random
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.base.error_kinds import OUTAGE_KINDS, ErrorKind
from discovery.base.error_texts import find_kind
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import parse_ip
from discovery.config.address_templates.interfaces import list_interfaces
from discovery.daemon.features import AgentContext
from discovery.local.checks.open_connection import address_rule
from discovery.local.checks.periodic import FirstRuns, Periodic, Schedule
from discovery.local.checks.result import Probe, Result, Spawn
from discovery.model.agentless import ESM_SERVICE, has_network_target
from discovery.model.check_secrets import is_masked
from discovery.model.definitions import CheckSpec
from discovery.model.records import (
    ANY,
    CRITICAL,
    EXTERNAL_NODE_META,
    PASSING,
    PING_CHECK_ID,
    SERF_CHECK_ID,
    CheckDefinition,
    HealthCheck,
    Node,
    NodeService,
)
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.requests import TxnCheckOp, TxnOp, TxnServiceOp
from discovery.syntax.duration import Duration, Nanoseconds
from discovery.tasks import BackgroundTasks, Pacing, Pauses, follow, in_batches, keep_running, running_time, runtime
from discovery.telemetry import fields

from . import RUNNING_CHECKS
from .assignment import CheckKey, choose_agent, find_agents, is_pinged
from .ping import PingProbe
from .schema import EXTERNAL_REPORT, MAX_REASON_CHARACTERS, REPORT_SECONDS, AssignedCheck, ReportRequest

_log = logging.getLogger(__name__)

_PAUSE_SECONDS: Final = 1.0
"""Time between two reads of the catalog, two comparisons of the members, and two rounds of writes."""
_PACING: Final = Pacing(max_retry_seconds=_PAUSE_SECONDS)
_MAX_WAIT: Final = Duration.from_seconds(10)
"""Duration of a blocking query. A new token takes effect with the next one."""
_WARNING_PAUSE_SECONDS: Final = 600.0
_CONCURRENT_WRITES: Final = 32
_LOCAL_NETWORKS: Final = tuple(
    ipaddress.ip_network(text)
    for text in (
        "0.0.0.0/8", "127.0.0.0/8", "::/96",  # unspecified and loopback
        "169.254.0.0/16", "fe80::/10",  # link-local
        "224.0.0.0/4", "255.255.255.255/32", "ff00::/8",  # multicast and broadcast, which this machine receives too
        "100.100.100.200/32", "168.63.129.16/32", "fd00:ec2::/32", "fd20:ce::254/128",  # metadata services of clouds
    )
)  # fmt: skip
_PING_CHECK_NAME: Final = "External Node Status"
_PING_SPEC: Final = CheckSpec(interval=Duration.from_seconds(10))
_DEFAULT_INTERVAL: Final = Duration.from_seconds(30)
_NETWORK_FIELDS: Final = (
    "http", "header", "method", "body", "disable_redirects", "tcp", "tcp_use_tls", "udp", "grpc", "grpc_use_tls",
    "h2ping", "h2ping_use_tls", "tls_skip_verify", "tls_server_name",
)  # fmt: skip
"""Fields that are copied from a definition. A registration in the catalog must never start a command on an agent."""


class Target(NamedTuple):
    """Check as the catalog has it, and how to run it. With `ping_host`, `spec` contains only the interval."""

    check: HealthCheck
    spec: CheckSpec
    ping_host: str = ""


async def find_targets(nodes: Sequence[Node], checks: Sequence[HealthCheck]) -> dict[CheckKey, Target]:
    """Return the network checks and pings of external nodes. Skip nodes with an agent, which owns their checks.

    Source of names and defaults: consul-esm.
    """
    stored = {(check.node, check.check_id): check async for batch in in_batches(checks) for check in batch}
    targets = {}
    async for batch in in_batches(checks):
        for check in batch:
            if (check.node, SERF_CHECK_ID) not in stored and (spec := _to_spec(check.definition)):
                targets[check.node, check.check_id] = Target(check, spec)
    async for node_batch in in_batches(nodes):
        for node in node_batch:
            if (node.node, SERF_CHECK_ID) not in stored and is_pinged(node):
                key = node.node, PING_CHECK_ID
                check = stored.get(key) or HealthCheck(node=node.node, check_id=PING_CHECK_ID, name=_PING_CHECK_NAME)
                targets[key] = Target(check, _PING_SPEC, node.address)
    return targets


def _to_spec(definition: CheckDefinition) -> CheckSpec | None:
    if not has_network_target(definition):
        return None
    return CheckSpec(
        interval=definition.interval or _DEFAULT_INTERVAL,
        timeout=definition.timeout or Duration(),
        deregister_critical_service_after=definition.deregister_critical_service_after or Duration(),
        output_max_size=max(definition.output_max_size, 0),
        **{name: getattr(definition, name) for name in _NETWORK_FIELDS},
    )


class RunningCheck:
    """Check that runs from its creation until `stop`."""

    def __init__(self, target: Target, probe: Probe, rng: random.Random, spawn: Spawn, first_runs: FirstRuns) -> None:
        self.target = target
        self.result: Result | None = None
        self.written_at = -math.inf
        self._critical_since = math.inf
        self._critical_seconds = 0.0
        """Time from the first to the latest of the consecutive critical results."""
        schedule = Schedule(target.spec.interval.seconds, first_runs=first_runs if target.check.status == CRITICAL else None)
        self._runner = Periodic(probe, schedule, lambda result: result, self._record, rng, spawn)
        self._runner.start()

    def stop(self) -> None:
        self._runner.stop()

    def can_continue_as(self, target: Target) -> bool:
        """Return whether the results so far are valid for a newer version of the check."""
        old = self.target
        is_same_check = old.check.create_index in (0, target.check.create_index)
        return is_same_check and (old.spec, old.ping_host) == (target.spec, target.ping_host)

    def _record(self, status: str, output: str) -> None:
        now = running_time.now()
        self.result = Result(status, output)
        self._critical_since = min(self._critical_since, now) if status == CRITICAL else math.inf
        self._critical_seconds = max(now - self._critical_since, 0.0)

    def build_transaction(self, *, output_interval_seconds: float, discard_output: bool) -> list[TxnOp]:
        """Return the operations that bring the catalog up to date, if any.

        They use check-and-set, so that a late result neither restores a removed check nor overwrites a new definition.
        """
        if self.result is None:
            return []
        check = self.target.check
        if check.service_id and 0 < self.target.spec.deregister_critical_service_after.seconds <= self._critical_seconds:
            service = NodeService(id=check.service_id, service=check.service_name)
            return [TxnOp(check=TxnCheckOp("delete-cas", check)), TxnOp(service=TxnServiceOp("delete", check.node, service))]
        status = self.result.status
        output = "" if discard_output else self.result.output
        is_output_due = output != check.output and runtime.monotonic() - self.written_at >= output_interval_seconds
        if status == check.status and not is_output_due:
            return []
        return [TxnOp(check=TxnCheckOp("cas", replace(check, status=status, output=output)))]


class LocalAddresses:
    """Addresses of this machine, including the `advertised` ones. `allowed_networks` are exceptions in CIDR notation.

    External checks must not reach them, because services there trust requests from this machine.
    """

    def __init__(self, advertised: Iterable[str], allowed_networks: Iterable[str]) -> None:
        self._advertised = set(map(parse_ip, advertised))
        self._allowed = [ipaddress.ip_network(text, strict=False) for text in allowed_networks]

    def find_refusal(self, ip: str) -> str | None:
        """Return why an external check may not connect to the IP address `ip`, or None if it may."""
        address = parse_ip(ip)
        if any(address in network for network in self._allowed):
            return None
        if (
            any(address in network for network in _LOCAL_NETWORKS)
            or address in self._advertised
            or any(address == interface.address for interface in list_interfaces())
        ):
            return f"{address} is local to the agent that runs this check, and is not in its external_checks_allow_local"
        return None


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    if not agent.is_standby:
        agent.start_task(lambda: ExternalMonitor(agent).run())
    yield


class ExternalMonitor:
    """Watches the external nodes, runs the checks that belong to this agent, and writes their results to the catalog."""

    def __init__(self, agent: AgentContext) -> None:
        options = agent.options
        self._agent = agent
        self._node_name = options.node_name
        self._datacenter = options.datacenter
        self._delegate = agent.delegate
        self._tokens = agent.tokens
        self._local_addresses = LocalAddresses(
            (options.advertise_addr, options.advertise_addr_wan), options.external_checks_allow_local
        )
        self._tasks = BackgroundTasks()
        self._agents: frozenset[str] = frozenset()
        self._targets: dict[CheckKey, Target] = {}
        self._owners: dict[CheckKey, str] = {}
        """Cached choices among `_agents`."""
        self._running: dict[CheckKey, RunningCheck] = {}
        self._problems: dict[CheckKey, str] = {}
        """For each check of this agent, why its status in the catalog is not current, or an empty text."""
        self._has_news = False
        """Whether `_problems` has a check or a text that the leader does not have."""
        self._has_esm = False
        self._warned_at: dict[str, float] = {}
        agent.metrics.gauge(RUNNING_CHECKS).read = lambda: float(len(self._running))

    async def run(self) -> None:
        """Run until the task is cancelled."""
        # The tasks of all checks descend from this one, and inherit the rule.
        address_rule.set(self._local_addresses.find_refusal)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(keep_running(self._assign_forever))
                group.create_task(keep_running(self._read_forever))
                group.create_task(keep_running(self._write_forever))
                group.create_task(keep_running(self._report_forever))
        finally:
            await self._tasks.cancel_all()

    def _warn(self, event: str, **values: object) -> None:
        """Log a lasting problem, unless it was logged recently."""
        now = runtime.monotonic()
        if now - self._warned_at.get(event, -math.inf) >= _WARNING_PAUSE_SECONDS:
            self._warned_at[event] = now
            _log.warning(event, extra=fields(**values))

    def _request_options(self) -> dict[str, Any]:
        return {"datacenter": self._datacenter, "token": self._tokens.node_token}

    # --- Catalog reads -----------------------------------------------------------------------------------------------

    async def _read_forever(self) -> None:
        async def update(index: int) -> int:
            index, self._targets = await self._read(index) if self._node_name in self._agents else (0, {})
            await asyncio.sleep(_PAUSE_SECONDS)
            return index

        def on_error(error: DiscoveryError, _seconds: float) -> None:
            # An agent that has lost its network must not report the failures of that time afterwards.
            self._targets = {}
            self._warn("external checks paused because the catalog cannot be read, will retry every second", error=error)

        await follow(update, _PACING, on_error)

    async def _read(self, index: int) -> tuple[int, dict[CheckKey, Target]]:
        """Wait for a change of any node or check after `index`. Return the new index, and the targets of all agents."""
        options: dict[str, Any] = self._request_options() | {"node_meta_filters": EXTERNAL_NODE_META}
        request = r.ChecksInStateRequest(state=ANY, min_query_index=index, max_query_time=Nanoseconds(int(_MAX_WAIT)), **options)
        checks = await self._delegate.call(methods.HEALTH_CHECKS_IN_STATE, request)
        if await self._detect_esm():
            return checks.index, {}
        nodes = await self._delegate.call(methods.CATALOG_LIST_NODES, r.DCSpecificRequest(**options))
        is_anonymous = self._agent.options.acl.enabled and not self._tokens.node_token
        if checks.results_filtered_by_acls or nodes.results_filtered_by_acls or (is_anonymous and not nodes.nodes):
            self._warn(
                "external checks may be hidden from this agent, give acl.tokens.agent write access to their nodes and services"
            )
        return checks.index, await find_targets(nodes.nodes or (), checks.health_checks or ())

    async def _detect_esm(self) -> bool:
        """Return whether a healthy consul-esm is registered. Two monitors would overwrite the results of each other."""
        request = r.ServiceSpecificRequest(service_name=ESM_SERVICE, **self._request_options())
        reply = await self._delegate.call(methods.HEALTH_SERVICE_NODES, request)
        if reply.results_filtered_by_acls:
            self._warn("consul-esm may be hidden from this agent, give acl.tokens.agent read access to it and its nodes")
        has_esm = any(all(check.status == PASSING for check in instance.checks) for instance in reply.nodes or ())
        if has_esm != self._has_esm:
            _log.info("external checks paused while consul-esm runs" if has_esm else "external checks resumed")
        self._has_esm = has_esm
        return has_esm

    # --- Assignment --------------------------------------------------------------------------------------------------

    async def _assign_forever(self) -> None:
        assigned = None
        while True:
            agents = find_agents(self._agent.gossip.members())
            if agents != self._agents:
                self._agents = agents
                self._owners = {}
                assigned = None
            if assigned is not self._targets:
                assigned = self._targets
                await self._assign(assigned if self._node_name in agents else {})
            await asyncio.sleep(_PAUSE_SECONDS)

    async def _assign(self, targets: dict[CheckKey, Target]) -> None:
        """Run those of the targets that belong to this agent, and stop all other checks."""
        pauses = Pauses()
        known = self._owners
        self._owners = {}
        for key, target in targets.items():
            await pauses.pause_if_due()
            self._owners[key] = known.get(key) or choose_agent(key, self._agents)
            if self._owners[key] == self._node_name:
                self._start_or_update(key, target)
        for key in list(self._running):
            await pauses.pause_if_due()
            if self._owners.get(key) != self._node_name:
                self._running.pop(key).stop()
        self._problems = {key: text for key, text in self._problems.items() if self._owners.get(key) == self._node_name}

    def _start_or_update(self, key: CheckKey, target: Target) -> None:
        if running := self._running.get(key):
            if running.can_continue_as(target):
                running.target = target
                return
            self._running.pop(key).stop()
        if is_masked(target.check.definition):
            self._warn("external check does not run, acl.tokens.agent needs write access to it", node=key[0], check=key[1])
            self._set_problem(key, "acl.tokens.agent may not write the check, so it cannot read the credentials")
            return
        try:
            probe = PingProbe(target.ping_host) if target.ping_host else self._agent.local.create_probe(target.spec)
        except PermissionError:
            self._warn("external nodes cannot be pinged, add the group of the agent to net.ipv4.ping_group_range")
            self._set_problem(key, "the agent may not ping, add its group to net.ipv4.ping_group_range")
        except (DiscoveryError, OSError, ValueError) as error:
            self._warn("external check cannot start, will retry", node=key[0], check=key[1], error=error)
            self._set_problem(key, f"the check cannot start: {error}")
        else:
            self._set_problem(key, "")
            self._running[key] = RunningCheck(target, probe, self._agent.rng, self._tasks.spawn, self._agent.local.first_runs)

    # --- Reports to the leader (see `rpc.py`) ------------------------------------------------------------------------

    def _set_problem(self, key: CheckKey, text: str) -> None:
        text = text[:MAX_REASON_CHARACTERS]
        if self._owners.get(key) == self._node_name and self._problems.get(key) != text:
            self._problems[key] = text
            self._has_news = True

    async def _report_forever(self) -> None:
        due_at = 0.0
        has_failed = False
        while True:
            await asyncio.sleep(_PAUSE_SECONDS)
            if self._problems and (runtime.monotonic() >= due_at or (self._has_news and not has_failed)):
                self._has_news = False
                due_at = runtime.monotonic() + REPORT_SECONDS
                problems = list(self._problems.items())
                checks = [AssignedCheck(*key, text) async for batch in in_batches(problems) for key, text in batch]
                request = ReportRequest(node=self._node_name, checks=checks, **self._request_options())
                try:
                    await self._delegate.call(EXTERNAL_REPORT, request)
                    has_failed = False
                except DiscoveryError as error:
                    # Consul and earlier releases do not have the method. Other servers notice the silence.
                    _log.debug("external checks not reported to the leader, will retry", extra=fields(error=error))
                    has_failed = True

    # --- Catalog writes ----------------------------------------------------------------------------------------------

    async def _write_forever(self) -> None:
        while True:
            await asyncio.sleep(_PAUSE_SECONDS)
            if self._running:
                keys = iter(list(self._running))
                pauses = Pauses()
                await asyncio.gather(*(self._write_each(keys, pauses) for _ in range(_CONCURRENT_WRITES)))

    async def _write_each(self, keys: Iterable[CheckKey], pauses: Pauses) -> None:
        for key in keys:
            await pauses.pause_if_due()
            if running := self._running.get(key):
                try:
                    await self._write(key, running)
                except DiscoveryError as error:
                    if error.kind not in OUTAGE_KINDS and error.kind is not ErrorKind.OUTCOME_UNKNOWN:
                        self._set_problem(key, f"the servers do not store the result: {error}")
                    self._warn("result of an external check not stored, will retry", node=key[0], check=key[1], error=error)

    async def _write(self, key: CheckKey, running: RunningCheck) -> None:
        options = self._agent.options
        check = running.target.check
        ops = running.build_transaction(
            output_interval_seconds=options.check_update_interval, discard_output=options.discard_check_output
        )
        if not ops:
            if running.result is not None:
                self._set_problem(key, "")
            return
        reply = await self._delegate.call(methods.TXN_APPLY, r.TxnRequest(ops=ops, **self._request_options()))
        values = {"node": check.node, "check": check.check_id}
        if reply.errors:
            # After a conflict, the next read brings the current version of the check.
            if find_kind(error := reply.errors[0].what) is not ErrorKind.INDEX_STALE:
                running.result = None
                self._set_problem(key, f"the servers reject the result: {error}")
                self._warn(
                    "result of an external check rejected; with ACLs, acl.tokens.agent needs write access", error=error, **values
                )
        elif ops[-1].service is not None:
            running.result = None
            _log.info("external service deregistered, its check was critical for too long", extra=fields(**values))
        elif reply.results and (written := reply.results[0].check):
            running.target = running.target._replace(check=written)
            running.written_at = runtime.monotonic()
            if written.status != check.status:
                _log.info("external check changed", extra=fields(status=written.status, **values))
