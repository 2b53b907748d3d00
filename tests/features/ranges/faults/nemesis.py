"""Faults of servers, zones, range processes and the network. Most begin when a move of keys does."""

import contextlib
import random
import time
from collections import Counter
from collections.abc import Iterable

import psutil

from tests.framework.agents import Agent
from tests.framework.features.ranges import list_range_processes

from .cluster import ZonedCluster, crash
from .load import RangeLoad
from .reshaping import Reshaper

_MOVE_BEGINS = b"moving keys between groups"
_MAX_CALM_SECONDS = 8.0
_MOVE_SECONDS = 0.1
"""About the time that a small move takes."""
_FAULT_SECONDS = (0.5, 7.0)
"""From less than an election timeout to more than the time for which keys stay frozen."""


class Nemesis:
    """Causes one fault at a time. Each is noted in the logs of all servers."""

    def __init__(self, cluster: ZonedCluster, load: RangeLoad, reshaper: Reshaper) -> None:
        self._cluster, self._load, self._reshaper = cluster, load, reshaper
        self._rng = random.Random(load.seed)
        self.counters: Counter[str] = Counter()

    def cause_fault(self) -> None:
        """Wait for a move or a few seconds, cause a fault, and end it."""
        rng = self._rng
        faults = (
            *(self._kill_range_process, self._kill_server, self._crash_server, self._crash_zone),
            *(self._pause_range_process, self._pause_server, self._pause_host),
            *(self._isolate_server, self._partition_minority, self._drop_outgoing),
        )
        fault, seconds = rng.choice(faults), rng.uniform(*_FAULT_SECONDS)
        main_leader = self._wait_for_move(rng.uniform(_MAX_CALM_SECONDS / 2, _MAX_CALM_SECONDS))
        leaders = [self._cluster.find_server(each["Leader"]) for each in self._reshaper.ranges if each["Leader"]]
        victim = rng.choice([*leaders, *leaders, main_leader or rng.choice(self._cluster.servers)])
        time.sleep(rng.random() * _MOVE_SECONDS)
        for server in self._cluster.servers:
            with server.log_file.open("a") as log:
                print(f"FAULT at {time.strftime('%X')}: {fault.__name__.lstrip('_')} {victim.name} for {seconds:.1f} s", file=log)
        self.counters.update({"faults": 1, "faults at the start of a move": main_leader is not None})
        fault(victim, seconds)

    def _wait_for_move(self, seconds: float) -> Agent | None:
        """Return the main leader as soon as it has started a move. None: it has started none in this time."""
        deadline = time.monotonic() + seconds
        with contextlib.ExitStack() as stack:
            logs = {server: stack.enter_context(server.log_file.open("rb")) for server in self._cluster.servers}
            for log in logs.values():
                log.seek(0, 2)
            while time.monotonic() < deadline:
                if found := next((server for server, log in logs.items() if _MOVE_BEGINS in log.read()), None):
                    return found
                time.sleep(0.01)
        return None

    # --- Kills ---

    def _kill_range_process(self, victim: Agent, _seconds: float) -> None:
        _signal(list_range_processes(victim), "kill")

    def _kill_server(self, victim: Agent, seconds: float) -> None:
        victim.kill()
        time.sleep(seconds)
        victim.start()

    def _crash_server(self, victim: Agent, seconds: float) -> None:
        _crash_for([victim], seconds)

    def _crash_zone(self, victim: Agent, seconds: float) -> None:
        _crash_for(self._cluster.list_zone(victim), seconds)

    # --- Pauses ---

    def _pause_range_process(self, victim: Agent, seconds: float) -> None:
        _pause(list_range_processes(victim), seconds)

    def _pause_server(self, victim: Agent, seconds: float) -> None:
        _pause([_find_process(victim)], seconds)

    def _pause_host(self, victim: Agent, seconds: float) -> None:
        _pause([_find_process(victim), *list_range_processes(victim)], seconds)

    # --- Partitions ---

    def _partition(self, servers: list[Agent], others: list[Agent], *, both_ways: bool = True) -> None:
        host_of = self._cluster.agents.index
        targets = [host_of(each) for each in others if each not in servers]
        self._cluster.network.partition(list(map(host_of, servers)), targets, both_ways=both_ways)

    def _heal_after(self, seconds: float) -> None:
        time.sleep(seconds)
        self._cluster.network.heal()

    def _isolate_server(self, victim: Agent, seconds: float) -> None:
        self._partition([victim], self._cluster.agents)
        self._load.read_without_quorum(victim)
        self._heal_after(seconds / 2)

    def _partition_minority(self, victim: Agent, seconds: float) -> None:
        """Separate two servers from the others. They may have the majority of a range. The client agent reaches all."""
        servers = self._cluster.servers
        self._partition([victim, self._rng.choice([each for each in servers if each is not victim])], servers)
        self._heal_after(seconds)

    def _drop_outgoing(self, victim: Agent, seconds: float) -> None:
        self._partition([victim], self._cluster.agents, both_ways=False)
        self._heal_after(seconds)


def _find_process(server: Agent) -> psutil.Process:
    assert server.process is not None
    return psutil.Process(server.process.pid)


def _signal(processes: Iterable[psutil.Process], method: str) -> None:
    for process in processes:
        # A range process ends with its last replica.
        with contextlib.suppress(psutil.NoSuchProcess):
            getattr(process, method)()


def _pause(processes: list[psutil.Process], seconds: float) -> None:
    try:
        _signal(processes, "suspend")
        time.sleep(seconds)
    finally:
        _signal(processes, "resume")


def _crash_for(servers: list[Agent], seconds: float) -> None:
    for server in servers:
        crash(server)
    time.sleep(seconds)
    for server in servers:
        server.start()
