"""Keys of logs and metrics, as their collectors see them."""

import json
import signal
import sys
from pathlib import Path

import pytest

from tests.framework.agents import Agent, current_back_end, run_agent
from tests.framework.waiting import until


def read_messages(agent: Agent) -> str:
    """Assert that each line of both streams is a JSON log line, and return the messages."""
    lines = [json.loads(line) for line in agent.log().splitlines()]
    assert all({"@level", "@message", "@module", "@timestamp"} <= line.keys() for line in lines)
    return "\n".join(line["@message"] for line in lines)


@pytest.mark.effect_of("log_json")
@pytest.mark.processes("signals")
def test_each_line_is_json_from_start_to_exit(tmp_path: Path) -> None:
    file = tmp_path / "agent.hcl"
    file.write_text("log_json = true protocol = 3")
    agent = Agent(tmp_path, "n1", "-dev", f"-config-file={file}")
    # At its exit, the interpreter prints the traceback of this function.
    fault = "import atexit; atexit.register(lambda: 1 / 0)"
    agent.program = [sys.executable, "-c", f"{fault}; from discovery.__main__ import main; raise SystemExit(main())"]
    try:
        agent.start().ready().signal(signal.SIGUSR1)
        until(lambda: "# TYPE" in agent.log(), "the metrics")
        file.write_text("misspelt = 1")
        assert agent.status_of("PUT", "/v1/agent/reload")[0] == 500
        agent.signal(signal.SIGTERM)
        agent.wait()
    finally:
        agent.kill()
    messages = read_messages(agent)
    for text in ("Node name: 'n1'", "protocol has no effect", "configuration not reloaded", "Exit code", "ZeroDivisionError"):
        assert text in messages


@pytest.mark.processes("crashes")
@pytest.mark.parametrize("flag", ["-log-file", "-pid-file"])
def test_error_at_the_start_is_json(tmp_path: Path, flag: str) -> None:
    agent = Agent(tmp_path, "n1", "-dev", "-log-json", f"{flag}={tmp_path}/missing/file")
    assert agent.start().wait() == 1
    assert f"{tmp_path}/missing" in read_messages(agent)


@pytest.mark.effect_of("log_file", "log_rotate_bytes", "log_rotate_max_files")
def test_log_file_is_rotated_by_size(tmp_path: Path) -> None:
    with run_agent(tmp_path, "n1", "-dev", f"-log-file={tmp_path}/rotated.log", "-log-rotate-bytes=1", "-log-rotate-max-files=2"):
        until(lambda: [len(file.read_text().splitlines()) for file in tmp_path.glob("rotated*")] == [1] * 3, "three short files")


@pytest.mark.effect_of("log_rotate_duration")
def test_log_file_is_rotated_by_age(tmp_path: Path) -> None:
    with run_agent(tmp_path, "n1", "-dev", f"-log-file={tmp_path}/rotated.log", "-log-rotate-duration=2s") as agent:
        current_back_end().sleep(2)
        agent.http("PUT", "/v1/agent/reload")
        assert len(list(tmp_path.glob("rotated*"))) > 1


@pytest.mark.effect_of(
    *(
        f"telemetry.{name}"
        for name in ("metrics_prefix", "disable_hostname", "prometheus_retention_time", "filter_default", "prefix_filter")
    )
)
def test_names_and_filter_apply_to_both_formats_of_metrics(tmp_path: Path) -> None:
    settings = """telemetry {
        metrics_prefix = "shop" disable_hostname = true prometheus_retention_time = "1m"
        filter_default = false prefix_filter = ["+shop.raft.last_index"]
    }"""
    with run_agent(tmp_path, "n1", "-dev", f"-hcl={settings}") as agent:
        assert [gauge["Name"] for gauge in agent.http("GET", "/v1/agent/metrics")["Gauges"]] == ["shop.raft.last_index"]
        lines = agent.http("GET", "/v1/agent/metrics?format=prometheus").splitlines()
        assert [line.split()[0] for line in lines if line.startswith((b"shop", b"consul"))] == [b"shop_raft_last_index"]
