"""Fault injection for a simulated cluster, as far as its fault plan allows."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from discovery.base.identifiers import Address, ServerId
from discovery.model import commands as c
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Role

if TYPE_CHECKING:
    from tests.robustness.simulation.raft.node import Node

    from .cluster import SimulatedCluster

MAX_SKEW_WITH_FALSE_REPORTS = 0.1
"""Maximum clock skew with which live servers are reported dead.

Clock rates between 0.9 and 1.1 differ by a factor of up to 1.22. `DEAD_LEADER_GRACE_LEASES` allows for this.
"""
_STRANDED_ENTRIES = 12
"""Writes that a deposed leader takes. Its successor appends fewer entries before it is isolated."""


class Nemesis:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        kinds: dict[str, list[Callable[[], None]]] = {
            "crash": [self._crash, self._crash, self._restart, self._restart, self._restart],
            "isolate": [self._isolate, self._heal],
            "split": [self._split, self._heal],
            "one-way": [self._block_one_way, self._heal],
            "pause": [self._pause],
            "stall": [self._stall],
            "members": [self._change_members, self._change_members],
            "transfer": [self._transfer],
            "false-report": [self._report_live_server_dead, self._heal],
            "replay": [cluster.attacker.replay],
            "forge": [cluster.attacker.forge],
            "full-disk": [self._fill_disk],
            "clock-jump": [self._advance_clock],
            "lost-log": [self._lose_log, self._lose_log],
            "depose": [self._depose_leader],
        }
        self._choices = [action for kind in cluster.plan.faults for action in kinds[kind]]

    def begin(self) -> None:
        """Inject a fault and schedule the next one, often shortly afterwards."""
        if not self._cluster.fault_free:
            self._cluster.rng.choice(self._choices)()
            mean = 0.1 if self._cluster.rng.random() < 0.4 else self._cluster.plan.fault_interval
            self._cluster.schedule_after(self._cluster.rng.expovariate(1 / mean), self.begin)

    def _record(self, kind: str, text: str) -> None:
        self._cluster.counters[kind] += 1
        self._cluster.trace(f"{kind} {text}")

    def _choose_node(self, *, up: bool) -> Node | None:
        nodes = [node for node in self._cluster.nodes.values() if node.up is up]
        leaders = [node for node in nodes if up and node.raft.role is Role.LEADER]
        if leaders and self._cluster.rng.random() < 0.4:
            return self._cluster.rng.choice(leaders)
        return self._cluster.rng.choice(nodes) if nodes else None

    def _crash(self) -> None:
        """Crash a server. Some are restarted soon, others stay down for long."""
        if node := self._choose_node(up=True):
            self._record("crash", node.name)
            node.crash()
            self._report_dead(node.name)
            if self._cluster.rng.random() < 0.3:
                self._cluster.schedule_after(self._cluster.rng.uniform(0.05, 0.4), partial(self._start, node))

    def _lose_log(self) -> None:
        """Let a server return with its ID but without its log, unless no majority with a log would remain."""
        cluster = self._cluster
        node = self._choose_node(up=cluster.rng.random() < 0.7)
        if node and all(cluster.has_complete_majority(each, without=node) for each in cluster.list_possible_configurations()):
            self._record("lost log", node.name)
            if node.up:
                node.crash()
            cluster.invariants.on_log_lost(node)
            node.disk.lose_log(with_snapshots=cluster.rng.random() < 0.7)
            cluster.schedule_after(cluster.rng.choice((0.001, 0.1, 2.0)), partial(self._start, node))

    def _report_dead(self, name: ServerId) -> None:
        """Report a server as dead to some servers that it can reach. The report may arrive after the server has restarted."""
        for node in self._cluster.nodes.values():
            if node.up and self._cluster.network.passes(name, node.name) and self._cluster.rng.random() < 0.7:
                node.schedule(self._cluster.rng.expovariate(1 / 0.05), partial(node.report_dead, name))

    def _report_live_server_dead(self) -> None:
        """Isolate a live server and report it as dead, as if a firewall rejected its connections.

        This requires clocks that are accurate enough for leases.
        """
        if self._cluster.plan.clock_skew <= MAX_SKEW_WITH_FALSE_REPORTS and (node := self._choose_node(up=True)):
            self._record("false report", f"{node.name} is dead")
            self._report_dead(node.name)
            self._cluster.network.cut([node.name], self._cluster.nodes)
            self._cluster.network.cut(self._cluster.nodes, [node.name])

    def _restart(self) -> None:
        if node := self._choose_node(up=False):
            self._start(node)

    def _start(self, node: Node) -> None:
        if not node.up:
            if self._cluster.rng.random() < 0.7:
                node.may_create_cluster_id = True
            self._record("restart", node.name)
            node.start()

    def _isolate(self) -> None:
        if node := self._choose_node(up=True):
            self._record("isolate", node.name)
            self._maybe_heal()
            self._cluster.network.cut([node.name], self._cluster.nodes)
            self._cluster.network.cut(self._cluster.nodes, [node.name])

    def _depose_leader(self) -> None:
        """Isolate a leader while it takes many writes, so that its log is longer than that of its successor, but older.

        Then isolate the successor instead. In the next election, the terms of the logs must count more than their lengths.
        """
        cluster = self._cluster
        if leaders := self._leaders():
            old = max(leaders, key=lambda node: node.raft.term)
            self._record("deposed leader", old.name)
            self._isolate_only(old)
            for number in range(_STRANDED_ENTRIES):
                write = partial(old.propose, c.KV("set", "stranded", b""), lambda result: None)
                old.schedule(number * (cluster.plan.batch_delay + 0.001), write)
            cluster.schedule_after(0.1, partial(self._isolate_successor, old.raft.term, cluster.time + 5))

    def _isolate_successor(self, term: int, deadline: float) -> None:
        """Wait until a leader after `term` has committed an entry, and isolate it."""
        if self._cluster.fault_free or self._cluster.time > deadline:
            return
        if successors := [node for node in self._leaders() if node.raft.term > term and node.raft.has_committed_in_term()]:
            self._record("deposed successor", successors[0].name)
            self._isolate_only(successors[0])
        else:
            self._cluster.schedule_after(0.1, partial(self._isolate_successor, term, deadline))

    def _isolate_only(self, node: Node) -> None:
        self._cluster.network.heal()
        self._cluster.network.cut([node.name], self._cluster.nodes)
        self._cluster.network.cut(self._cluster.nodes, [node.name])

    def _block_one_way(self) -> None:
        """Block all messages from or to a server, or only those between it and one other server."""
        if node := self._choose_node(up=True):
            others = [name for name in self._cluster.nodes if name != node.name]
            if others and self._cluster.rng.random() < 0.5:
                others = [self._cluster.rng.choice(others)]
            is_outgoing = self._cluster.rng.random() < 0.5
            self._record("outgoing blocked" if is_outgoing else "incoming blocked", f"{node.name} {others}")
            self._maybe_heal()
            self._cluster.network.cut(*([node.name], others) if is_outgoing else (others, [node.name]))

    def _split(self) -> None:
        """Split the cluster into two sides. Sometimes one server still reaches both."""
        names = list(self._cluster.nodes)
        side = [name for name in names if self._cluster.rng.random() < 0.5]
        bridge = self._cluster.rng.choice(names) if self._cluster.rng.random() < 0.3 else None
        rest = [name for name in names if name not in side and name != bridge]
        side = [name for name in side if name != bridge]
        self._record("split", f"{side} {rest}, bridge {bridge}")
        self._maybe_heal()
        self._cluster.network.cut(side, rest)
        self._cluster.network.cut(rest, side)

    def _maybe_heal(self) -> None:
        """Usually repair earlier partitions before a new one: if too many links are blocked, nothing happens."""
        if self._cluster.rng.random() < 0.7:
            self._cluster.network.heal()

    def _heal(self) -> None:
        self._cluster.trace("heal")
        self._cluster.network.heal()

    def _pause(self) -> None:
        if node := self._choose_node(up=True):
            node.pause(self._cluster.rng.uniform(0.1, 5))
            self._record("pause", f"{node.name} until {node.paused_until:.3f}")

    def _stall(self) -> None:
        if node := self._choose_node(up=True):
            node.disk_stuck_until = self._cluster.time + self._cluster.rng.uniform(0.1, 4)
            self._record("stall", f"disk of {node.name} until {node.disk_stuck_until:.3f}")

    def _fill_disk(self) -> None:
        if node := self._choose_node(up=True):
            node.fill_disk(self._cluster.rng.uniform(0.5, 8))
            self._record("full disk", f"of {node.name} until {node.disk_full_until:.3f}")

    def _advance_clock(self) -> None:
        if node := self._choose_node(up=True):
            seconds = self._cluster.rng.choice((0.3, 3.0, 3600.0))
            self._record("clock jump", f"of {node.name} by {seconds} s")
            node.schedule(0, partial(node.advance_clock, seconds))

    def _transfer(self) -> None:
        """Transfer leadership. Sometimes the old leader receives no messages afterwards."""
        target = self._cluster.rng.choice([None, *self._cluster.nodes])
        for node in self._leaders():
            self._cluster.trace(f"transfer from {node.name} to {target}")
            node.schedule(0, partial(node.transfer, target))
            if "one-way" in self._cluster.plan.faults and self._cluster.rng.random() < 0.3:
                self._cluster.schedule_after(self._cluster.rng.uniform(0, 0.1), partial(self._block_incoming, node))

    def _block_incoming(self, node: Node) -> None:
        if not self._cluster.fault_free:
            self._cluster.network.cut(self._cluster.nodes, [node.name])

    def _change_members(self) -> None:
        """Request a membership change that would have an effect. The leader may reject it."""
        name = self._cluster.rng.choice(list(self._cluster.nodes))
        for node in self._leaders():
            server = node.raft.configuration.get(name)
            if server is None:
                kinds = (ChangeKind.ADD_VOTER, ChangeKind.ADD_VOTER, ChangeKind.ADD_NONVOTER)
            elif server.voter:
                kinds = (ChangeKind.DEMOTE_VOTER, ChangeKind.REMOVE_SERVER, ChangeKind.ADD_VOTER)
            else:
                kinds = (ChangeKind.ADD_VOTER, ChangeKind.ADD_VOTER, ChangeKind.REMOVE_SERVER)
            address = Address(f"{name}:{self._cluster.rng.randint(1, 2)}")
            change = ConfigurationChange(self._cluster.rng.choice(kinds), name, address)
            self._cluster.trace(f"{change.kind.name} {name} at {node.name}")
            node.schedule(0, partial(node.change_members, change))

    def _leaders(self) -> list[Node]:
        return [node for node in self._cluster.nodes.values() if node.up and node.raft.role is Role.LEADER]
