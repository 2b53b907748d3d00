"""Outages of discovery itself, in which all applications stay healthy. `invariants/live_instances.py` judges the answers.

Most faults of `links_and_processes.py` end before gossip reacts to them, and together they soon exempt every instance. So each
step here starts in a settled fleet, and waits for failure detection. A link fault then remains, and overlaps with the next steps.
"""

import math
import random
import signal
from typing import Final

from tests.framework.agents import SERF_PORT, SERVER_PORT
from tests.robustness.simulation.fleet.fleet import Machine, Part
from tests.robustness.simulation.fleet.invariants.live_instances import LiveInstances
from tests.robustness.simulation.fleet.steps import fault
from tests.robustness.simulation.fleet.workloads.sessions import Sessions

from .links_and_processes import Faults
from .operators import FAILOVER_SECONDS, Operators

_OUTAGE_SECONDS: Final = 60.0
"""Time in which an agent without gossip declares other members dead, although no member confirms its suspicion."""
_RETURN_SECONDS: Final = 10.0
"""Time for which the lookups continue after an outage, before the next step can exempt an instance."""
_WAYS: Final = ("both ways", "outgoing", "incoming")


class Outages(Part):
    def configure(self, machine: Machine) -> None:
        # With two clients, one has stale answers and one does not.
        if [each for each in self.fleet.machines if not each.is_server] == [machine]:
            machine.config["dns_config"] = {"serve_stale_for": "72h"}

    def _settle(self) -> None:
        if self.fleet.has_had_outage:
            self.fleet.find_part(Operators).settle()
        for part in self.fleet.parts:
            part.after_step()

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
        for server in fleet.servers:
            fleet.find_part(Faults).delete_data(server, keeps_id=True)
        fleet.sleep(rng.choice([5, 20]))
        fleet.excuse(math.inf)
        self._end_outage()
        fleet.retry(lambda: fleet.create_tokens(first), FAILOVER_SECONDS)
        fleet.find_part(Operators).wait_until_healthy()
        fleet.sleep(_OUTAGE_SECONDS / 2)
        for part in fleet.parts:
            part.before_restore()
        fleet.call(first, "PUT", "/v1/snapshot", backup.body)
        self._settle()
        return True
