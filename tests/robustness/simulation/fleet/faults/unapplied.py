"""An entry that one server cannot apply. That server must not call its old data fresh, and autopilot must name it."""

import contextlib
import random
from functools import partial
from typing import Final

from tests.framework.faults.unapplied_entries import failing_to_apply
from tests.robustness.simulation.fleet.fleet import Fault, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault, operation

from .operators import FAILOVER_SECONDS

_KIND: Final = "unable to apply an entry"


class Unapplied(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._bug = contextlib.ExitStack()

    def close(self) -> None:
        self._bug.close()

    @fault(8)
    def write_unappliable_entry(self, rng: random.Random) -> bool:
        fleet = self.fleet
        if any(each.kind == _KIND for each in fleet.faults):
            return False
        server, key = fleet.pick_victim(rng, only_servers=True), f"poison/{fleet.tick()}"
        self._bug.enter_context(failing_to_apply(server, key))
        fleet.add_fault(Fault(_KIND, server, partial(self._upgrade, server)))
        fleet.request(fleet.pick(rng), "PUT", f"/v1/kv/{key}", b"")
        return True

    def _upgrade(self, server: Machine) -> None:
        """Restart the server with a release that lacks the bug."""
        self._bug.close()
        if server.process is not None:
            self.fleet.end_fault(self.fleet.stop(server))

    @operation(12)
    def read_at_frozen_server(self, rng: random.Random) -> bool:
        fleet = self.fleet
        frozen = next((each for each in fleet.faults if each.kind == _KIND), None)
        if frozen is None or not frozen.machine.is_server or fleet.corrupt - {frozen.machine}:
            return False
        for other in [each for each in fleet.faults if each is not frozen]:
            fleet.end_fault(other)
        fleet.retry(partial(self._check_reads, frozen.machine), 3 * FAILOVER_SECONDS)
        return True

    def _check_reads(self, server: Machine) -> None:
        fleet, value = self.fleet, self.fleet.tick()
        other = next(each for each in fleet.servers if each is not server)
        fleet.call(other, "PUT", "/v1/kv/fresh", value)
        fleet.sleep(3)
        response = fleet.request(server, "GET", "/v1/kv/fresh?raw&max_stale=2s")
        assert response.body == str(value).encode(), f"{server} lacks a write that is 3 s old: {response}"
        log = server.log()
        # A start or a snapshot of the leader may have replaced the state since the failure.
        if log.rfind("failed to apply a log entry") > max(log.rfind("snapshot installed"), log.rfind("Node name: ")):
            health = fleet.request(other, "GET", "/v1/operator/autopilot/health")
            assert health.status == 429, f"autopilot does not notice that {server} is frozen: {health}"
            named = [each["Name"] for each in health.json()["Servers"] if "cannot apply" in each.get("Problem", "")]
            assert named == [server.name], f"autopilot does not name {server}: {health}"
