"""Outages of discovery itself, and faults in which its protections could keep a wrong answer.

`invariants/live_instances.py` and `invariants/current_answers.py` judge the answers.

Most faults of `links_and_processes.py` end before gossip reacts to them, and together they soon exempt every instance. So each
step here starts in a settled fleet, and waits for failure detection. A link fault then remains, and overlaps with the next steps.
"""

import asyncio
import math
import random
import signal
from functools import partial
from typing import Final

from discovery.gossip.timing import LAN
from discovery.reads.reconnection import RECOVERY_SECONDS
from tests.framework.agents import SERF_PORT, SERVER_PORT
from tests.robustness.simulation.fleet.fleet import ANSWER_SECONDS, CONNECTED_SECONDS, Fault, Machine, Part
from tests.robustness.simulation.fleet.invariants.current_answers import (
    CACHED,
    MAX_ROUND_TRIP_SECONDS,
    MIN_REPORTING_CLIENTS,
    MOVING,
    PRIMARY,
    RESIDENT,
    CurrentAnswers,
    Instance,
)
from tests.robustness.simulation.fleet.invariants.live_instances import LiveInstances
from tests.robustness.simulation.fleet.steps import fault, operation
from tests.robustness.simulation.fleet.workloads.sessions import Sessions

from .links_and_processes import Faults
from .operators import FAILOVER_SECONDS, Operators

_OUTAGE_SECONDS: Final = 60.0
"""Time in which an agent without gossip declares other members dead, although no member confirms its suspicion."""
_RETURN_SECONDS: Final = 10.0
"""Time for which the lookups continue after an outage, before the next step can exempt an instance."""
_WAYS: Final = ("both ways", "outgoing", "incoming")
_PRIMARY_TTL_SECONDS: Final = 30
_LATE_NETWORK_SECONDS: Final = 8.0
_POLL_SECONDS: Final = 0.001


