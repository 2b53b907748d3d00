"""Rejection of commands at a leader whose cluster is short of memory. `memory.py` has the terms and an example.

The rule: the leader rejects a command before the log if its own level, or that of a voter that it needs for a quorum, has reached
the watermark of the command. Followers report their level with their replies to heartbeats. Applying an entry never depends on
memory. Each server also rejects large writes while those that it is already proposing or forwarding could fill its free memory.
"""

from collections.abc import Callable
from typing import Final

from discovery.base.errors import LowMemory, NoLeader
from discovery.model.commands import Command
from discovery.raft.core import Raft
from discovery.raft.quorum import majority
from discovery.state.growth import Watermark, find_watermark, shorten_outputs
from discovery.state.store import StateStore
from discovery.tasks import runtime

from .memory import COPIES_IN_FLIGHT, MemoryMonitor
from .proposals import MAX_BLOCK_BYTES

RESERVED_COMMANDS: Final = 256
"""Number of commands with `Watermark.RESERVE` that a leader accepts while the level stays at or above the last watermark."""


class MemoryAdmission:
    """Level of memory by which the leader of one Raft group admits commands.

    `has_successor` returns whether the leader is about to transfer its leadership to a server with more memory.
    `measure_proposals` returns the bytes of the commands that it has accepted but not applied.
    """

    def __init__(
        self,
        raft: Raft,
        store: StateStore,
        monitor: MemoryMonitor,
        *,
        has_successor: Callable[[], object],
        measure_proposals: Callable[[], int],
    ) -> None:
        self._measure_proposals = measure_proposals
        self._spare_bytes = 0.0
        """Size of the further commands that the leader can have in flight."""
        self._used_reserve = 0
        self._raft = raft
        self._store = store
        self.monitor = monitor
        self._has_successor = has_successor
        self._contact_seconds = raft.options.timings().lease_timeout
        self.percent = 0
        """Highest level among the leader and the voters that it needs for a quorum. Call `update` when a level changes."""

    def update(self) -> None:
        raft = self._raft
        voters = raft.configuration.voters()
        heard_after = runtime.monotonic() - self._contact_seconds
        levels = [
            progress.disk.memory_percent if progress.disk else 0
            for peer, progress in raft.progress.items()
            if peer in voters and progress.last_contact >= heard_after and not progress.is_rebuilding
        ]
        in_flight_bytes = self._measure_proposals()
        self._spare_bytes = self.monitor.free_bytes / COPIES_IN_FLIGHT - in_flight_bytes
        # Many writers at once could otherwise exhaust the memory before the next measurement.
        burst = Watermark.DATA if self._spare_bytes < 0 and in_flight_bytes > MAX_BLOCK_BYTES else 0
        self.percent = max([self.monitor.percent, burst, *sorted(levels)[: majority(len(voters)) - 1]])
        if self.percent < Watermark.LAST:
            self._used_reserve = 0

    def record_proposal(self, size: int) -> None:
        self.monitor.record_write(size)
        self._spare_bytes -= size
        if self._spare_bytes < 0 and self.percent < Watermark.DATA:
            self.update()

    def allows(self, watermark: Watermark) -> bool:
        return self.percent < watermark

    def admit[R](self, command: Command[R], watermark: Watermark | None = None) -> Command[R]:
        """Return the command to propose. `watermark` replaces the one that `find_watermark` would choose.

        Raises `LowMemory`, or `NoLeader` if another server is about to take over and can execute the command.
        """
        if self.allows(Watermark.DATA):
            return command
        watermark = watermark or find_watermark(self._store, command)
        if watermark is Watermark.RESERVE and not self.allows(Watermark.LAST):
            self._used_reserve += 1
            watermark = Watermark.NEVER if self._used_reserve <= RESERVED_COMMANDS else Watermark.LAST
        if not self.allows(watermark):
            raise NoLeader if self._has_successor() else LowMemory(self.percent, watermark)
        return command if self.allows(Watermark.LAST) else shorten_outputs(self._store, command)
