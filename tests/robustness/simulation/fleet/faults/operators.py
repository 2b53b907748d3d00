"""What operators do with the whole cluster, and the checks of its health."""

import asyncio
import math
import random
import signal
from functools import partial
from typing import Any, Final

from tests.robustness.simulation.fleet.fleet import ATTEMPT_SECONDS, REFUSED, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import operation

QUIET_SECONDS: Final = 4.0
"""Time without a change after which all must be right: several runs of each check, but far less than between full syncs."""
RECOVERY_SECONDS: Final = 31.0
"""The same after an outage, when an agent may wait 30 s before it retries."""
HEALING_SECONDS: Final = 180.0
"""Time for gossip and autopilot after the last fault. Gossip tries one failed member every 30 s."""
FAILOVER_SECONDS: Final = 60.0
"""Time after which the failure of a request counts as lasting."""
FULL_SYNC_SECONDS: Final = 150.0
"""Time after a restore in which an agent that has missed its announcement corrects the catalog: up to 120 s, and a retry."""
_ALIVE: Final = 1
_STATE_PATHS: Final = ("kv/?recurse&", "catalog/nodes?", "health/state/any?", "session/list?", "acl/tokens?", "acl/policies?")


def list_live_members(fleet: Fleet, machine: Machine, query: str = "") -> list[str]:
    members = fleet.call(machine, "GET", f"/v1/agent/members{query}")
    return sorted(member["Name"] for member in members if member["Status"] == _ALIVE)


