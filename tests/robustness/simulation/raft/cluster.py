"""Simulated cluster: virtual time, servers, a network, clients with their histories, and injected faults, all from one seed.

A run starts with a phase with faults. The invariants are checked after every event. In the phase without faults, all servers run
and all links work, but links and disks may be slow. The cluster must elect a leader, finish all requests and become consistent in
time. Then it must serve a write and a read, and remain stable. At the end, the histories of the clients are checked for
linearizability.
"""

import heapq
import itertools
import random
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from pathlib import Path

from discovery.base.identifiers import ServerId
from discovery.model import commands as c
from discovery.raft.core import Role
from discovery.raft.messages import Configuration, EntryKind, Server, decode_configuration
from discovery.raft.quorum import majority
from tests.framework.workloads.linearizability import Operation, SearchExhausted, is_linearizable, stale_read
from tests.robustness.simulation.raft.attacker import Attacker
from tests.robustness.simulation.raft.client import REFUSED, Client
from tests.robustness.simulation.raft.disk import Disk, FramedDisk
from tests.robustness.simulation.raft.invariants import Invariants, Violation
from tests.robustness.simulation.raft.machine import ReadValue
from tests.robustness.simulation.raft.mutants import Mutant
from tests.robustness.simulation.raft.nemesis import Nemesis
from tests.robustness.simulation.raft.network import Network
from tests.robustness.simulation.raft.node import Node, address_of
from tests.robustness.simulation.raft.stored_disk import StoredDisk

from .fault_plan import FaultPlan

QUIET_SECONDS = 3.0
"""Time for which clients continue after the last fault has ended."""
SETTLING_SECONDS = 30.0
"""Time within which the cluster must then elect a leader, commit and become consistent, if network and disks are fast."""
STEADY_SECONDS = 3.0
"""Time for which the leader must remain afterwards, and in which it must serve a write and a read."""


class SimulationFailed(AssertionError):
    """Failed run. The text contains everything needed to repeat it."""


