"""Alias checks: they have the worst status of the checks of another service and of its node.

If the service belongs to this agent, every change of its checks updates the alias. If it belongs to another node, the alias
watches the catalog with blocking queries. So does an alias of a local service that ACLs may hide from it.

The checks of that service can be aliases too, and can lead back to the first one. If each alias only copied the results of the
others, such a cycle would repeat a failure forever, and each round would make the outputs longer. So the local aliases are
computed together, and only from the other checks that they lead to. The catalog does not show the target of an alias, so a cycle
through it can stay critical, as in Consul. Its outputs stop growing, because they quote a limited number of checks.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from heapq import nlargest
from typing import Final, NamedTuple, Protocol

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.model.records import CRITICAL, PASSING, WARNING, HealthCheck
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import NodeSpecificRequest
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import RESTART_SECONDS, Pacing, cancel_task, follow, runtime

from .result import Publish, Result, Spawn, critical, critical_on_failure, passing

_REFRESH_SECONDS: Final = 60.0
"""Maximum time in seconds for which a blocking query of an alias check waits for a change."""
_PACING: Final = Pacing(max_retry_seconds=60.0)
_GRACE_SECONDS: Final = 30.0
"""Time for which an alias keeps its result while no server responds, as after a restart or during an election.

That says nothing about the target, and a critical result would end sessions and move exclusive names.
"""
_SEVERITY: Final = {PASSING: 0, WARNING: 1, CRITICAL: 2}
_QUOTE: Final = 'Aliased check "'
_MAX_QUOTES: Final = 4
"""Maximum number of checks that one output names, if aliases lead to further aliases."""
_NODE: Final = ""
"""Service ID of the checks of the node."""


class Checks(Protocol):
    """Services and checks of this agent."""

    def has_service(self, service_id: str) -> bool: ...
    def checks_of(self, service_id: str) -> Sequence[HealthCheck]:
        """Return the checks of a service. With an empty `service_id`, return those of the node."""

    def watch(self, service_id: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` whenever the service, its checks or the node's checks change. Return a function that ends this."""


class Alias(NamedTuple):
    """Alias check. `target` is the ID of the service that it names, or empty for the node."""

    check_id: str
    target: str
    publish: Publish
    may_read: Callable[[], bool]
    """Returns False if a local target's ID now belongs to a service that the alias may not read. It then counts as missing."""
    name: str = ""
    service_id: str = ""
    """ID of the service to which the alias itself belongs."""


class AliasRunner(NamedTuple):
    start: Callable[[], None]
    stop: Callable[[], None]


def _rank(check: HealthCheck) -> tuple[int, bool]:
    """Return the sort key that puts the worst check last. With equal statuses, an alias says less about the cause."""
    return _SEVERITY.get(check.status, 2), check.type != "alias"


def _quote(name: str, status: str, output: str) -> Result:
    text = f'{_QUOTE}{name}" failing: {output}'
    parts = text.split(_QUOTE, _MAX_QUOTES + 1)
    return Result(status, text if len(parts) <= _MAX_QUOTES + 1 else _QUOTE.join(parts[:-1]) + "...")


def aggregate_status(service_id: str, node: str, has_service: bool, checks: Iterable[HealthCheck], own_id: str) -> Result:
    """Return the worst result among the checks of the service and of its node.

    `own_id` is the ID of the alias check itself, whose result is not counted.
    """
    if service_id and not has_service:
        return critical(f"Service {service_id} could not be found on node {node}")
    relevant = [check for check in checks if fold(check.service_id) in (_NODE, fold(service_id)) and check.check_id != own_id]
    worst = max(relevant, key=_rank, default=None)
    if worst is not None and worst.status != PASSING:
        return _quote(worst.name, worst.status, worst.output)
    return passing("All checks passing." if relevant else "No checks found.")


def _select_worst(checks: Iterable[HealthCheck]) -> list[HealthCheck]:
    """Return the checks of one service that `aggregate_status` needs: two, because one may be the alias itself."""
    return nlargest(2, checks, key=_rank)


