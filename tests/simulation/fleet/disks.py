"""Disks of servers that are slow, hanging, nearly full or full."""

import random
from collections.abc import Callable
from typing import Final

from tests.cluster.virtual_agents import disk_of
from tests.cluster.virtual_disks import VirtualDisk

from .fleet import Fault, Machine, Part
from .steps import fault

_SLOW_SECONDS: Final = 0.4
_SLOW: Final = "slow disk"
_FULL: Final = "full disk"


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
        # A server that has left the leadership itself may refuse it for up to an hour.
        if [each.kind for each in fleet.faults] != [_SLOW] or all(
            "transferring leadership, the disk" in each.log() for each in others
        ):
            return
        started = fleet.now()
        fleet.call(machine, "PUT", "/v1/kv/timed", b"")
        assert fleet.now() - started < _SLOW_SECONDS, f"one slow disk slows the writes through {machine}"
