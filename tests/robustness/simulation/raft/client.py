"""Simulated clients that read, write, delete and compare-and-set, and record the times and results of their operations."""

from typing import TYPE_CHECKING

from discovery.model import commands as c
from discovery.raft.core import Role
from tests.framework.workloads.linearizability import Operation
from tests.robustness.simulation.raft.machine import ReadValue

if TYPE_CHECKING:
    from tests.robustness.simulation.raft.node import Node

    from .cluster import SimulatedCluster

REFUSED = "refused"
"""Result of an operation that had no effect and will have none."""

TIMEOUT_SECONDS = 4.0
"""Time after which a client stops waiting. The outcome is then unknown."""


class Client:
    """Client with one operation at a time.

    After an unknown outcome it continues like a new client, because the old operation may still take effect.
    """

    def __init__(self, cluster: SimulatedCluster, number: int) -> None:
        self._cluster = cluster
        self._number = number
        self._operation_number = 0
        self.idle = True

    def begin(self) -> None:
        cluster, rng = self._cluster, self._cluster.rng
        node = self._choose_node()
        if node is None or not cluster.clients_active:
            cluster.schedule_after(0.1, self.begin)
            return
        self.idle = False
        self._operation_number += 1
        key = f"k{rng.randrange(cluster.plan.keys)}"
        kind = rng.choice(("read", "read", "write", "write", "cas", "delete"))
        if kind == "read":
            self._read(node, key)
        else:
            self._write(node, key, kind)

    def _choose_node(self) -> Node | None:
        """Return a server that considers itself the leader, or any server if there is none."""
        up = [node for node in self._cluster.nodes.values() if node.up]
        leading = [node for node in up if node.raft.role is Role.LEADER]
        return self._cluster.rng.choice(leading or up) if up else None

    def _read(self, node: Node, key: str) -> None:
        operation = Operation(self._number, key, "read", called=self._cluster.next_sequence())
        operation_number = self._start_timeout(operation)

        def respond(found: object) -> None:
            if operation_number != self._operation_number:
                return
            if found == REFUSED:
                self._on_refused()
                return
            operation.result, operation.index = found or (None, 0)
            self._cluster.read_values[key].append(found)
            self._on_returned(operation)

        node.schedule(0, lambda: node.read(key, respond), for_client=True)

    def _write(self, node: Node, key: str, kind: str) -> None:
        """Send a write.

        A compare-and-set refers to an earlier read result. Values are unique, so its index identifies the value.
        """
        found: ReadValue = self._cluster.rng.choice(self._cluster.read_values[key]) if kind == "cas" else None
        argument = None if kind == "delete" else f"{self._number}.{self._operation_number}"
        operation = Operation(self._number, key, kind, argument, found and found[0], called=self._cluster.next_sequence())
        operation_number = self._start_timeout(operation)

        def respond(result: object) -> None:
            if operation_number != self._operation_number:
                return
            if result == REFUSED:
                self._on_refused()
                return
            operation.result = bool(result)
            self._on_returned(operation)

        op = "set" if kind == "write" else kind
        command = c.KV(op, key, argument.encode() if argument else None, index=found[1] if found else 0)
        node.schedule(0, lambda: node.propose(command, respond), for_client=True)

    def _start_timeout(self, operation: Operation) -> int:
        operation_number = self._operation_number
        self._cluster.schedule_after(TIMEOUT_SECONDS, lambda: self._on_timeout(operation_number, operation))
        return operation_number

    def _on_refused(self) -> None:
        self._cluster.counters["refused"] += 1
        self._schedule_next(0.2)

    def _on_returned(self, operation: Operation) -> None:
        operation.returned = self._cluster.next_sequence()
        self._cluster.history[operation.key].append(operation)
        self._cluster.counters[f"{operation.kind} done"] += 1
        self._schedule_next(self._cluster.rng.expovariate(1 / self._cluster.plan.think_time))

    def _on_timeout(self, operation_number: int, operation: Operation) -> None:
        if operation_number != self._operation_number:
            return
        if operation.kind != "read":
            self._cluster.history[operation.key].append(operation)
        self._cluster.counters[f"{operation.kind} unknown"] += 1
        self._schedule_next(0.1)

    def _schedule_next(self, seconds: float) -> None:
        self.idle = True
        self._operation_number += 1
        self._cluster.schedule_after(seconds, self.begin)
