"""A ranged prefix, and faults of range processes. The parts for keys, tokens and watchers use it through `Fleet.prefixes`."""

import random
from typing import Final

from tests.cluster.virtual_agents import VirtualChild, list_children

from .fleet import Fault, Machine, Part
from .operators import HEALING_SECONDS
from .steps import fault

_PREFIX: Final = "ranged/"


class Ranges(Part):
    def configure(self, machine: Machine) -> None:
        # Without an operator, the replica of a failed server is replaced within the time that the checks allow.
        machine.config["ranges"] = {"processes": 1, "repair_after": "1m"}

    def prepare(self) -> None:
        fleet = self.fleet
        if fleet.has_range:
            fleet.call(
                fleet.servers[0],
                "POST",
                f"/v1/operator/range/prefix/{_PREFIX}",
                {"Replicas": 5 if fleet.sizes["dc1"] == 5 else 3},
            )
            fleet.prefixes.append(_PREFIX)
            fleet.retry(self.check_converged, HEALING_SECONDS)

    def _pick_process(self, rng: random.Random) -> tuple[Machine, VirtualChild] | None:
        fleet = self.fleet
        found = [(server, each) for server in fleet.servers if server.process for each in list_children(server)]
        return rng.choice(found) if found else None

    @fault(2)
    def kill_range_process(self, rng: random.Random) -> bool:
        if (picked := self._pick_process(rng)) is None:
            return False
        self.fleet.add_fault(Fault("range process killed", picked[0], lambda: None))
        picked[1].kill()
        return True

    @fault(2)
    def pause_range_process(self, rng: random.Random) -> bool:
        if (picked := self._pick_process(rng)) is None or picked[1].is_paused:
            return False
        self.fleet.add_fault(Fault("range process paused", picked[0], picked[1].resume))
        picked[1].suspend()
        return True

    def check_converged(self) -> None:
        if self.fleet.has_range:
            listed = self.fleet.call(self.fleet.servers[0], "GET", "/v1/operator/range/list")
            assert [each["State"] for each in listed["Prefixes"]] == ["ready"], f"the prefix is not ready: {listed}"
            for each in listed["Ranges"]:
                voters = [replica for replica in each["Replicas"] if replica["Voter"]]
                assert each["Healthy"], f"a range is not healthy: {listed}"
                assert len(voters) == listed["Prefixes"][0]["Replicas"], f"a range has the wrong number of voters: {listed}"
