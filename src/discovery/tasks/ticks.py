"""Timers that share the wake-ups of the process.

For an agent that mostly waits, waking up costs more than the work that follows: the kernel has to schedule the process, and the
caches of the CPU are cold. So a timer that needs no precision is due at a tick, which is a multiple of a period on the
clock of the event loop. All timers of one tick run in one wake-up.

For example, 100 checks with an interval of one second are due at 100 different moments. With a period of 0.1 s, the process
wakes up ten times a second, and runs ten checks each time.

The clock of the event loop counts from the boot of the machine, so the machines of a fleet have different ticks.
"""

import asyncio
import math
from typing import Final

IDLE_TICK_SECONDS: Final = 1.0
"""Period of the timers that run even if the agent has nothing to do.

Longer periods must be multiples of it, so that their timers share the same wake-ups.
"""
_TOLERANCE_SECONDS: Final = 0.002
"""Distance within which a time counts as being at a tick. The timers of uvloop may be early by a fraction of a millisecond."""


def round_up_to_tick(time: float, period_seconds: float) -> float:
    """Return `time` if it is at a tick, and otherwise the next tick. `time` is a value of `loop.time()`."""
    return math.ceil((time - _TOLERANCE_SECONDS) / period_seconds) * period_seconds


def find_next_tick(now: float, period_seconds: float = IDLE_TICK_SECONDS) -> float:
    """Return the first tick after `now`, which is a value of `loop.time()`."""
    return (math.floor((now + _TOLERANCE_SECONDS) / period_seconds) + 1) * period_seconds


async def sleep_until_tick(period_seconds: float = IDLE_TICK_SECONDS) -> None:
    """Sleep until the next tick. In a loop, the first sleep may be shorter than the period."""
    now = asyncio.get_running_loop().time()
    await asyncio.sleep(find_next_tick(now, period_seconds) - now)