class Operators(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._backups: list[tuple[bytes, list[object]]] = []

    def prepare(self) -> None:
        self.fleet.spawn(self._wait_for_gossip())

    async def _wait_for_gossip(self) -> None:
        """Prolong the excuse of a fault while gossip has not reconnected the agents, by at most `HEALING_SECONDS`.

        Gossip tries a random failed member every 30 s, so its configuration gives no time by which it has certainly succeeded.
        """
        fleet, confirmed, prolonged, limit = self.fleet, math.inf, math.inf, math.inf
        while True:
            await asyncio.sleep(1)
            end = fleet.excused_until
            if end == confirmed or not 0 < end - fleet.now() <= ATTEMPT_SECONDS + 1 or not fleet.has_only_dead_minority():
                continue
            limit = limit if end == prolonged else end + HEALING_SECONDS
            if await self._have_reconnected():
                confirmed = end
            elif fleet.excused_until == end:
                fleet.excused_until = prolonged = min(limit, max(end, fleet.now() + ATTEMPT_SECONDS + 1))

    async def _have_reconnected(self) -> bool:
        machines = [each for each in self.fleet.machines if all(fault.machine is not each for fault in self.fleet.faults)]
        for machine in machines:
            response = await machine.send("GET", "/v1/agent/members", timeout=1)
            members = response.json() if response.status == 200 else ()
            if {each.name for each in machines} - {member["Name"] for member in members if member["Status"] == _ALIVE}:
                return False
        return True

    # --- Servers -----------------------------------------------------------------------------------------------------

    @operation(0.7)
    def replace_server(self, rng: random.Random) -> bool:
        """Switch a server off for good, and start a new one with another name and address."""
        fleet, old = self.fleet, self.fleet.pick_victim(rng, only_servers=True)
        if not fleet.try_corrupting(old):
            return False
        fleet.faults.remove(fleet.stop(old))
        for fault in [fault for fault in fleet.faults if fault.machine is old]:
            fleet.end_fault(fault)
        fleet.machines.remove(old)
        fleet.retired.append(old)
        self._add_server(old)
        return True

    @operation(0.7)
    def turn_server_into_client(self, rng: random.Random) -> bool:
        fleet, old = self.fleet, self.fleet.pick_victim(rng, only_servers=True)
        if len(fleet.machines) > fleet.sizes[old.datacenter] + 2 or not fleet.try_corrupting(old):
            return False
        stopped = fleet.stop(old, rng.choice([signal.SIGKILL, signal.SIGTERM]))
        fleet.set_role(old, is_server=False)
        fleet.end_fault(stopped)
        self._add_server(old)
        return True

    def _add_server(self, old: Machine) -> None:
        new = self.fleet.add_machine(is_server=True)
        self.fleet.note(f"{new} takes the place of {old}")
        self.fleet.corrupt = self.fleet.corrupt - {old} | {new}
        self.fleet.replaced_at[new] = self.fleet.now()
        self.fleet.start(new)

    @operation(0.5)
    def change_case_of_name(self, rng: random.Random) -> bool:
        """Start a client with another spelling of its name, after the others have noticed its failure."""
        fleet, client = self.fleet, rng.choice([each for each in self.fleet.machines if not each.is_server])
        if fleet.has_had_outage or fleet.has_hostile_members:
            return False
        stopped = fleet.stop(client, signal.SIGTERM)
        fleet.retry(self._check_members, HEALING_SECONDS)
        client.name = client.name.swapcase()
        fleet.end_fault(stopped)
        return True

    # --- Backups -----------------------------------------------------------------------------------------------------

    @operation(1.5)
    def save_backup(self, rng: random.Random) -> bool:
        machine = self.fleet.pick(rng)
        try:
            before = [part.describe_state(machine) for part in self.fleet.parts]
            response = self.fleet.request(machine, "GET", "/v1/snapshot")
            after = [part.describe_state(machine) for part in self.fleet.parts]
        except AssertionError:
            if self.fleet.is_disturbed:
                return False
            raise
        assert response.status == 200 or self.fleet.is_disturbed, f"backup through {machine}: {response}"
        if response.status != 200 or before != after:
            return False
        self._backups.append((response.body, before))
        return True

    @operation(1)
    def restore_backup(self, rng: random.Random) -> bool:
        if not self._backups:
            return False
        fleet, machine, (archive, states) = self.fleet, self.fleet.pick(rng), rng.choice(self._backups)
        was_disturbed = fleet.is_disturbed
        fleet.excuse()
        for part in fleet.parts:
            part.before_restore()
        called, response = fleet.tick(), fleet.request(machine, "PUT", "/v1/snapshot", archive)
        fleet.note(f"restore through {machine}: {response}")
        assert response.status == 200 or was_disturbed, f"restore through {machine}: {response}"
        if response.status == REFUSED:
            return False
        for part, state in zip(fleet.parts, states, strict=True):
            part.on_restore(state, called, response.status == 200)
        if was_disturbed:
            fleet.excuse(FULL_SYNC_SECONDS)
            fleet.patient_until = fleet.now() + FULL_SYNC_SECONDS
        else:
            # Gossip announces the restore, and all agents sync before the next fault.
            fleet.sleep(ATTEMPT_SECONDS)
        if response.status != 200:
            # It may still take effect, and undo what later steps do.
            self.settle()
        return True

    # --- Checks ------------------------------------------------------------------------------------------------------

    @operation(3)
    def check_availability(self, rng: random.Random) -> bool:
        """Check that one bad server causes no lasting failure at the sound agents."""
        fleet = self.fleet
        if not fleet.faults or not fleet.has_one_bad_server_at_most():
            return False
        for machine in fleet.list_sound():
            for part in fleet.parts:
                fleet.retry(partial(part.check_available, machine), max(FAILOVER_SECONDS, fleet.patient_until - fleet.now()))
        return True

    @operation(2)
    def compare_states(self, rng: random.Random) -> None:
        """Let the servers compare their digests beside the next steps. A fault may prevent that, but never makes them differ."""
        self.fleet.spawn(self._compare_digests(self.fleet.pick(rng)))

    async def _compare_digests(self, machine: Machine) -> set[str]:
        """Return the statuses of the servers, or none if the request fails."""
        response = await machine.send("PUT", "/v1/operator/state/comparison")
        statuses = {server["Status"] for server in response.json()["Servers"]} if response.status == 200 else set()
        assert "differs" not in statuses, f"servers at the same index have different states: {response.json()}"
        return statuses

    @operation(2)
    def settle(self, rng: random.Random | None = None) -> None:
        """End all faults, and run the checks of all parts. It never forces a sync or repairs anything."""
        fleet = self.fleet
        while fleet.faults:
            fleet.end_fault(fleet.faults[0])
        for part in fleet.parts:
            part.recover()
        self.wait_until_healthy()
        for part in fleet.parts:
            part.rest()
        fleet.changed_at = started = fleet.now()
        while True:
            fleet.sleep(QUIET_SECONDS)
            quiet_seconds = fleet.now() - fleet.changed_at
            assert fleet.now() < started + 600, "the watchers do not stop seeing changes"
            if quiet_seconds < QUIET_SECONDS - 0.001:
                continue
            try:
                for part in fleet.parts:
                    part.check_converged()
                break
            except AssertionError:
                if (not fleet.has_had_outage or quiet_seconds >= RECOVERY_SECONDS) and fleet.now() >= fleet.patient_until:
                    raise
        for part in fleet.parts:
            part.check_history()
        fleet.on_healthy()

    def wait_until_healthy(self) -> None:
        self.fleet.retry(self._check_healthy, HEALING_SECONDS)

    def _check_healthy(self) -> None:
        self._check_members()
        for datacenter in self.fleet.sizes:
            self._check_voters(self.fleet.list_servers(datacenter))

    def _check_members(self) -> None:
        running = self.fleet.list_running()
        for machine in running:
            expected = sorted(each.name for each in running if each.datacenter == machine.datacenter)
            alive = list_live_members(self.fleet, machine)
            assert alive == expected, f"{machine} has the live members {alive} instead of {expected}"

    def _check_voters(self, servers: list[Machine]) -> None:
        health = self.fleet.call(servers[0], "GET", "/v1/operator/autopilot/health")
        voters = {server["ID"] for server in health["Servers"] if server["Voter"] and server["Healthy"]}
        expected = {server.config["node_id"] for server in servers}
        assert (voters, len(health["Servers"])) == (expected, len(expected)), f"not exactly {servers} vote: {health}"

    def check_converged(self) -> None:
        self._check_healthy()
        for datacenter in self.fleet.sizes:
            self._check_catalog(datacenter)
            self._check_equal_states(datacenter)
        self._check_metrics()

    def _check_catalog(self, datacenter: str) -> None:
        fleet, servers = self.fleet, self.fleet.list_servers(datacenter)
        listed = {entry["Node"]["Node"] for entry in fleet.call(servers[0], "GET", "/v1/health/service/consul?passing")}
        names = {server.name for server in servers}
        assert listed <= names, f"the service consul has the nodes {listed}, but the servers are {names}"
        nodes = {node["Node"].lower(): node["ID"] for node in fleet.call(servers[0], "GET", "/v1/catalog/nodes")}
        for machine in fleet.list_machines(datacenter):
            assert nodes.get(machine.name.lower()) == machine.config["node_id"], (
                f"the catalog does not have {machine} with its ID: {nodes}"
            )

    def _check_equal_states(self, datacenter: str) -> None:
        statuses = self.fleet.run(self._compare_digests(self.fleet.list_machines(datacenter)[-1]))
        assert statuses == {"agrees"}, f"not all servers were compared: {statuses}"
        for path in _STATE_PATHS:
            states: dict[Machine, Any] = {}
            for server in self.fleet.list_servers(datacenter):
                response = self.fleet.request(server, "GET", f"/v1/{path}stale")
                states[server] = response.status, response.body
            assert len(set(states.values())) == 1, f"the servers differ in {path} {states}"

    def _check_metrics(self) -> None:
        for server in self.fleet.servers:
            gauges = self.fleet.call(server, "GET", "/v1/agent/metrics")["Gauges"]
            values = [gauge["Value"] for gauge in gauges if gauge["Name"].endswith("autopilot.healthy")]
            assert 0 not in values, f"the metrics of {server} call a healthy cluster unhealthy"
