"""Disks of servers that are slow, hanging, nearly full, full or lost."""

import random
from collections.abc import Callable
from typing import Final

from tests.framework.virtual.agents import disk_of
from tests.framework.virtual.disks import VirtualDisk
from tests.robustness.simulation.fleet.fleet import Fault, Machine, Part
from tests.robustness.simulation.fleet.steps import fault

from .links_and_processes import Faults
from .operators import FAILOVER_SECONDS

_SLOW_SECONDS: Final = 0.4
_SLOW: Final = "slow disk"
_FULL: Final = "full disk"
_ELECTIONS_SECONDS: Final = 10.0
"""Time for several elections."""


class Disks(Part):
    @fault(1.5)
    def slow_disk(self, rng: random.Random) -> bool:
        seconds = _SLOW_SECONDS * rng.choice([1, 1, 3])
        return self._disturb(rng, _SLOW, lambda disk: disk.slow(seconds))

    @fault(1)
    def hang_disk(self, rng: random.Random) -> bool:
        return self._disturb(rng, "hanging disk", VirtualDisk.hang)

    @fault(1.5)
    def fill_disk_nearly(self, rng: random.Random) -> bool:
        return self._disturb(rng, "nearly full disk", VirtualDisk.fill_nearly)

    @fault(1)
    def fill_disk(self, rng: random.Random) -> bool:
        return self._disturb(rng, _FULL, VirtualDisk.fill)

    @fault(0)
    def lose_disk_in_bare_majority(self, rng: random.Random) -> bool:
        """Write while a minority is stopped. Then one server of the majority loses its disk, and the others stop for a while.

        With the minority, that server is a majority that lacks the write. So it must not vote.
        """
        fleet, servers = self.fleet, rng.sample(self.fleet.servers, len(self.fleet.servers))
        minority, (victim, *others) = servers[: (size := (len(servers) - 1) // 2)], servers[size:]
        # Without `min_quorum`, autopilot could remove the minority.
        if not (fleet.is_sound_for_long and fleet.has_min_quorum and fleet.try_corrupting(victim)):
            return False
        path, behind = f"/v1/kv/majority{fleet.tick()}", [fleet.stop(server) for server in minority]
        fleet.retry(lambda: fleet.call(victim, "PUT", path, b"written"), FAILOVER_SECONDS)
        for server in others:
            fleet.stop(server)
        for stopped in (*behind, fleet.find_part(Faults).delete_data(victim, keeps_id=True)):
            fleet.end_fault(stopped)
        fleet.sleep(_ELECTIONS_SECONDS)
        while fleet.faults:
            fleet.end_fault(fleet.faults[0])
        fleet.retry(lambda: fleet.call(others[0], "GET", f"{path}?consistent"), FAILOVER_SECONDS)
        return True

    def _disturb(self, rng: random.Random, kind: str, apply: Callable[[VirtualDisk], None]) -> bool:
        fleet, server = self.fleet, self.fleet.pick_victim(rng, only_servers=True)
        for earlier in [each for each in fleet.faults if rng.random() < 0.6]:
            fleet.end_fault(earlier)
        if any(each.machine is server and each.kind.endswith(" disk") for each in fleet.faults):
            return False
        apply(disk_of(server))
        fleet.add_fault(Fault(kind, server, disk_of(server).heal))
        return True

    def before_start(self, machine: Machine) -> None:
        """Free a full disk, because an agent that cannot write refuses to start."""
        for full in [each for each in self.fleet.faults if (each.machine, each.kind) == (machine, _FULL)]:
            self.fleet.end_fault(full)

    def check_available(self, machine: Machine) -> None:
        """Check that one slow disk does not slow the writes."""
        fleet = self.fleet
        others = [server for server in fleet.list_sound() if server.is_server]
        # A server that has left the leadership itself may reject it for up to an hour.
        if [each.kind for each in fleet.faults] != [_SLOW] or all(
            "transferring leadership, the disk" in each.log() for each in others
        ):
            return
        started = fleet.now()
        fleet.call(machine, "PUT", "/v1/kv/timed", b"")
        assert fleet.now() - started < _SLOW_SECONDS, f"one slow disk slows the writes through {machine}"
