"""Commands with which operators change the servers, as the pages describe them. The clients of the other parts keep working."""

import json
import random
import signal
from typing import Any, Final

from tests.framework.command_line import run
from tests.robustness.simulation.fleet.fleet import Fault, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault, operation

from .links_and_processes import Faults
from .operators import FAILOVER_SECONDS, HEALING_SECONDS, Operators, list_live_members

_LEAVE_SECONDS: Final = 120.0


def _heal(fleet: Fleet) -> None:
    """Wait for a healthy cluster, as operators do before they change it."""
    if fleet.has_had_outage:
        fleet.find_part(Operators).settle()


def _list_peers(fleet: Fleet, machine: Machine) -> list[dict[str, Any]]:
    return list(fleet.call(machine, "GET", "/v1/operator/raft/configuration")["Servers"])


def _find_leader(fleet: Fleet) -> Machine:
    names = [peer["Node"] for peer in _list_peers(fleet, fleet.servers[0]) if peer["Leader"]]
    assert len(names) == 1, f"the leaders are {names}"
    return next(server for server in fleet.servers if server.name in names)


class Commands(Part):
    situations = ("leader after a transfer", "agent removed by a command")

    @operation(2)
    def transfer_leadership(self, rng: random.Random) -> None:
        fleet, target, machine = self.fleet, rng.choice(self.fleet.servers), self.fleet.pick(rng)
        must_succeed = not fleet.has_had_outage and target is not _find_leader(fleet)
        fleet.excuse()
        response = fleet.request(machine, "POST", f"/v1/operator/raft/transfer-leader?id={target.config['node_id']}")
        fleet.note(f"transfer to {target} through {machine}: {response}")
        if must_succeed:
            assert response.status == 200, f"transfer to {target} through {machine}: {response}"
            assert _find_leader(fleet) is target, f"{target} does not lead after the transfer"
            self.count("leader after a transfer")

    @operation(0.5)
    def repair_sound_server(self, rng: random.Random) -> None:
        """Check that no fault makes a repair drop the data of a server that does not differ."""
        fleet, server = self.fleet, rng.choice(self.fleet.servers)
        response = fleet.request(fleet.pick(rng), "PUT", f"/v1/operator/state/repair?node={server.name}")
        assert response.status != 200, f"{server} is repaired without a reason: {response}"

    @fault(2)
    def leave(self, rng: random.Random) -> bool:
        """Let an agent leave. It joins again with its data when the fault ends."""
        fleet, machine = self.fleet, self.fleet.pick_victim(rng)
        was_healthy = not fleet.has_had_outage
        if machine not in fleet.list_sound() or not fleet.try_corrupting(machine):
            return False
        fleet.add_fault(leaving := Fault("leaving", machine, lambda: None))
        response = fleet.request(machine, "PUT", "/v1/agent/leave", timeout=_LEAVE_SECONDS)
        fleet.note(f"{machine} leaves: {response}")
        fleet.end_fault(leaving)
        if response.status == 200:
            assert machine.wait(_LEAVE_SECONDS) == 0, f"{machine} has left with an error"
        else:
            assert not was_healthy, f"{machine} does not leave: {response}"
            machine.kill()
        fleet.add_fault(Fault("stopped", machine, lambda: fleet.start(machine), is_total=True))
        if was_healthy:
            self._check_removed(machine, keeps_node=False)
        return True

    @fault(1)
    def remove_failed_agent(self, rng: random.Random) -> None:
        """Kill an agent, and remove it with `force-leave` or `remove-peer`. It returns with its data when the fault ends."""
        fleet = self.fleet
        _heal(fleet)
        victim = fleet.pick_victim(rng)
        machine = rng.choice([each for each in fleet.machines if each is not victim])
        assert fleet.try_corrupting(victim)
        fleet.stop(victim)

        def check_failed() -> None:
            for each in fleet.list_running():
                assert victim.name not in list_live_members(fleet, each), f"{each} does not notice the failure of {victim}"

        fleet.retry(check_failed, HEALING_SECONDS)
        removes_peer, query = victim.is_server and rng.random() < 0.4, rng.choice(["", "?prune"])

        def remove_peer() -> None:
            # Autopilot may be faster.
            if victim.config["node_id"] in [peer["ID"] for peer in _list_peers(fleet, machine)]:
                fleet.call(machine, "DELETE", f"/v1/operator/raft/peer?id={victim.config['node_id']}")

        if removes_peer:
            fleet.retry(remove_peer, FAILOVER_SECONDS)
        else:
            fleet.retry(lambda: fleet.call(machine, "PUT", f"/v1/agent/force-leave/{victim.name}{query}"), FAILOVER_SECONDS)
        self._check_removed(victim, keeps_node=removes_peer)

    def _check_removed(self, removed: Machine, *, keeps_node: bool) -> None:
        fleet, machine = self.fleet, self.fleet.list_running()[0]

        def check() -> None:
            peers = _list_peers(fleet, machine)
            assert removed.config["node_id"] not in [peer["ID"] for peer in peers], f"{removed} is still a peer: {peers}"
            node = fleet.call(machine, "GET", f"/v1/catalog/node/{removed.name}")
            assert keeps_node or node is None, f"{removed} is still in the catalog: {node}"

        fleet.retry(check, HEALING_SECONDS)
        self.count("agent removed by a command")


class Recovery(Part):
    """Loss of the majority. The leader survives with all acknowledged writes, so the other parts need not allow for a loss."""

    situations = ("recovery of a lost majority",)

    @fault(3)
    def recover_majority(self, rng: random.Random) -> None:
        fleet = self.fleet
        _heal(fleet)
        survivor = _find_leader(fleet)
        others = [each for each in fleet.servers if each is not survivor]
        lost = [fleet.find_part(Faults).delete_data(each, keeps_id=rng.random() < 0.5) for each in others]
        fleet.sleep(1)
        stopped = fleet.stop(survivor, rng.choice([signal.SIGKILL, signal.SIGTERM]))
        for part in fleet.parts:
            part.on_majority_lost()
        if rng.random() < 0.5:
            result = run("operator", "recover", "-yes", str(survivor.data_dir))
            assert result.code == 0, f"operator recover: {result}"
        else:
            peer = {"id": survivor.config["node_id"], "address": f"{survivor.address}:8300"}
            (survivor.data_dir / "raft" / "peers.json").write_text(json.dumps([peer]))
        fleet.end_fault(stopped)
        fleet.retry(lambda: fleet.call(survivor, "PUT", "/v1/kv/recovered", b"yes"), FAILOVER_SECONDS)
        for each in lost:
            fleet.end_fault(each)
        _heal(fleet)
        self.count("recovery of a lost majority")
