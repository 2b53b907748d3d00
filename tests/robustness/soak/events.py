"""Faults and operations of a soak. Each one blocks until it has ended, and leaves all agents running."""

import contextlib
import random
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import Final

from tests.framework.agents import HTTP_PORT, SERF_PORT, Agent
from tests.framework.waiting import TIMEOUT_SECONDS

from .applications import RULES
from .fleet import Fleet
from .judge import Judge
from .token_rotation import OutageJudge, rotate_dns_token

_FAULT_SECONDS: Final = 45.0
"""Duration of the longer faults. It exceeds the time to detect a failed node, and the TTLs of checks and sessions."""
_FLOOD_WATCHES: Final = 5000
_PAIR_FRACTION: Final = 0.4

Event = Callable[[random.Random], None]


class Events:
    """Seeded schedule. `policy` is the ID of the applications' policy. Only `has_own_network` permits firewall rules.

    One of the operator's `changes` is made before each event, and another one during it.
    """

    def __init__(
        self,
        fleet: Fleet,
        judge: Judge,
        outage: OutageJudge,
        changes: Sequence[Event],
        policy: str,
        seed: int,
        *,
        has_own_network: bool,
    ) -> None:
        self.rejected_watches = 0
        self.ended_at = -inf
        self._outage = outage
        self._changes = changes
        self._fleet = fleet
        self._judge = judge
        self._policy = policy
        self._rng = random.Random(seed)
        self._restartable = [agent for agent in fleet.agents if agent not in fleet.steady]
        # Two of these at once could stop the same agent, or a quorum.
        self._of_processes: list[Event] = [self.pause_leader, self.pause_client, self.restart, self.lose_zone, self.transfer]
        self._others: list[Event] = [self.edit_policy, self.renew_certificates, self.flood_with_watches]
        self._others += [self.block_gossip] * has_own_network
        self._schedule = self._draw_schedule()

    def _draw_schedule(self) -> Iterator[list[Event]]:
        """Yield the events of each step. Every event has its turn before one is repeated."""
        while True:
            events = [*self._of_processes, *self._others, self.rotate_in_outage]
            for event in self._rng.sample(events, len(events)):
                partners = self._others if event in self._of_processes else self._of_processes
                # The promise for an outage needs running clients.
                is_pair = event != self.rotate_in_outage and self._rng.random() < _PAIR_FRACTION
                yield [event, self._rng.choice(partners)] if is_pair else [event]

    def apply_next(self) -> str:
        """Apply one event, or two at once, and return their names."""
        return self.apply(next(self._schedule))

    def apply(self, events: Sequence[Event]) -> str:
        names = " and ".join(event.__name__ for event in events)
        print(time.strftime("%H:%M:%S"), names, flush=True)
        self._judge.on_event(names)
        before, during = self._rng.sample(self._changes, 2)
        before(random.Random(self._rng.random()))
        with ThreadPoolExecutor() as threads:
            for result in [threads.submit(event, random.Random(self._rng.random())) for event in (*events, during)]:
                result.result()
        self._fleet.wait_until_healthy()
        self.ended_at = time.monotonic()
        self._judge.on_event_end(self.ended_at)
        return names

    @contextlib.contextmanager
    def _exempt(self, agents: Sequence[Agent], *, is_dead: bool) -> Iterator[None]:
        for agent in agents:
            self._judge.on_node_down(agent.name, time.monotonic(), is_dead=is_dead)
        yield
        for agent in agents:
            self._judge.on_node_up(agent.name, time.monotonic())

    def _pause(self, agent: Agent, seconds: float) -> None:
        with self._exempt([agent], is_dead=False):
            agent.signal(signal.SIGSTOP)
            time.sleep(seconds)
            agent.signal(signal.SIGCONT)

    def pause_leader(self, rng: random.Random) -> None:
        self._pause(self._fleet.leader(), rng.uniform(2, 20))

    def pause_client(self, rng: random.Random) -> None:
        self._pause(rng.choice(self._fleet.clients), rng.uniform(2, _FAULT_SECONDS))

    def restart(self, rng: random.Random) -> None:
        self._fleet.restart(rng.choice(self._restartable))

    def lose_zone(self, rng: random.Random) -> None:
        agents = rng.choice(list(self._fleet.zones.values())[1:])
        with self._exempt(agents, is_dead=True):
            for agent in agents:
                agent.kill()
            time.sleep(_FAULT_SECONDS)
            for agent in agents:
                agent.start()
            for agent in agents:
                agent.ready()

    def transfer(self, _rng: random.Random) -> None:
        self._fleet.manage(self._fleet.servers[0], "POST", "/v1/operator/raft/transfer-leader")

    def rotate_in_outage(self, _rng: random.Random) -> None:
        rotate_dns_token(self._fleet, self._judge, self._outage, _FAULT_SECONDS)

    def block_gossip(self, rng: random.Random) -> None:
        """Drop the gossip of all servers or of one zone, as a wrong firewall rule does."""
        addresses = ",".join(agent.address for agent in rng.choice((self._fleet.servers, *self._fleet.zones.values())))
        for protocol in ("udp", "tcp"):
            for side in ("--source", "--destination"):
                rule = ["--protocol", protocol, side, addresses, "--dport", str(SERF_PORT), "--jump", "DROP"]
                subprocess.run(["iptables", "--append", "INPUT", *rule], check=True)
        time.sleep(_FAULT_SECONDS)
        subprocess.run(["iptables", "--flush", "INPUT"], check=True)

    def edit_policy(self, rng: random.Random) -> None:
        """Change the applications' policy several times. A request may fail while another event changes the leader."""
        for _ in range(5):
            body = {"Name": "applications", "Rules": f'{RULES} key "{rng.random()}" {{ policy = "read" }}'}
            with contextlib.suppress(OSError):
                self._fleet.manage(self._fleet.servers[0], "PUT", f"/v1/acl/policy/{self._policy}", body)
            time.sleep(2)

    def renew_certificates(self, _rng: random.Random) -> None:
        self._fleet.operate("tls", "cert", "renew")
        for agent in self._fleet.agents:
            # An agent that another event has stopped reads the files when it starts.
            with contextlib.suppress(OSError):
                self._fleet.manage(agent, "PUT", "/v1/agent/reload")

    def flood_with_watches(self, rng: random.Random) -> None:
        """Open blocking queries without a token. The agent may reject them, or be stopped by another event."""
        address = (rng.choice(self._restartable).address, HTTP_PORT)
        connections = []
        with contextlib.ExitStack() as stack:
            for number in range(_FLOOD_WATCHES):
                try:
                    connections.append(stack.enter_context(socket.create_connection(address, TIMEOUT_SECONDS)))
                    request = f"GET /v1/health/service/flood-{number}?index={10**9} HTTP/1.1\r\nHost: localhost\r\n\r\n"
                    connections[-1].sendall(request.encode())
                except OSError:
                    break
            time.sleep(_FAULT_SECONDS / 2)
            rejected = sum(map(_is_rejected, connections))
        self.rejected_watches = max(self.rejected_watches, rejected)


def _is_rejected(connection: socket.socket) -> bool:
    connection.setblocking(False)
    try:
        return connection.recv(64).startswith(b"HTTP/1.1 429")
    except BlockingIOError, ConnectionError:
        return False
