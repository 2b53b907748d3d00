"""Code that runs in a child process of the agent: it sets up priority, signals and logging, and ends the process."""

import asyncio
import logging
import os
import signal
import socket
import sys
import traceback
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import msgspec
import uvloop

from discovery.tasks import report_failure, supervise
from discovery.tasks.event_loop import EventLoop

from ..process_control import end_with_parent
from .channel import Channel, LogLine

NICENESS: Final = 3
"""Nice value of a child process, which halves its share of a busy CPU.

With a higher value, a child would hardly run on a machine whose services use all CPUs.
"""
OOM_SCORE_ADJUSTMENT: Final = 800
_BLOCKED_SECONDS: Final = 60
"""Maximum time for which a child's event loop may be blocked. After this time, the kernel ends the child."""


def run_child(serve: Callable[[Channel, Sequence[socket.socket]], Awaitable[None]]) -> NoReturn:
    """Run `serve` with the channel to the agent and the inherited sockets, and then end the process.

    `serve` must return when the channel closes.
    """
    # A signal to all our processes is meant for the agent, which ends its children itself.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    # A child that does not run cannot notice that its channel has closed, and would keep the ports from the next agent.
    end_with_parent()
    os.nice(NICENESS)
    # Only Linux has this file. If memory runs out, the kernel then ends this process and not the agent.
    with suppress(OSError):
        score = Path("/proc/self/oom_score_adj")
        score.write_text(str(min(1000, max(OOM_SCORE_ADJUSTMENT, int(score.read_text()) + 1))))
    _log_to_agent()
    uvloop.run(_run(serve), loop_factory=EventLoop)


async def _run(serve: Callable[[Channel, Sequence[socket.socket]], Awaitable[None]]) -> NoReturn:
    status = 1
    try:
        supervise(count=lambda: None, stop_agent=end_process)
        _postpone_alarm()
        end, *sockets = (socket.socket(fileno=int(descriptor)) for descriptor in sys.argv[1:])
        await serve(await Channel.open(end), sockets)
        status = 0
    except Exception as error:
        report_failure("child process failed", error)
    finally:
        end_process(status)


def end_process(status: int = 1) -> NoReturn:
    """End this process at once. A normal exit would wait for all threads."""
    os._exit(status)


def _postpone_alarm() -> None:
    signal.alarm(_BLOCKED_SECONDS)
    asyncio.get_running_loop().call_later(1, _postpone_alarm)


def _log_to_agent() -> None:
    """Send our own log to the agent. Drop that of libraries, which may quote the data of clients."""
    logging.getLogger().addHandler(logging.NullHandler())
    logging.captureWarnings(True)
    handler = logging.StreamHandler()
    handler.setFormatter(_LineFormatter())
    own = logging.getLogger("discovery")
    own.addHandler(handler)
    own.setLevel(logging.INFO)


class _LineFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        values = {name: str(value) for name, value in getattr(record, "fields", {}).items()}
        if record.exc_info and (error := record.exc_info[1]):
            # The text of an exception may quote the data of a client.
            frames = traceback.extract_tb(error.__traceback__)[-20:]
            values["error"] = type(error).__name__
            values["traceback"] = ", ".join(f"{frame.filename}:{frame.lineno} {frame.name}" for frame in frames)
        return msgspec.json.encode(LogLine(record.name, record.levelno, record.getMessage(), values)).decode()
