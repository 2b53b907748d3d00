"""Measurements of a gossip pool of real processes on loopback with LAN timing.

They include the time until all members see each other, the time until crashes are known, and the network traffic.
`tests/unit/membership/live_gossip.py` runs them, and fails if a result exceeds its limit.
"""

import asyncio
import signal
import time
from contextlib import AsyncExitStack
from typing import Any

from .pools import MemberProcess

HOST = "127.0.25"
MAX_CONVERGENCE_SECONDS = 10.0
MAX_CRASH_DETECTION_SECONDS = 10.0
_SETTLE_SECONDS = 65.0
_MEASUREMENT_SECONDS = 60.0


class LivePool:
    """Pool with one process and one address for each member."""

    def __init__(self, stack: AsyncExitStack, size: int, port: int) -> None:
        self._stack = stack
        self._size = size
        self._port = port
        self.members: dict[str, MemberProcess] = {}

    async def start(self) -> float:
        """Start all members at the same time. Return the seconds until all of them see each other.

        Each member only knows the address of the first one.
        """
        first = f"{HOST}.1:{self._port}"
        options = [self._options(number, [first] if number > 1 else []) for number in range(1, self._size + 1)]
        started = await asyncio.gather(*(self._stack.enter_async_context(MemberProcess.run(**one)) for one in options))
        self.members = {one["name"]: member for one, member in zip(options, started, strict=True)}
        started_at = time.monotonic()
        for member in started:
            await member.send_command("go")
        for member in started:
            for name in self.members:
                await member.wait_for("MemberJoined", name)
        return time.monotonic() - started_at

    def _options(self, number: int, join: list[str]) -> dict[str, Any]:
        tags = {"role": "node", "dc": "dc1", "segment": "", "vsn": "2", "vsn_min": "2", "vsn_max": "3", "build": "1.8.7:"}
        return {
            "name": f"m{number}", "bind_address": f"{HOST}.{number}", "port": self._port, "timing": "LAN", "tags": tags,
            "join": join, "wait": True,
        }  # fmt: skip

    async def bytes_per_second(self) -> tuple[float, float]:
        """Return the average bytes per second that a member of an idle pool sends in packets and in push/pulls."""
        await asyncio.sleep(_SETTLE_SECONDS)
        before = await self._sent()
        await asyncio.sleep(_MEASUREMENT_SECONDS)
        packets, streams = (after - earlier for after, earlier in zip(await self._sent(), before, strict=True))
        return packets / _MEASUREMENT_SECONDS / len(self.members), streams / _MEASUREMENT_SECONDS / len(self.members)

    async def _sent(self) -> tuple[float, float]:
        packets = streams = 0.0
        for member in self.members.values():
            await member.send_command("sent")
            _, in_packets, in_streams = await member.wait_for_new_line("sent")
            packets += in_packets
            streams += in_streams
        return packets, streams

    async def kill(self, count: int) -> float:
        """Kill the last `count` members. Return the seconds until all other members know it."""
        names = list(self.members)[-count:]
        victims = [self.members.pop(name) for name in names]
        started_at = time.monotonic()
        await asyncio.gather(*(victim.signal(signal.SIGKILL) for victim in victims))
        for member in self.members.values():
            for name in names:
                await member.wait_for("MemberFailed", name)
        return time.monotonic() - started_at

    async def pause(self, seconds: float) -> tuple[int, int]:
        """Stop one member for a time. Return the number of suspicions and of reported failures."""
        paused = next(iter(self.members.values()))
        others = [member for member in self.members.values() if member is not paused]
        suspicions = await self._count(others, "suspect messages")
        failures = await self._failures()
        await paused.signal(signal.SIGSTOP)
        await asyncio.sleep(seconds)
        await paused.signal(signal.SIGCONT)
        await asyncio.sleep(3 * seconds)
        suspected = await self._count(others, "suspect messages") - suspicions
        return suspected, await self._failures() - failures

    async def _count(self, members: list[MemberProcess], counter: str) -> int:
        total = 0
        for member in members:
            await member.send_command("counters")
            total += (await member.wait_for_new_line("counters"))[1].get(counter, 0)
        return total

    async def _failures(self) -> int:
        """Return the number of failures that the members have reported."""
        total = 0
        for member in self.members.values():
            await member.send_command("members")
            await member.wait_for_new_line("members")
            total += sum(line[0] == "MemberFailed" for line in member.output)
        return total


async def run(size: int, port: int) -> dict[str, float]:
    """Return the results for one pool. Raises `AssertionError` if one exceeds its limit."""
    async with AsyncExitStack() as stack:
        pool = LivePool(stack, size, port)
        convergence_seconds = await pool.start()
        packets, streams = await pool.bytes_per_second()
        suspected, failed = await pool.pause(5.0)
        detection_seconds = await pool.kill(size // 6)
    results = {
        "members": size,
        "time until all members see each other, s": round(convergence_seconds, 1),
        "bytes/s per member in packets": round(packets),
        "bytes/s per member in push/pulls": round(streams),
        "suspicions while one member is paused for 5 s": suspected,
        "failures reported because of the pause": failed,
        f"{size // 6} simultaneous crashes known to all, s": round(detection_seconds, 1),
    }
    assert convergence_seconds <= MAX_CONVERGENCE_SECONDS, results
    assert failed == 0, results
    assert suspected > 0, results
    assert detection_seconds <= MAX_CRASH_DETECTION_SECONDS, results
    return results
