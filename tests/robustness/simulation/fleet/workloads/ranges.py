"""A ranged prefix with splits, merges and drains, and faults of range processes.

The other parts use one key group of it through `Fleet.prefixes`. A split before that group or a merge moves all their keys and
locks to another range, which must change none of their answers.
"""

import random
from typing import Any, Final

from tests.framework.virtual.agents import VirtualChild, list_children
from tests.robustness.simulation.fleet.faults.links_and_processes import Faults
from tests.robustness.simulation.fleet.faults.operators import HEALING_SECONDS, Operators
from tests.robustness.simulation.fleet.fleet import Fault, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault, operation

_PREFIX: Final = "ranged/"
_GROUPS: Final = ("ranged/a/", "ranged/b/")
"""Key groups of the clients, and of `faults/power.py`."""
_PATH: Final = "/v1/operator/range"


class Ranges(Part):
    situations = ("range split", "ranges merged", "server drained")

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._boundaries: dict[str, bool] = {}
        """Whether a range must start at a key group. The others were never used as a boundary."""
        self._has_drained = False
        self._starts = {_PREFIX}

    def configure(self, machine: Machine) -> None:
        # Without an operator, the replica of a failed server is replaced within the time that the checks allow.
        machine.config["ranges"] = {"processes": 1, "repair_after": "1m", "merge_after": "2s"}

    def prepare(self) -> None:
        fleet = self.fleet
        if fleet.has_range:
            fleet.call(
                fleet.servers[0],
                "POST",
                f"/v1/operator/range/prefix/{_PREFIX}",
                {"Replicas": 5 if fleet.sizes["dc1"] == 5 else 3, "Depth": 1},
            )
            fleet.prefixes.append(_GROUPS[0])
            fleet.retry(self.check_converged, HEALING_SECONDS)

    @property
    def has_moved(self) -> bool:
        """Whether keys or replicas may have moved without a fault."""
        return bool(self._boundaries) or self._has_drained

    def _list(self) -> Any:
        return self.fleet.call(self.fleet.servers[0], "GET", f"{_PATH}/list")

    @fault(0)
    def pause_server_of_range_leader(self, rng: random.Random) -> bool:
        """Pause a server of a sound fleet. Its range process continues, but learns of no new token, so it must stop leading."""
        fleet = self.fleet
        if not (fleet.has_range and fleet.is_sound_for_long):
            return False
        name = rng.choice(self._list()["Ranges"])["Leader"]
        fleet.find_part(Faults).pause_machine(next(server for server in fleet.servers if server.name == name))
        fleet.find_part(Operators).check_availability(rng)
        return True

    @operation(4)
    def split_or_merge(self, rng: random.Random) -> bool:
        """Set or cancel a boundary. The keys move beside the next steps."""
        fleet, group = self.fleet, rng.choice([_GROUPS[0], *_GROUPS])
        if not fleet.has_range:
            return False
        self._boundaries[group] = not self._boundaries.get(group)
        response = fleet.request(fleet.pick(rng), "PUT" if self._boundaries[group] else "DELETE", f"{_PATH}/split/{group}")
        fleet.note(f"boundary at {group} becomes {self._boundaries[group]}: {response}")
        return True

    @operation(3)
    def drain_server(self, rng: random.Random) -> bool:
        """Move the replicas away from a server beside the next steps. `recover` waits for that, and allows replicas again."""
        fleet, server = self.fleet, rng.choice(self.fleet.servers)
        if not fleet.has_range or fleet.sizes["dc1"] != 4:
            return False
        self._has_drained = True
        fleet.note(f"drain of {server}: {fleet.request(fleet.pick(rng), 'PUT', f'{_PATH}/drain/{server.name}')}")
        return True

    def recover(self) -> None:
        if self._has_drained:
            self.fleet.retry(self._cancel_further_drains, HEALING_SECONDS)
        if self._boundaries or self._has_drained:
            self.fleet.find_part(Operators).wait_until_healthy()
            self.fleet.retry(self._finish_changes, 2 * HEALING_SECONDS)

    def _cancel_further_drains(self) -> None:
        """Leave at most one server drained. With more, a lost replica has no place, and the cluster rightly stays unhealthy."""
        for name in self._list()["Draining"][1:]:
            self.fleet.call(self.fleet.servers[0], "DELETE", f"{_PATH}/drain/{name}")

    def _finish_changes(self) -> None:
        """Repeat the requests that a fault or a restore has undone, and check that all have had their effect."""
        fleet, server, listed = self.fleet, self.fleet.servers[0], self._list()
        starts = {each["Start"] for each in listed["Ranges"]}
        for group, is_wanted in self._boundaries.items():
            if (group in starts) != is_wanted or fleet.has_had_outage:
                fleet.request(server, "PUT" if is_wanted else "DELETE", f"{_PATH}/split/{group}")
        used = {replica["Server"] for each in listed["Ranges"] for replica in each["Replicas"]}
        # Three replicas leave only one of four servers free.
        for name in listed["Draining"][::-1]:
            if len(listed["Draining"]) == 1 and name in [each.name for each in fleet.servers]:
                assert name not in used, f"{name} keeps its replicas: {listed}"
                self.count("server drained")
            fleet.call(server, "DELETE", f"{_PATH}/drain/{name}")
            assert len(listed["Draining"]) == 1, "another server is still draining"
        expected = {_PREFIX, *(group for group, is_wanted in self._boundaries.items() if is_wanted)}
        assert starts == expected, f"the ranges do not start at {expected}: {listed}"
        self.check_converged()
        self.count("range split", len(starts - self._starts))
        self.count("ranges merged", len(self._starts - starts))
        self._starts = starts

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
            listed = self._list()
            assert [each["State"] for each in listed["Prefixes"]] == ["ready"], f"the prefix is not ready: {listed}"
            for each in listed["Ranges"]:
                voters = [replica for replica in each["Replicas"] if replica["Voter"]]
                assert each["Healthy"], f"a range is not healthy: {listed}"
                assert len(voters) == listed["Prefixes"][0]["Replicas"], f"a range has the wrong number of voters: {listed}"