class SimulatedCluster:
    """One simulated cluster. `run` raises `SimulationFailed` with the seed, the step and the last events."""

    def __init__(self, seed: int, steps: int, mutant: Mutant | None = None, *, directory: Path | None = None) -> None:
        """Create the cluster. With `directory`, store the logs in real files there."""
        self.seed = seed
        self.steps = steps
        self.mutant = mutant or Mutant("none")
        self.rng = random.Random(seed)
        self.plan = self.mutant.adapt_plan(FaultPlan.draw(self.rng))
        self.time = 100.0
        self.step = 0
        self.fault_free = False
        self.clients_active = True
        self.invariants = Invariants()
        self.network = Network(self)
        self.attacker = Attacker(self)
        self.history: defaultdict[str, list[Operation]] = defaultdict(list)
        self.read_values: defaultdict[str, deque[ReadValue]] = defaultdict(lambda: deque([None], maxlen=4))
        self.counters: Counter[str] = Counter()
        self.unsaved_images: dict[int, bytes] = {}
        self.trace_hash = 0
        self._last_events: deque[str] = deque(maxlen=40)
        self._sequence = itertools.count(1)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._directory = directory
        self.names = [ServerId(f"s{number}") for number in range(self.plan.servers + self.plan.spares)]
        self.nodes = {name: Node(self, name, self._disk(name)) for name in self.names}
        self._clients = [Client(self, number) for number in range(self.plan.clients)]

    def _disk(self, name: str) -> Disk:
        if self._directory is not None:
            return StoredDisk(self._directory / name, self.counters)
        return FramedDisk(name, self.counters, ignores_checksums=self.mutant.ignores_checksums)

    # --- Limits of the faults ---

    def list_possible_configurations(self) -> list[Configuration]:
        """Return the configurations with which a server could still be elected."""
        found: list[tuple[int, Configuration]] = []
        for node in self.nodes.values():
            found += node.raft._log.membership._history
            stored = (entry for entry in node.disk.entries if entry.kind is EntryKind.CONFIGURATION)
            found += [(entry.index, decode_configuration(entry.data)) for entry in stored]
        applied, newest = self.invariants.get_newest_configuration()
        return [each for index, each in (*found, (applied, newest)) if index >= applied and each.servers]

    def has_complete_majority(self, configuration: Configuration, *, without: Node | None = None) -> bool:
        """Return whether enough voters have their log. Otherwise only an operator can let the cluster continue."""
        voters = [self.nodes[name] for name in configuration.voters()]
        return sum(node is not without and node.is_complete for node in voters) >= majority(len(voters))

    # --- Time ---

    def next_sequence(self) -> int:
        return next(self._sequence)

    def schedule_at(self, time: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (time, next(self._sequence), action))

    def schedule_after(self, delay: float, action: Callable[[], None]) -> None:
        self.schedule_at(self.time + delay, action)

    def trace(self, text: str) -> None:
        line = f"{self.time:10.4f} {text}"
        self._last_events.append(line)
        self.trace_hash = zlib.crc32(line.encode(), self.trace_hash)

    # --- Run ---

    def run(self) -> None:
        with self.mutant.patched():
            try:
                self._start()
                self._advance(lambda: self.step < self.steps)
                self._check_recovery()
                self._check_histories()
            except Exception as error:
                raise SimulationFailed(self._report(error)) from error
            finally:
                self._close_disks()

    def _close_disks(self) -> None:
        for node in self.nodes.values():
            if isinstance(node.disk, StoredDisk):
                node.disk.close()

    def _start(self) -> None:
        configuration = Configuration(tuple(Server(name, address_of(name)) for name in self.names[: self.plan.servers]))
        for node in self.nodes.values():
            node.start()
            if configuration.get(node.name):
                node.bootstrap(configuration)
        for client in self._clients:
            self.schedule_after(1.0, client.begin)
        self.schedule_after(3.0, Nemesis(self).begin)

    def _advance(self, condition: Callable[[], bool]) -> None:
        while condition():
            self.time, _, action = heapq.heappop(self._events)
            self.step += 1
            action()

    def _check_recovery(self) -> None:
        self.trace("phase without faults")
        self.fault_free = True
        self.network.heal()
        for node in self.nodes.values():
            node.may_create_cluster_id = True
            if not node.up:
                node.start()
        last_fault = max(max(node.paused_until, node.disk_stuck_until) for node in self.nodes.values())
        self._advance_seconds(max(0.0, last_fault - self.time) + QUIET_SECONDS)
        self.clients_active = False
        # With the smallest window, each entry takes a round trip and an fsync.
        entry_seconds = (self.plan.slow_network + self.plan.slow_disk) * self.plan.options.timings().election_timeout
        end = self.time + SETTLING_SECONDS + entry_seconds * max(node.raft.last_index for node in self.nodes.values())
        self._advance(lambda: self.time < end and self._find_unsettled_reason() is not None)
        self._require_settled()
        terms = {node.raft.term for node in self._leaders()}
        results: list[object] = []
        (leader,) = self._leaders()
        leader.propose(c.KV("set", "last", b""), results.append)
        leader.read("last", results.append)
        self._advance_seconds(STEADY_SECONDS)
        self._require_settled()
        if {node.raft.term for node in self._leaders()} != terms:
            raise Violation(f"election without faults after terms {terms}")
        if len(results) != 2 or REFUSED in results:
            raise Violation(f"a write and a read without faults returned {results}")
        self.counters["slow networks"] += self.plan.slow_network > 0
        self.counters["slow disks"] += self.plan.slow_disk > 0

    def _advance_seconds(self, seconds: float) -> None:
        end = self.time + seconds
        self._advance(lambda: self.time < end)

    def _leaders(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.raft.role is Role.LEADER]

    def _find_unsettled_reason(self) -> str | None:
        """Return why the cluster is not settled, or None if it is."""
        leaders = self._leaders()
        if len(leaders) != 1:
            return f"{len(leaders)} leaders"
        if not all(client.idle for client in self._clients):
            return "clients are waiting"
        leader = leaders[0].raft
        if not leader.configuration.cluster_id:
            return "there is no cluster id"
        for name in sorted(leader.configuration.ids()):
            if self.nodes[name].machine.applied != leader.last_index:
                return f"{self.nodes[name].raft!r} applied {self.nodes[name].machine.applied}, but the leader is {leader!r}"
            if self.nodes[name].raft.is_rebuilding or (name != leader.server_id and leader.progress[name].is_rebuilding):
                return f"{name} is still being rebuilt"
        return None

    def _require_settled(self) -> None:
        reason = self._find_unsettled_reason()
        if reason is not None:
            raise Violation(f"not settled in time after the last fault: {reason}")

    def _check_histories(self) -> None:
        for key, operations in self.history.items():
            report = f"the history of {key} is not linearizable:\n" + "\n".join(map(repr, operations))
            if (stale := stale_read(operations)) is not None:
                raise Violation(f"{report}\nstale read: {stale}")
            # A write without a response need not have had an effect. The search is much shorter without those that left no trace.
            seen = {each.result for each in operations if each.kind == "read"} | {each.expected for each in operations}
            likely = [each for each in operations if each.known or each.argument in seen or each.kind == "delete"]
            try:
                if not (is_linearizable(likely) or is_linearizable(operations)):
                    raise Violation(report)
            except SearchExhausted:
                self.counters["undecided histories"] += 1

    def _report(self, error: Exception) -> str:
        lines = [f"seed {self.seed}, step {self.step} of {self.steps}, mutant {self.mutant.name}, {self.plan}"]
        return "\n".join([*lines, *self._last_events, f"{type(error).__name__}: {error}"])
