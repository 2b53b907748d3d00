"""One run: groups, clients and faults for some virtual seconds, and then the time without faults in which everything must end."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from unittest.mock import patch

from discovery.base.errors import DiscoveryError
from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import MAIN
from discovery.model.commands import ReapTombstones, Skipped
from discovery.state import kv_tombstones

from .clients import Client, Copier, DataClient, LockClient
from .controller import Controller
from .environment import Environment, Violation
from .group import Group
from .history import Histories
from .invariants import Invariants
from .keys import ALL_KEYS, KEY_GROUPS, WIDE_TREES
from .leader import Leader, repeat
from .network import Network, TableCopy
from .scheduler import Sleep, Task

FAULT_SECONDS: Final = 8.0
_RECOVERY_SECONDS: Final = 60
_SECONDS_WITHOUT_LEADER: Final = {"election": (0, 0.5), "outage": (0.5, 4), "long outage": (4, 10)}
_MOVE_STEPS: Final = (s.Begin, s.Load, s.Freeze, s.Abort, s.Release, s.Own, s.Drop, s.Publish)


class SimulationFailed(Exception):
    """Failed run, with its seed and its last events. The cause is a `Violation`, or an exception of the tested code."""


class SimulatedCluster:
    def __init__(self, seed: int, seconds: float = FAULT_SECONDS) -> None:
        self._seed, self._seconds = seed, seconds
        self.environment = Environment(seed)
        self._rng = rng = self.environment.rng
        self._network = Network(self.environment)
        self._groups = self._network.groups
        self._invariants, self._histories = Invariants(self._network), Histories()
        self._controller = Controller(self._network)
        shared = self._network, self._invariants, self._histories
        self._writers: list[DataClient | LockClient] = [DataClient(*shared) for _ in range(3)]
        self._writers += [LockClient(*shared) for _ in range(2)]
        self._copiers = [Copier(*shared, rng.choice(WIDE_TREES)), Copier(*shared, rng.choice(rng.choice((KEY_GROUPS, ALL_KEYS))))]
        self._table = s.RangeTable()
        self._table_copies: dict[int, TableCopy] = {}
        """The table as the replicas of each group know it."""
        self._applied_steps: dict[int, list[Any]] = {}
        self._leader_tasks: dict[int, list[Task]] = {}

    def run(self) -> None:
        """Execute the run. Raises `SimulationFailed`."""
        environment = self.environment
        try:
            with patch.object(kv_tombstones, "LARGE_TREE", environment.plan.large_tree_keys):
                self._run()
        except Exception as error:
            events = "\n".join(f"{time:8.3f} " + " ".join(map(str, details))[:400] for time, details in environment.trace)
            problem = f"{type(error).__name__}: {error}"
            raise SimulationFailed(
                f"{events}\nseed {self._seed} at {environment.now:.3f} s, {environment.plan}\n{problem}"
            ) from error
        finally:
            environment.close()

    def _run(self) -> None:
        environment = self.environment
        self._add_group(MAIN)
        # An empty store returns index 1. A real cluster has used that index for a server before the first client writes.
        for store in (self._groups[MAIN].store, self._groups[MAIN].follower):
            store.apply([Skipped()])
        writers = [environment.start(client.run()) for client in self._writers]
        for task in (*(copier.run() for copier in self._copiers), self._cause_faults(), self._reap(), self._check_deadlines()):
            environment.start(task)
        environment.run(self._seconds)
        environment.has_faults = False
        for _ in range(_RECOVERY_SECONDS):
            environment.run(1)
            unfinished = self._invariants.list_unfinished()
            unfinished += [each for copier in self._copiers for each in copier.list_unfinished()]
            if not unfinished and all(task.is_done for task in writers):
                break
        else:
            raise unfinished[0] if unfinished else Violation(6, "a request of a client has not ended")
        self._histories.check()
        for group in self._groups.values():
            group.check_replicas()

    # --- Groups ---

    def _add_group(self, group_id: int) -> None:
        group = self._groups[group_id] = Group(self.environment, group_id, self._on_applied)
        self._table_copies[group_id] = TableCopy(self.environment)
        self._elect(group)

    def _remove_group(self, group_id: int) -> None:
        group = self._groups.pop(group_id)
        self._depose(group)
        group.check_replicas()

    def _elect(self, group: Group) -> None:
        if group.id in self._groups:
            self.environment.note("group", group.id, "has a leader")
            group.leader_since = self.environment.now
            leader = Leader(self._network, group)
            leader_tasks: list[Callable[[], Awaitable[None]]] = leader.list_leader_tasks(self._table_copies[group.id])
            leader_tasks += [partial(self._controller.run, leader)] if group.id == MAIN else []
            self._leader_tasks[group.id] = [self.environment.start(repeat(task)) for task in leader_tasks]

    def _depose(self, group: Group) -> None:
        """End a term. The tasks of the former leader may go on for a while, beside those of the next one."""
        self.environment.note("group", group.id, "has no leader")
        for task in self._leader_tasks.pop(group.id, ()):
            self.environment.call_later(self._rng.choice((0, self._rng.random() * 3)), task.cancel)
        group.lose_leader()

    def _on_applied(self, group: Group, command: Any, proposed_at: float) -> None:
        self._invariants.check_command(group, command, proposed_at)
        if group.id == MAIN and group.state.table.index != self._table.index:
            self._follow_table(group.state.table)
        if isinstance(command, _MOVE_STEPS):
            self._disturb_move(group, command)

    def _follow_table(self, table: s.RangeTable) -> None:
        old_ids, new_ids = ({each.id for each in version.ranges} for version in (self._table, table))
        self._table = table
        for group_id in sorted(new_ids - old_ids):
            self._add_group(group_id)
        for group_id in sorted(old_ids - new_ids):
            self.environment.call_later(self._rng.random(), partial(self._remove_group, group_id))
        clients: list[Client] = [*self._writers, *self._copiers]
        for copy in (*(client.agent for client in clients), *(self._table_copies[each] for each in self._groups)):
            copy.send(table)

    async def _reap(self) -> None:
        """Remove tombstones as early as the copiers allow. Real ones remain for minutes, which is longer than any request."""
        while True:
            await Sleep(self._rng.random())
            group = self._rng.choice(list(self._groups.values()))
            if group.store.has_tombstones(group.store.index) and not any(copier.needs_tombstones() for copier in self._copiers):
                await self._propose(group, ReapTombstones(group.store.index))
                self.environment.counters["tombstones reaped"] += 1

    async def _check_deadlines(self) -> None:
        while True:
            await Sleep(0.2)
            self._invariants.check_deadlines()

    # --- Faults ---

    async def _cause_faults(self) -> None:
        while self.environment.has_faults:
            self._cause_fault(self._rng.choice(list(self._groups.values())))
            await Sleep(self._rng.expovariate(1 / self.environment.plan.fault_pause_seconds))

    def _disturb_move(self, group: Group, command: Any) -> None:
        """Cause faults between two steps of a move, which random times would seldom hit."""
        environment = self.environment
        group.late_requests = [request for request in group.late_requests if not request.is_done]
        if group.late_requests and self._rng.random() < 0.2:
            self._rng.choice(group.late_requests).set()
        steps = self._applied_steps.setdefault(group.id, [])
        if steps and environment.draw_fault(3 * environment.plan.step_fault_rate):
            # A former leader that has executed the same step as the current one may send its command at any later time.
            environment.counters["repeated steps"] += 1
            environment.start(self._propose(group, self._rng.choice(steps[-self._rng.choice((5, 10, 100)) :])))
        steps.append(command)
        move = self._table.find_move(group.id)
        if move and environment.draw_fault(environment.plan.step_fault_rate):
            victim = self._groups[self._rng.choice((move.source, move.source, move.target, move.target, MAIN))]
            fault = None
            if isinstance(command, s.Freeze) and self._rng.random() < 0.5:
                victim, fault = self._groups[move.target], "long outage"
            environment.call_later(environment.draw_latency(), partial(self._cause_fault, victim, fault))

    def _cause_fault(self, group: Group, fault: str | None = None) -> None:
        environment, rng = self.environment, self._rng
        fault = fault or rng.choices(("election", "outage", "reload", "slow follower", "early abort"), (4, 1, 3, 2, 8))[0]
        if group.leader_since is None:
            return
        environment.counters[fault] += 1
        environment.note(fault, "in group", group.id)
        if fault in _SECONDS_WITHOUT_LEADER:
            seconds = rng.uniform(*_SECONDS_WITHOUT_LEADER[fault])
            environment.disturb(seconds)
            self._depose(group)
            environment.call_later(seconds, partial(self._elect, group))
        elif fault == "reload":
            group.reload(at_leader=rng.random() < 0.5)
        elif fault == "slow follower":
            group.follower_lag = rng.choice((0, 0.3, 2))
        else:
            # This is what a leader does whose clock jumps.
            environment.start(self._propose(group, s.Abort(group.state.status.move_id, group.state.status.attempt)))

    async def _propose(self, group: Group, command: Any) -> None:
        with suppress(DiscoveryError):
            await group.propose(command)