def _publish_all(aliases: Iterable[Alias], status: str, output: str) -> None:
    for alias in aliases:
        alias.publish(status, output)


class LocalAliases:
    """Aliases of the services of this agent. An update reads each affected check once, and publishes each affected alias once."""

    def __init__(self, checks: Checks) -> None:
        self._checks = checks
        self._by_target: dict[str, dict[Alias, None]] = {}
        self._unwatch: dict[str, Callable[[], None]] = {}
        self._changed: dict[str, None] = {}
        """Targets for the next update, which is scheduled or running unless this is empty."""

    def create_runner(self, alias: Alias) -> AliasRunner:
        return AliasRunner(partial(self._add, alias), partial(self._remove, alias))

    def _add(self, alias: Alias) -> None:
        target = fold(alias.target)
        if target not in self._by_target:
            self._unwatch[target] = self._checks.watch(target, partial(self._schedule_update, target))
        self._by_target.setdefault(target, {})[alias] = None
        self._schedule_update(target)

    def _remove(self, alias: Alias) -> None:
        target = fold(alias.target)
        if alias in self._by_target.get(target, ()):
            del self._by_target[target][alias]
            if not self._by_target[target]:
                del self._by_target[target]
                self._unwatch.pop(target)()

    def _schedule_update(self, target: str) -> None:
        """Update once per loop iteration, even if several checks have changed."""
        if not self._changed:
            asyncio.get_running_loop().call_soon(self._update)
        self._changed[target] = None

    def _update(self) -> None:
        aliases = self._list_affected()
        with critical_on_failure(partial(_publish_all, aliases)):
            for alias, result in self._compute(aliases).items():
                with critical_on_failure(alias.publish):
                    alias.publish(*result)
        # This also drops the changes that the update itself has caused, because its results already include them.
        self._changed.clear()

    def _list_affected(self) -> list[Alias]:
        """Return the aliases that lead to a changed target, directly or through further aliases."""
        targets = list(self._changed)
        seen = set(self._changed)
        aliases = []
        for target in targets:
            for alias in self._by_target.get(target, ()):
                aliases.append(alias)
                if (owner := fold(alias.service_id)) == _NODE:
                    return [each for group in self._by_target.values() for each in group]
                if owner not in seen:
                    seen.add(owner)
                    targets.append(owner)
        return aliases

    def _compute(self, aliases: list[Alias]) -> dict[Alias, Result]:
        """Return the results of the affected aliases, without using the previous result of any of them."""
        outdated = {alias.check_id for alias in aliases}
        worst = {}
        for target in {_NODE, *(fold(alias.target) for alias in aliases)}:
            worst[target] = _select_worst(
                HealthCheck(check_id=each.check_id, status=PASSING) if each.check_id in outdated else each
                for each in self._checks.checks_of(target)
            )
        results = {}
        for alias in aliases:
            may_read = alias.may_read()
            checks = worst[fold(alias.target)] + worst[_NODE]
            has_service = may_read and self._checks.has_service(alias.target)
            results[alias] = aggregate_status(alias.target, "", has_service, checks, alias.check_id)
        for status in (CRITICAL, WARNING):
            self._spread(status, results)
        return results

    def _spread(self, status: str, results: dict[Alias, Result]) -> None:
        """Give `status` to each alias with a better result that leads to an alias with that status (breadth-first search)."""
        failing = [alias for alias, result in results.items() if result.status == status]
        seen = set()
        for cause in failing:
            if (owner := fold(cause.service_id)) not in seen:
                seen.add(owner)
                for alias in results if owner == _NODE else self._by_target.get(owner, ()):
                    if _SEVERITY.get(results[alias].status, 2) < _SEVERITY[status]:
                        results[alias] = _quote(cause.name, *results[cause])
                        failing.append(alias)


