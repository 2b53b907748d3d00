"""Power failures beside writes. The files of all Raft groups lose what was not synced, and no acknowledged write may be lost."""

import asyncio
import contextlib
import random
from typing import Any, Final

from tests.framework.virtual.agents import disk_of
from tests.framework.virtual.synced_files import follow_syncs, mark_as_synced, read_synced, replace_files
from tests.robustness.simulation.fleet.fleet import Fault, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault

from .operators import FAILOVER_SECONDS

_DIRECTORIES: Final = ("raft", "ranges")
_LATE_SECONDS: Final = 0.03
"""Duration of a write that is much longer than a request, but too short for a server to call its disk slow."""


class Power(Part):
    situations = ("power failure of one server", "write acknowledged just before all servers lost power")

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._acknowledged: list[str] = []
        self._last_writes = 0
        self._stack = contextlib.ExitStack()
        self._stack.enter_context(follow_syncs())

    def close(self) -> None:
        self._stack.close()

    def before_start(self, machine: Machine) -> None:
        for name in _DIRECTORIES:
            mark_as_synced(machine.data_dir / name)

    def _switch_off(self, servers: list[Machine]) -> list[Fault]:
        """Kill the servers at one moment, and undo what they have not synced. Return the faults whose ends start them."""
        directories = [server.data_dir / name for server in servers if server.process for name in _DIRECTORIES]
        synced = {directory: read_synced(directory) for directory in directories}
        stopped = [self.fleet.stop(server) for server in servers]
        self.fleet.note(f"{servers} lose power")
        self.fleet.have_lost_power.update(servers)
        for directory, files in synced.items():
            replace_files(directory, files)
        return stopped

    async def _write(self, machine: Machine, prefix: str) -> bool:
        # Without a slash, the key belongs to the main group and to no other part.
        key = f"{prefix}power{self.fleet.tick()}"
        is_acknowledged = (await machine.send("PUT", f"/v1/kv/{key}", b"on", timeout=2)).status == 200
        self._acknowledged += [key] * is_acknowledged
        return is_acknowledged

    def _write_until_failure(self, rng: random.Random) -> bool:
        """Write a few keys, and return at the moment of the last response. Return whether that was an acknowledgement."""
        prefix = rng.choice(["", "ranged/b/"]) if self.fleet.has_range else ""
        machines = [self.fleet.pick(rng) for _ in range(rng.randint(1, 3))]

        async def write() -> bool:
            return any(await asyncio.gather(*(self._write(machine, prefix) for machine in machines)))

        return self.fleet.run(write())

    @fault(1.5)
    def fail_power(self, rng: random.Random) -> bool:
        server = self.fleet.pick_victim(rng, only_servers=True)
        if not server.process:
            return False
        self._write_until_failure(rng)
        (stopped,) = self._switch_off([server])
        self.count("power failure of one server")
        if rng.random() < 0.7:
            self.fleet.end_fault(stopped)
        return True

    @fault(3)
    def fail_power_everywhere(self, rng: random.Random) -> None:
        """Switch all servers off. A majority has late disks and starts first, so it must have each acknowledged write."""
        fleet, servers = self.fleet, self.fleet.servers
        while fleet.faults and rng.random() < 0.95:
            fleet.end_fault(fleet.faults[0])
        if not fleet.faults:
            fleet.retry(lambda: fleet.call(servers[0], "GET", "/v1/catalog/nodes?consistent"), FAILOVER_SECONDS)
        # A fast leader shows followers that reply too early, and a late one shows that it counts its own write too early.
        leader = fleet.request(servers[0], "GET", "/v1/status/leader", timeout=0.1).body if rng.random() < 0.6 else b""
        late = rng.sample([each for each in servers if f'"{each.address}:'.encode() not in leader], len(servers) // 2 + 1)
        durations = {disk_of(server): disk_of(server).draw_write_seconds for server in late}
        for disk in durations:
            disk.slow(_LATE_SECONDS)
        self._last_writes += self._write_until_failure(rng)
        stopped = self._switch_off(servers)
        for disk, duration in durations.items():
            disk.slow(duration)
        for each in [each for each in stopped if each.machine in late]:
            fleet.end_fault(each)
        fleet.sleep(rng.choice([0, 4, 4]))
        for each in stopped:
            fleet.end_fault(each)

    def on_restore(self, state: Any, called: int, is_certain: bool) -> None:
        self._acknowledged, self._last_writes = [], 0

    def check_history(self) -> None:
        keys = self.fleet.request(self.fleet.servers[0], "GET", "/v1/kv/?keys&consistent")
        assert keys.status in (200, 404), f"list of keys: {keys}"
        lost = set(self._acknowledged) - set(keys.json() or ())
        assert not lost, f"acknowledged writes are lost after a power failure: {sorted(lost)}"
        self.count("write acknowledged just before all servers lost power", self._last_writes)
        self._last_writes = 0
