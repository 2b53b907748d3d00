"""Signals to a real process. `tests/agents/disks/test_virtual_disk_faults.py` has more cases in virtual time."""

import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from discovery.storage.files import LOG_FILE, SNAPSHOTS
from tests.framework.agents import START_SECONDS, Agent
from tests.framework.waiting import until


@pytest.mark.long
@pytest.mark.processes("signals")
def test_signal_ends_a_process_whose_start_is_blocked_in_a_thread(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap")
    snapshot = agent.data_dir / "raft" / SNAPSHOTS / "1-1.snapshot"
    snapshot.parent.mkdir(parents=True)
    # To open a pipe without a writer blocks, as a hanging network disk does.
    os.mkfifo(snapshot)
    with ExitStack() as stack:
        stack.callback(agent.start().kill)
        until((agent.data_dir / "raft" / LOG_FILE).exists, "the server to open its log", START_SECONDS)
        agent.signal(signal.SIGTERM)
        assert agent.wait(START_SECONDS) == 1
    assert "exiting before the start has finished" in agent.log()