class RemoteAliases:
    """Aliases that read the health of their targets from the catalog. Those with the same node and token share their queries."""

    def __init__(self, datacenter: str, default_token: Callable[[], str], delegate: Delegate, spawn: Spawn) -> None:
        self._datacenter = datacenter
        self._default_token = default_token
        self._delegate = delegate
        self._spawn = spawn
        self._groups: dict[tuple[str, str], _Group] = {}

    def create_runner(self, alias: Alias, node: str, token: str) -> AliasRunner:
        """Return the runner of an alias. Its `check_id` must be empty unless `node` is its own, where it ignores that check."""
        return AliasRunner(partial(self._add, alias, node, token), partial(self._remove, alias, node, token))

    def _add(self, alias: Alias, node: str, token: str) -> None:
        group = self._groups.setdefault((node, token), _Group(node, token))
        group.aliases[alias] = None
        # A new alias needs a read that does not wait for a change. The earlier task continues until that read has ended, so that
        # frequent registrations cannot delay the other aliases.
        if not group.is_starting:
            group.is_starting = True
            group.tasks.append(self._spawn(self._run(group)))

    def _remove(self, alias: Alias, node: str, token: str) -> None:
        if (group := self._groups.get((node, token))) is not None:
            group.aliases.pop(alias, None)
            if not group.aliases:
                for task in self._groups.pop((node, token)).tasks:
                    cancel_task(task)

    async def _run(self, group: _Group) -> None:
        group.is_starting = False
        while True:
            with critical_on_failure(group.publish):
                await follow(partial(self._update, group), _PACING, group.note_failure)
            await asyncio.sleep(RESTART_SECONDS)

    async def _update(self, group: _Group, index: int) -> int:
        """Wait until the catalog is newer than `index`, publish the statuses, and return the new index."""
        reply = await self._call(methods.HEALTH_NODE_CHECKS, group, index)
        found = (await self._call(methods.CATALOG_NODE_SERVICES, group, 0)).node_services
        group.end_earlier_tasks()
        group.failing_since = math.inf
        known = set(map(fold, (found and found.services) or ()))
        worst = _select_worst_by_service(reply.health_checks)
        for alias in group.aliases:
            target = fold(alias.target)
            if target or (found and found.node) or reply.health_checks:
                checks = [*worst.get(target, ()), *worst.get(_NODE, ())]
                alias.publish(*aggregate_status(alias.target, group.node, target in known, checks, alias.check_id))
            else:
                alias.publish(CRITICAL, f"Node {group.node} could not be found")
        return reply.index

    async def _call[Reply](self, method: Method[NodeSpecificRequest, Reply], group: _Group, index: int) -> Reply:
        request = NodeSpecificRequest(
            datacenter=self._datacenter,
            node=group.node,
            token=group.token or self._default_token(),
            allow_stale=True,
            min_query_index=index,
            max_query_time=Nanoseconds(int(_REFRESH_SECONDS * 10**9)),
        )
        return await self._delegate.call(method, request)


class _Group:
    """Remote aliases with the same node and token, and the tasks that read for them, oldest first."""

    def __init__(self, node: str, token: str) -> None:
        self.node = node
        self.token = token
        self.aliases: dict[Alias, None] = {}
        self.tasks: list[asyncio.Task[None]] = []
        self.is_starting = False
        """Whether the newest task has not sent its first read yet."""
        self.failing_since = math.inf

    def end_earlier_tasks(self) -> None:
        if (current := asyncio.current_task()) in self.tasks:
            while self.tasks[0] is not current:
                cancel_task(self.tasks.pop(0))

    def note_failure(self, error: DiscoveryError, _pause: float) -> None:
        self.end_earlier_tasks()
        now = runtime.monotonic()
        self.failing_since = min(self.failing_since, now)
        if is_lasting_refusal(error) or now - self.failing_since >= _GRACE_SECONDS:
            self.publish(CRITICAL, f"Failure checking alias: {error.text}")

    def publish(self, status: str, output: str) -> None:
        self.end_earlier_tasks()
        _publish_all(self.aliases, status, output)


def _select_worst_by_service(checks: Iterable[HealthCheck]) -> Mapping[str, list[HealthCheck]]:
    by_service = defaultdict(list)
    for check in checks:
        by_service[fold(check.service_id)].append(check)
    return {service_id: _select_worst(group) for service_id, group in by_service.items()}
