"""Helpers for tests of gossip pools on real sockets: pools, events, and members in separate processes."""

import asyncio
import json
import logging
import random
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any

from msgspec.structs import replace

from discovery.gossip.events import ClaimRefuted, Event, KeyringChanged, Member, MemberJoined, MemberStatus, UserEvent
from discovery.gossip.timing import LOCAL
from discovery.membership.pool import GossipPool, PoolOptions
from discovery.telemetry import Metrics

TIMEOUT_SECONDS = 60.0
WITHOUT_PERIODIC_PUSH_PULL = replace(LOCAL, push_pull_interval=1e9)
"""Timing for a pool that must see Serf or Consul leave.

While Serf leaves, its push/pull lists it as alive at the Lamport time of its leave intent. A member that gets this first, whether
it is ours or Serf's, ignores the intent and reports a failure.
"""


class RecordingPool:
    """Gossip pool that records its events. `wait_for` returns the first event that matches."""

    def __init__(self, options: PoolOptions, metrics: Metrics | None = None) -> None:
        self.events: list[Event] = []
        self._changed = asyncio.Event()
        self.gossip = GossipPool(
            options,
            on_event=self._on_event,
            rng=random.SystemRandom(),
            log=logging.getLogger(options.name),
            metrics=metrics,
        )

    def _on_event(self, event: Event) -> None:
        self.events.append(event)
        self._changed.set()

    async def wait_for(self, accept: Callable[[Event], bool]) -> Event:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                for event in self.events:
                    if accept(event):
                        return event
                self._changed.clear()
                await self._changed.wait()

    async def wait_for_event_about(self, kind: type, name: str) -> Member:
        event = await self.wait_for(lambda event: isinstance(event, kind) and member_of(event).name == name)
        return member_of(event)

    @property
    def address(self) -> str:
        me = self.gossip.local_member()
        return f"[{me.address}]:{me.port}" if ":" in me.address else f"{me.address}:{me.port}"

    def statuses(self) -> dict[str, MemberStatus]:
        return {member.name: member.status for member in self.gossip.members()}


def member_of(event: Event) -> Member:
    assert not isinstance(event, UserEvent | KeyringChanged | ClaimRefuted), f"event has no member: {event}"
    return event.member


class PoolFactory:
    """Factory for pools, which stops them at the end of the test."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack

    async def start(self, name: str, *, metrics: Metrics | None = None, **changes: Any) -> RecordingPool:
        options = PoolOptions(
            name=name, bind_address="127.0.0.1", port=0, timing=LOCAL, leave_propagate_delay=0.2, merge_check=lambda _: None
        )
        pool = RecordingPool(replace(options, **changes), metrics)
        await pool.gossip.start()
        self._stack.push_async_callback(pool.gossip.stop)
        return pool

    async def start_joined(self, *names: str, **changes: Any) -> list[RecordingPool]:
        pools = [await self.start(name, **changes) for name in names]
        for pool in pools[1:]:
            assert await pool.gossip.join([pools[0].address]) == 1
        for pool in pools:
            for name in names:
                await pool.wait_for_event_about(MemberJoined, name)
        return pools


class MemberProcess:
    """Member of a pool in its own process (see `pool_process`). `output` contains its recorded lines."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.output: list[list[Any]] = []

    @classmethod
    @asynccontextmanager
    async def run(cls, **options: Any) -> AsyncIterator[MemberProcess]:
        """Start the process and wait until it has joined. Kill it at the end if it is still running."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.unit.membership.pool_process", json.dumps(options),
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, env={"PYTHONPATH": ":".join(sys.path)},
        )  # fmt: skip
        member = cls(process)
        try:
            await member.wait_for("ready")
            yield member
        finally:
            await member.signal(signal.SIGKILL)

    async def wait_for(self, *values: Any) -> list[Any]:
        """Return the first recorded or new line that begins with these values."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                for line in self.output:
                    if line[: len(values)] == list(values):
                        return line
                assert self._process.stdout is not None
                text = await self._process.stdout.readline()
                assert text, f"process ended after {self.output[-3:]}"
                self.output.append(json.loads(text))

    async def wait_for_new_line(self, *values: Any) -> list[Any]:
        """Like `wait_for`, but ignore recorded lines."""
        self.output = [line for line in self.output if line[: len(values)] != list(values)]
        return await self.wait_for(*values)

    async def send_command(self, *command: Any) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(command).encode() + b"\n")
        await self._process.stdin.drain()

    async def signal(self, number: int) -> None:
        """Send a signal, and wait for the end of the process if the signal ends it."""
        with suppress(ProcessLookupError):
            self._process.send_signal(number)
        if number in (signal.SIGKILL, signal.SIGTERM):
            await self._process.wait()
