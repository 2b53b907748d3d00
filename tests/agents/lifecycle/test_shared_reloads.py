"""At most one reload runs and one waits."""

import os
import signal
from pathlib import Path

import pytest

from tests.framework.agents import background, run_agent
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("signals")


@pytest.mark.parametrize(("text", "status"), [('service { name = "new" }', 200), ("invalid {", 500)])
def test_callers_share_one_reload_that_reads_the_latest_files(tmp_path: Path, text: str, status: int) -> None:
    file = tmp_path / "agent.hcl"
    file.touch()
    with run_agent(tmp_path, "node", "-dev", f"-config-file={file}") as agent, background() as executor:
        # A named pipe keeps the first reload running until it is closed.
        file.unlink()
        os.mkfifo(file)
        agent.signal(signal.SIGHUP)
        with file.open("w"):
            file.unlink()
            file.write_text(text)
            for number in range(2, 8):
                agent.signal(signal.SIGHUP)
                until(lambda number=number: agent.log().count("signal=hangup") == number, "the signal")
            caller = executor.submit(agent.status_of, "PUT", "/v1/agent/reload")
        assert caller.result()[0] == status

        def count_reloads() -> int:
            return agent.log().count("configuration reloaded") + agent.log().count("configuration not reloaded")

        # A thread writes the log. The request may have arrived too late to share the second reload.
        until(lambda: count_reloads() >= 2, "both reloads in the log")
        assert count_reloads() <= 3
        assert ("new" in agent.http("GET", "/v1/agent/services")) == (status == 200)
