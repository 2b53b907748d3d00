"""Simulated network that loses, repeats, delays and blocks messages in each direction.

A frame contains all messages of one loop iteration to one server.
"""

import itertools
import zlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from discovery.base.identifiers import ServerId
from discovery.raft.messages import AppendEntries, Message, encode
from discovery.transport.raft.hello import Hello

if TYPE_CHECKING:
    from .cluster import SimulatedCluster


class Network:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._cut: set[tuple[str, str]] = set()
        self._last_arrival: dict[tuple[str, str], float] = {}

    def passes(self, source: ServerId, target: ServerId) -> bool:
        return (source, target) not in self._cut

    def heal(self) -> None:
        self._cut.clear()

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        self._cut |= set(itertools.product(list(sources), list(targets)))

    def send(self, source: ServerId, messages: Iterable[Message]) -> None:
        frames: dict[ServerId, list[Message]] = {}
        for message in messages:
            frames.setdefault(message.target, []).extend([*self._draw_shorter_append(message), message])
        for target, frame in frames.items():
            self._send_frame(source, target, encode(frame))

    def _draw_shorter_append(self, message: Message) -> list[Message]:
        """Sometimes return a copy of an append with only its first entries, or with none.

        Raft lets a leader send any such part, so followers must be right without relying on how ours divides the log.
        """
        cluster = self._cluster
        if not isinstance(message, AppendEntries) or not message.entries or cluster.fault_free:
            return []
        if cluster.rng.random() >= cluster.plan.duplication:
            return []
        return [replace(message, entries=message.entries[: cluster.rng.randrange(len(message.entries))])]

    def _send_frame(self, source: ServerId, target: ServerId, frame: bytes) -> None:
        cluster, rng, plan = self._cluster, self._cluster.rng, self._cluster.plan
        cluster.trace_hash = zlib.crc32(frame, cluster.trace_hash)
        if target not in cluster.nodes:
            return
        hello = cluster.nodes[source].create_hello(target)
        cluster.attacker.record(source, hello, target, frame)
        copies = 1 if cluster.fault_free or rng.random() >= plan.duplication else 2
        for _ in range(copies):
            if not self.passes(source, target) or (not cluster.fault_free and rng.random() < plan.loss):
                self._on_lost(source, target)
            else:
                cluster.schedule_at(self._arrival(source, target), lambda: self._deliver(source, hello, target, frame))

    def _arrival(self, source: ServerId, target: ServerId) -> float:
        cluster = self._cluster
        arrival = cluster.time + cluster.plan.network_delay(cluster.rng, fault_free=cluster.fault_free)
        if cluster.plan.ordered:
            arrival = max(arrival, self._last_arrival.get((source, target), 0.0) + 1e-6)
            self._last_arrival[source, target] = arrival
        return arrival

    def _deliver(self, source: ServerId, hello: Hello, target: ServerId, frame: bytes) -> None:
        node = self._cluster.nodes[target]
        if node.up and self.passes(source, target):
            node.schedule(0, lambda: node.receive(source, hello, frame))

    def _on_lost(self, source: ServerId, target: ServerId) -> None:
        """Sometimes report the target of a lost frame as unreachable, like a broken connection."""
        cluster = self._cluster
        if cluster.rng.random() < 0.2:
            node = cluster.nodes[source]
            node.schedule(cluster.rng.uniform(0, 0.2), lambda: node.report_unreachable(target))