class Outages(Part):
    def configure(self, machine: Machine) -> None:
        # Every second client has stale answers.
        if not machine.is_server and len(self.fleet.clients) % 2:
            machine.config["dns_config"] = {"serve_stale_for": "72h"}

    def _settle(self) -> None:
        if self.fleet.has_had_outage:
            self.fleet.find_part(Operators).settle()
        for part in self.fleet.parts:
            part.after_step()

    @property
    def _answers(self) -> CurrentAnswers:
        return self.fleet.find_part(CurrentAnswers)

    def _prepare_clients(self, count: int) -> None:
        """Add clients until there are `count`, and wait until all answers must be current."""
        while len(self.fleet.clients) < count:
            self.fleet.start(self.fleet.add_machine(is_server=False))
        self._settle()
        self._answers.wait_until_judged()

    @operation(6)
    def add_clients(self, rng: random.Random) -> None:
        """Give the fleet so many clients that the leader treats their liveness reports differently."""
        self._prepare_clients(MIN_REPORTING_CLIENTS)

    def _end_outage(self) -> None:
        while self.fleet.faults:
            self.fleet.end_fault(self.fleet.faults[0])
        self.fleet.sleep(_RETURN_SECONDS)

    # --- Links -------------------------------------------------------------------------------------------------------

    @fault(6)
    def block_gossip_of_leader(self, rng: random.Random) -> None:
        self._settle()
        self._block(rng, [self.fleet.find_leader()], SERF_PORT, "both ways")

    @fault(4)
    def block_gossip_of_servers(self, rng: random.Random) -> None:
        self._settle()
        self._block(rng, self.fleet.servers, SERF_PORT, rng.choice(_WAYS))

    @fault(12)
    def block_port(self, rng: random.Random) -> None:
        self._settle()
        self._block(rng, [self.fleet.pick_victim(rng)], rng.choice([SERF_PORT, SERVER_PORT]), rng.choice(_WAYS))

    @fault(6)
    def block_direction(self, rng: random.Random) -> None:
        self._settle()
        self._block(rng, [self.fleet.pick_victim(rng)], None, rng.choice(["outgoing", "incoming"]))

    def _block(self, rng: random.Random, machines: list[Machine], port: int | None, way: str) -> None:
        fleet = self.fleet
        drop = rng.choice([fleet.back_end.links.cut, fleet.back_end.links.silence])

        def apply(own: Machine, others: list[Machine]) -> None:
            if way != "incoming":
                drop(own, others, both_ways=False, port=port)
            if way != "outgoing":
                drop(others, own, both_ways=False, port=port)

        fleet.note(f"{machines}: {drop.__name__} {port or 'all ports'}, {way}")
        for machine in machines:
            fleet.find_part(Faults).separate(machine, [], apply)
        fleet.sleep(_OUTAGE_SECONDS)
        self._answers.ask_everything(fleet.machines)

    @fault(6)
    def keep_only_rpc(self, rng: random.Random) -> None:
        """Drop all packets to a client, except for the replies on its connections to the servers' RPC port."""
        fleet, links = self.fleet, self.fleet.back_end.links
        self._prepare_clients(MIN_REPORTING_CLIENTS)
        client, both_ways = rng.choice(fleet.clients), rng.random() < 0.3

        def apply(own: Machine, others: list[Machine]) -> None:
            for port in (SERF_PORT, 0):
                links.silence(others, own, both_ways=both_ways, port=port)

        with self._answers.watching(rng.choice(fleet.servers), RESIDENT):
            fleet.find_part(Faults).separate(client, [], apply)
            # Each sync and each exchange of the member lists could bring the node back.
            fleet.sleep(self._answers.find_detection_seconds() + 2 * LAN.push_pull_interval)
        self._answers.ask_everything(fleet.machines)

    # --- Processes ---------------------------------------------------------------------------------------------------

    @fault(6)
    def pause_servers(self, rng: random.Random) -> None:
        """Pause all servers, or only the leader."""
        fleet = self.fleet
        self._settle()
        for server in fleet.servers if rng.random() < 0.7 else [fleet.find_leader()]:
            fleet.find_part(Faults).pause_machine(server)
        fleet.sleep(rng.choice([5, 20, _OUTAGE_SECONDS]))
        self._end_outage()

    @fault(6)
    def announce_restart(self, rng: random.Random) -> None:
        """Stop an agent for longer than failure detection takes, but for less than the grace period."""
        fleet = self.fleet
        self._settle()
        machine = rng.choice(fleet.machines)
        restarting = fleet.find_part(LiveInstances).restarting
        restarting.add(machine)
        fleet.stop(machine, signal.SIGUSR2)
        fleet.sleep(rng.uniform(10, 20))
        self._end_outage()
        restarting.remove(machine)

    @fault(6)
    def pause_primary(self, rng: random.Random) -> None:
        """Pause the client of a primary with a TTL check, and fail over. The old primary never reports again."""
        fleet, answers = self.fleet, self._answers
        self._prepare_clients(1)
        client = rng.choice(fleet.clients)
        successor = rng.choice([each for each in fleet.machines if each is not client])
        old = self._announce_primary(client)
        old.required_at = math.inf
        with answers.watching(successor, PRIMARY):
            fleet.find_part(Faults).pause_machine(client)
            fleet.sleep(max(fleet.find_death_seconds(), _PRIMARY_TTL_SECONDS) + rng.uniform(ANSWER_SECONDS, 15))
            answers.forbid(old)
            new = self._announce_primary(successor)
            fleet.sleep(ANSWER_SECONDS)
            self._end_outage()
            answers.ask_everything(fleet.machines)
            new.required_at = math.inf
            fleet.sleep(CONNECTED_SECONDS)
        for machine in (client, successor):
            fleet.call(machine, "PUT", f"/v1/agent/service/deregister/{PRIMARY}")
        answers.forbid(new)

    @fault(4)
    def lose_servers_after_failover(self, rng: random.Random) -> None:
        """Move a service that a client has last resolved a while ago, but follows with `?cached`. Then lose all servers."""
        fleet, answers = self.fleet, self._answers
        self._prepare_clients(1)
        client = self._pick_client_with_file(rng)
        self._move(MOVING)
        answers.ask_everything([client])
        # The background lookups would bring DNS up to date.
        answers.rest()
        fleet.sleep(_OUTAGE_SECONDS / 2)
        self._move(MOVING)
        fleet.run(answers.ask(client, MOVING, CACHED))
        stop = rng.choice([fleet.stop, fleet.find_part(Faults).pause_machine])
        for server in fleet.servers:
            stop(server)
        fleet.sleep(2 * ANSWER_SECONDS)
        self._keep_asking(client, _RETURN_SECONDS)
        self._end_outage()

    def _announce_primary(self, machine: Machine) -> Instance:
        instance = self._answers.add(PRIMARY)
        service = {"Name": PRIMARY, "Port": instance.port, "Check": {"TTL": f"{_PRIMARY_TTL_SECONDS}s"}}
        self.fleet.call(machine, "PUT", "/v1/agent/service/register", service)
        self.fleet.call(machine, "PUT", f"/v1/agent/check/pass/service:{PRIMARY}")
        self._answers.require(instance)
        self.fleet.sleep(ANSWER_SECONDS)
        self._answers.ask_everything([machine])
        return instance

    @fault(4)
    def restart_with_old_answers(self, rng: random.Random) -> None:
        """Restart a client whose DNS answer file is outdated, and query it as soon as its port answers."""
        fleet = self.fleet
        self._prepare_clients(1)
        client = self._pick_client_with_file(rng)
        stopped = self._stop_with_old_answers(client)
        # Without latency, the agent would join before the first query arrives.
        fleet.find_part(Faults).separate(client, [], partial(fleet.back_end.links.delay, seconds=MAX_ROUND_TRIP_SECONDS / 2))
        fleet.end_fault(stopped)
        fleet.run(self._ask_until_response(client))
        self._keep_asking(client, 2)

    @fault(4)
    def restart_before_network(self, rng: random.Random) -> None:
        """Restart such a client before its network is up, in a fleet in which another node failed earlier."""
        fleet, links = self.fleet, self.fleet.back_end.links
        self._prepare_clients(2)
        client = self._pick_client_with_file(rng)
        fleet.stop(rng.choice([each for each in fleet.clients if each is not client]))
        fleet.sleep(self._answers.find_detection_seconds())
        stopped = self._stop_with_old_answers(client)
        fleet.find_part(Faults).separate(client, [], rng.choice([links.cut, links.silence]))
        fleet.end_fault(stopped)
        fleet.run(self._ask_until_response(client))
        fleet.sleep(_LATE_NETWORK_SECONDS)
        fleet.end_fault(fleet.faults[-1])
        fleet.retry(lambda: fleet.call(client, "PUT", "/v1/kv/reconnected", b""), CONNECTED_SECONDS)
        self._answers.on_reconnected(client)
        self._keep_asking(client, RECOVERY_SECONDS)

    def _pick_client_with_file(self, rng: random.Random) -> Machine:
        return rng.choice([each for each in self.fleet.clients if "dns_config" in each.config])

    def _stop_with_old_answers(self, client: Machine) -> Fault:
        fleet = self.fleet
        self._move(MOVING)
        self._answers.ask_everything([client])
        fleet.find_part(LiveInstances).restarting.add(client)
        stopped = fleet.stop(client, signal.SIGUSR2)
        fleet.find_part(LiveInstances).restarting.remove(client)
        self._move(MOVING)
        return stopped

    def _move(self, name: str) -> None:
        assert self.fleet.run(self._answers.move(self.fleet.servers[0], name)), f"cannot move {name}"
        self.fleet.sleep(ANSWER_SECONDS)

    async def _ask_until_response(self, client: Machine) -> None:
        async with asyncio.timeout(CONNECTED_SECONDS):
            while not await self._answers.ask(client, MOVING):  # noqa: ASYNC110 (as a resolver does)
                await asyncio.sleep(_POLL_SECONDS)

    def _keep_asking(self, client: Machine, seconds: float) -> None:
        deadline = self.fleet.now() + seconds
        while self.fleet.now() < deadline:
            self._answers.ask_everything([client])
            self.fleet.sleep(ANSWER_SECONDS / 2)

    # --- New clusters ------------------------------------------------------------------------------------------------

    @fault(4)
    def return_servers_empty(self, rng: random.Random) -> bool:
        """Start all servers without their data, and restore a backup later. Until then, the service token is missing."""
        fleet = self.fleet
        if any(isinstance(part, Sessions) for part in fleet.parts):
            # Its model does not allow for the loss of all locks.
            return False
        self._settle()
        first = fleet.servers[0]
        backup = fleet.request(first, "GET", "/v1/snapshot")
        assert backup.status == 200, f"backup through {first}: {backup}"
        self._empty_servers(rng)
        fleet.retry(lambda: fleet.create_tokens(first), FAILOVER_SECONDS)
        fleet.find_part(Operators).wait_until_healthy()
        fleet.sleep(_OUTAGE_SECONDS / 2)
        for part in fleet.parts:
            part.before_restore()
        fleet.call(first, "PUT", "/v1/snapshot", backup.body)
        self._settle()
        return True

    @fault(2)
    def rebuild_cluster(self, rng: random.Random) -> bool:
        """Start all servers without their data, and create the tokens again. One service moves, and another is retired."""
        fleet, answers = self.fleet, self._answers
        if any(isinstance(part, Sessions) for part in fleet.parts):
            return False
        self._settle()
        for name in (MOVING, PRIMARY):
            self._move(name)
        answers.ask_everything(fleet.machines)
        self._empty_servers(rng)
        first = fleet.servers[0]
        fleet.retry(lambda: fleet.create_tokens(first), FAILOVER_SECONDS)
        token = {"SecretID": fleet.find_part(LiveInstances).token, "Policies": [{"Name": "register"}]}
        fleet.call(first, "PUT", "/v1/acl/token", token)
        answers.on_cluster_adopted()
        answers.wait_until_judged()
        answers.ask_everything(fleet.machines)
        self._settle()
        return True

    def _empty_servers(self, rng: random.Random) -> None:
        fleet = self.fleet
        for server in fleet.servers:
            fleet.find_part(Faults).delete_data(server, keeps_id=True)
        fleet.sleep(rng.choice([5, 20]))
        fleet.excuse(math.inf)
        self._end_outage()
