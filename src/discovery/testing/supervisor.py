"""Script that cleans up after a test agent, even if the test process is killed.

Its arguments are the ID of the test process, the temporary directory, and the command of the agent. It imports few modules,
because each import delays the start of the agent.
"""

import os
import signal
import sys
import time

_POLL_SECONDS = 0.02
_STOP_SECONDS = 5.0


def supervise(parent: int, command: list[str]) -> None:
    """Run `command` until it exits, `parent` exits, or this process receives a signal to stop."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
    agent = os.posix_spawn(command[0], command, os.environ, setsigmask=())
    while not _has_exited(agent):
        if os.getppid() != parent or signal.sigpending():
            _stop(agent)
            return
        time.sleep(_POLL_SECONDS)


def _stop(agent: int) -> None:
    """Send SIGTERM, so that the agent can end its script checks. Kill the agent if it still runs after `_STOP_SECONDS`."""
    os.kill(agent, signal.SIGTERM)
    deadline = time.monotonic() + _STOP_SECONDS
    while not _has_exited(agent):
        if time.monotonic() > deadline:
            os.kill(agent, signal.SIGKILL)
        time.sleep(_POLL_SECONDS)


def _has_exited(agent: int) -> bool:
    return os.waitpid(agent, os.WNOHANG)[0] != 0


if __name__ == "__main__":
    try:
        supervise(int(sys.argv[1]), sys.argv[3:])
    finally:
        import shutil

        shutil.rmtree(sys.argv[2])
