"""`discovery.testing`, used as another project uses it."""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest
from dnslib import DNSRecord

from discovery.testing import ApiError, StartFailed, run_agent
from tests.framework.paths import ROOT
from tests.framework.waiting import until


@pytest.fixture(autouse=True)
def _use_own_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)


def is_open(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def test_simultaneous_agents_are_ready_and_independent() -> None:
    with run_agent() as first, run_agent() as second:
        assert second.request("PUT", "/v1/session/create")["ID"]
        assert set(first.ports).isdisjoint(second.ports)
        assert first.request("GET", "/v1/session/list") == []
        response = DNSRecord.question("consul.service.consul", "SRV").send(first.host, first.ports.dns, timeout=30)
        assert DNSRecord.parse(response).rr[0].rdata.port == first.ports.server


def test_client_agent_joins_and_both_log_no_error() -> None:
    with run_agent({"service": {"name": "web"}}) as server:
        config = {"server": False, "retry_join": [f"{server.host}:{server.ports.serf_lan}"], "service": {"name": "web"}}
        with run_agent(config) as client:
            assert len(client.request("GET", "/v1/catalog/service/web")) == 2
            assert "[ERROR]" not in server.read_log() + client.read_log()


def test_exception_in_block_stops_agent_and_removes_files(tmp_path: Path) -> None:
    with pytest.raises(ApiError, match="404"), run_agent() as agent:
        agent.request("GET", "/v1/kv/absent")
    assert not is_open(agent.ports.http)
    assert not any(tmp_path.iterdir())


def test_killed_test_process_leaves_no_agent_or_files(tmp_path: Path) -> None:
    script = "from discovery.testing import run_agent\nwith run_agent() as agent: print(agent.ports.http, flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as test:
        assert test.stdout is not None
        port = int(test.stdout.readline())
        assert any(tmp_path.iterdir())
        os.killpg(test.pid, signal.SIGKILL)
    until(lambda: not any(tmp_path.iterdir()), "the removal of the files")
    assert not is_open(port)


def test_invalid_configuration_fails_with_output_of_agent(tmp_path: Path) -> None:
    with pytest.raises(StartFailed, match=r"(?s)exited.*no_such_key"), run_agent({"no_such_key": 1}):
        pass
    assert not any(tmp_path.iterdir())


def test_start_timeout_removes_files(tmp_path: Path) -> None:
    with pytest.raises(StartFailed, match="not ready within"), run_agent({"server": False}, timeout_seconds=0.1):
        pass
    assert not any(tmp_path.iterdir())


def test_documented_examples_pass_with_plugin_of_entry_point(tmp_path: Path) -> None:
    section = (ROOT / "docs/guides/python.md").read_text().split("\n## Test with pytest\n")[1].split("\n## ")[0]
    examples = re.findall(r"(?s)```python\n(.*?)```", section)
    (tmp_path / "test_examples.py").write_text("\n".join(examples))
    plugin = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"]["discovery"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", plugin]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert (result.returncode, f"{len(examples)} passed" in result.stdout) == (0, True), result.stdout + result.stderr
