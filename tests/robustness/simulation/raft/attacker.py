"""Host that is not part of the cluster: it forges messages, and repeats recorded ones.

It knows the ids and the terms of all servers, because they publish them. It cannot connect from their addresses, except to repeat
what it has recorded there.
"""

from typing import TYPE_CHECKING

from discovery.base.identifiers import Address, ServerId
from discovery.raft.messages import Configuration, InstallSnapshot, Server, SnapshotMeta, encode
from discovery.transport.raft.hello import FORMAT, Hello
from tests.unit.raft.forged_messages import forge, number

if TYPE_CHECKING:
    from tests.robustness.simulation.raft.node import Node

    from .cluster import SimulatedCluster

HOST = "attacker"
MAX_RECORDED = 200


class Attacker:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._recorded: list[tuple[ServerId, Hello, ServerId, bytes]] = []

    def record(self, source: ServerId, hello: Hello, target: ServerId, frame: bytes) -> None:
        """Record some of the frames, and forget others."""
        recording = source, hello, target, frame
        if len(self._recorded) < MAX_RECORDED:
            self._recorded.append(recording)
        elif self._cluster.rng.random() < 0.05:
            self._recorded[self._cluster.rng.randrange(MAX_RECORDED)] = recording

    def replay(self) -> None:
        """Repeat recorded frames to their receivers, which may have restarted since."""
        rng = self._cluster.rng
        for source, hello, target, frame in rng.sample(self._recorded, min(len(self._recorded), rng.randint(1, 10))):
            self._cluster.counters["replay"] += 1
            self._deliver(self._cluster.nodes[target], source, hello, frame)

    def forge(self) -> None:
        """Send forged messages and snapshots to a server. None of them may be accepted."""
        rng = self._cluster.rng
        target = rng.choice(list(self._cluster.nodes.values()))
        if not target.up:
            return
        names = [name for name in self._cluster.nodes if name != target.name]
        for _ in range(rng.randint(1, 10)):
            self._cluster.counters["forged"] += 1
            sender = rng.choice([*names, ServerId("evil")])
            hello = self._forge_hello(target, sender)
            self._deliver(target, HOST, hello, encode([forge(rng, target.raft, [sender])]), is_forged=True)
            self._send_snapshot(target, hello, self._forge_snapshot(target, sender))

    def _forge_hello(self, target: Node, sender: ServerId) -> Hello:
        ids = ["", "guessed", target.raft.configuration.cluster_id]
        return Hello(FORMAT, "dc1", sender, False, self._cluster.rng.choice(ids), proof="guessed")

    def _forge_snapshot(self, target: Node, sender: ServerId) -> InstallSnapshot:
        index, term = number(self._cluster.rng, target.raft.last_index), target.raft.term
        meta = SnapshotMeta(index, term, Configuration((Server(sender, Address("attacker:1")),)), index)
        return InstallSnapshot(sender, target.name, term, meta)

    def _send_snapshot(self, target: Node, hello: Hello, header: InstallSnapshot) -> None:
        target.schedule(0, lambda: target.receive_snapshot(HOST, hello, header, b"garbage", _ignore))

    def _deliver(self, target: Node, host: str, hello: Hello, frame: bytes, *, is_forged: bool = False) -> None:
        if target.up:
            target.schedule(0, lambda: target.receive(host, hello, frame, is_forged=is_forged))


def _ignore(*, ok: bool) -> None:
    assert not ok, "a forged snapshot was accepted"
