"""Faults of links, processes and data directories. Any number of agents may be unreachable, but only a minority loses data."""

import random
import shutil
import signal
from collections.abc import Callable
from functools import partial

from discovery.storage import wal
from tests.robustness.simulation.fleet.fleet import Fault, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault, operation
from tests.unit.storage.rig import corrupt_file, list_raft_files


class Faults(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._links = fleet.back_end.links
        self._link_faults: dict[Fault, Callable[[], object]] = {}

    @operation(6)
    def end_fault(self, rng: random.Random) -> bool:
        if not self.fleet.faults:
            return False
        self.fleet.end_fault(rng.choice(self.fleet.faults))
        return True

    def _pick_next(self, rng: random.Random) -> Machine:
        """Return the victim of a lasting fault. Often it takes the place of earlier ones, which then have no time to catch up."""
        victim = self.fleet.pick_victim(rng)
        for earlier in [each for each in self.fleet.faults if rng.random() < 0.6]:
            self.fleet.end_fault(earlier)
        return victim

    # --- Links -------------------------------------------------------------------------------------------------------

    @fault(2)
    def cut_links(self, rng: random.Random) -> None:
        self._disturb(rng, "cut", self._links.cut, is_total=True)

    @fault(2)
    def silence_links(self, rng: random.Random) -> None:
        self._disturb(rng, "silent", self._links.silence, is_total=True)

    @fault(2)
    def break_one_way(self, rng: random.Random) -> None:
        name, way = rng.choice(["cut", "silence"]), rng.choice(["outgoing", "incoming"])
        apply = partial(getattr(self._links, name), both_ways=False)
        self._disturb(rng, f"{name} {way}", apply if way == "outgoing" else lambda own, others: apply(others, own))

    @fault(1)
    def slow_links(self, rng: random.Random) -> None:
        seconds = rng.choice([0.02, 0.1, 0.3, 1.5])
        self._disturb(rng, f"slow by {seconds} s", partial(self._links.delay, seconds=seconds))

    @fault(1)
    def partition(self, rng: random.Random) -> None:
        side = rng.sample(self.fleet.machines, len(self.fleet.machines) // 2)
        others = [machine for machine in self.fleet.machines if machine not in side]
        apply = rng.choice([self._links.cut, self._links.silence])
        for machine in side:
            self.separate(machine, others, apply)

    def separate(self, machine: Machine, others: list[Machine], apply: Callable[..., object], *, is_total: bool = False) -> None:
        self._add_link_fault(Fault("separated", machine, self._apply_links, others, is_total), apply)

    def _disturb(self, rng: random.Random, kind: str, apply: Callable[..., object], *, is_total: bool = False) -> None:
        """Disturb the links between one agent and all others, or some of them."""
        machine = self._pick_next(rng)
        peers = rng.sample([each for each in self.fleet.machines if each is not machine], rng.choice([0, 0, 0, 1, 2]))
        self._add_link_fault(Fault(kind, machine, self._apply_links, peers, is_total and not peers), apply)

    def _add_link_fault(self, new: Fault, apply: Callable[..., object]) -> None:
        self._link_faults[new] = lambda: apply(new.machine, new.peers or self.fleet.machines)
        self._link_faults[new]()
        self.fleet.add_fault(new)

    def _apply_links(self) -> None:
        """Set all links anew, because faults overlap."""
        everyone = [*self.fleet.machines, *self.fleet.retired]
        self._links.heal_all()
        self._links.delay(everyone, everyone, 0)
        self._link_faults = {each: apply for each, apply in self._link_faults.items() if each in self.fleet.faults}
        for apply in self._link_faults.values():
            apply()

    def configure(self, machine: Machine) -> None:
        self._apply_links()

    # --- Processes ---------------------------------------------------------------------------------------------------

    @fault(3)
    def kill(self, rng: random.Random) -> None:
        self.fleet.stop(self._pick_next(rng))

    @fault(2)
    def pause(self, rng: random.Random) -> bool:
        machine = self._pick_next(rng)
        if machine not in self.fleet.list_running():
            return False
        self.pause_machine(machine)
        return True

    def pause_machine(self, machine: Machine) -> None:
        machine.signal(signal.SIGSTOP)
        self.fleet.add_fault(Fault("paused", machine, partial(machine.signal, signal.SIGCONT), is_total=True))

    @fault(1.5)
    def restart(self, rng: random.Random) -> None:
        self.fleet.end_fault(self.fleet.stop(rng.choice(self.fleet.machines), rng.choice([signal.SIGKILL, signal.SIGTERM])))

    @fault(0.3)
    def kill_all_servers(self, rng: random.Random) -> None:
        for stopped in [self.fleet.stop(server) for server in self.fleet.servers]:
            self._maybe_start(rng, stopped)

    def _maybe_start(self, rng: random.Random, stopped: Fault) -> None:
        if rng.random() < 0.5:
            self.fleet.end_fault(stopped)

    # --- Data directories --------------------------------------------------------------------------------------------

    @fault(2)
    def lose_log(self, rng: random.Random) -> bool:
        """Delete the log of a server, with or without its snapshots."""
        server = self.fleet.pick_victim(rng, only_servers=True)
        if not self.fleet.try_corrupting(server):
            return False
        stopped, pattern = self.fleet.stop(server), rng.choice(["raft", "raft/raft.db*"])
        self.fleet.note(f"{server} loses {pattern}")
        for path in list(server.data_dir.glob(pattern)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self._maybe_start(rng, stopped)
        return True

    @fault(1.5)
    def lose_data_keep_id(self, rng: random.Random) -> bool:
        return self._lose_data(rng, keeps_id=True)

    @fault(1)
    def lose_data_and_id(self, rng: random.Random) -> bool:
        return self._lose_data(rng, keeps_id=False)

    def _lose_data(self, rng: random.Random, *, keeps_id: bool) -> bool:
        machine = self.fleet.pick_victim(rng)
        if not self.fleet.try_corrupting(machine):
            return False
        self._maybe_start(rng, self.delete_data(machine, keeps_id=keeps_id))
        return True

    def delete_data(self, machine: Machine, *, keeps_id: bool) -> Fault:
        """Stop an agent, and delete its data directory. Return the fault whose end starts it again."""
        stopped = self.fleet.stop(machine)
        self.fleet.note(f"{machine} loses its data directory")
        if machine.data_dir.exists():
            shutil.rmtree(machine.data_dir)
        if not keeps_id:
            machine.config["node_id"] = self.fleet.create_id()
        for part in self.fleet.parts:
            part.on_data_lost(machine)
        return stopped

    @fault(1.5)
    def flip_bit(self, rng: random.Random) -> bool:
        return self._corrupt_file(rng, "flip", rng.random())

    @fault(1)
    def cut_file(self, rng: random.Random) -> bool:
        """Cut off the end of a file, mostly a short one, although the server has acknowledged what it has."""
        return self._corrupt_file(rng, "cut", rng.random() ** 0.1)

    def _corrupt_file(self, rng: random.Random, kind: str, place: float) -> bool:
        """Stop or kill a server, and damage a file of its log or a snapshot."""
        server = self.fleet.pick_victim(rng, only_servers=True)
        if server in self.fleet.have_lost_power or not self.fleet.try_corrupting(server):
            return False
        stopped = self.fleet.stop(server, rng.choice([signal.SIGKILL, signal.SIGTERM]))
        if files := list_raft_files(server.data_dir / "raft"):
            path = rng.choices(files, [each.stat().st_size ** 0.5 for each in files])[0]
            self.fleet.note(f"{server} has a {kind} in {path.name} at {place:.0%}")
            corrupt_file(path, kind, place)
        self._maybe_start(rng, stopped)
        return bool(files)

    @fault(1)
    def tear_tail(self, rng: random.Random) -> bool:
        """Kill a server in the middle of a write, of which only the start reaches the write-ahead log. That is not damage."""
        server = self.fleet.pick_victim(rng, only_servers=True)
        stopped, path = self.fleet.stop(server), server.data_dir / "raft" / "raft.db-wal"
        data = path.read_bytes() if path.exists() else b""
        if len(data) <= wal.HEADER_SIZE:
            return False
        size = wal.FRAME_HEADER_SIZE + int.from_bytes(data[8:12])
        intact = [*(frame.intact for frame in wal._parse_frames(path, data)), False].index(False)
        frame = data[wal.HEADER_SIZE : wal.HEADER_SIZE + 16] + rng.randbytes(size - 16)
        with path.open("r+b") as file:
            file.seek(wal.HEADER_SIZE + intact * size)
            file.write(frame[: rng.randint(1, size)])
        self._maybe_start(rng, stopped)
        return True
