"""Signals to a real process. `tests/cluster/test_virtual_disks.py` has more cases in virtual time."""

import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from discovery.storage.files import LOG_FILE
from tests.cluster.agents import START_SECONDS, Agent, until


@pytest.mark.long
def test_signal_ends_a_process_whose_start_is_blocked_in_a_thread(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap")
    log = agent.data_dir / "raft" / LOG_FILE
    log.parent.mkdir(parents=True)
    # To open a pipe without a writer blocks, as a hanging network disk does.
    os.mkfifo(log)
    with ExitStack() as stack:
        stack.callback(log.unlink)
        stack.callback(agent.start().kill)
        until(log.with_name(f"{LOG_FILE}.lock").exists, "the server to open its log", START_SECONDS)
        agent.signal(signal.SIGTERM)
        assert agent.wait(START_SECONDS) == 1
    assert "exiting before the start has finished" in agent.log()
