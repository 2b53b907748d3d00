"""Notifications that systemd receives from an agent. Source: sd_notify(3)."""

import re
import signal
import socket
import uuid
from pathlib import Path

import pytest

from discovery.daemon.agent import SystemdNotifier
from tests.framework.agents import Agent
from tests.framework.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.processes("other programs")


def expect_reload(systemd: socket.socket) -> None:
    assert re.fullmatch(rb"RELOADING=1\nMONOTONIC_USEC=\d+", systemd.recv(100))
    assert systemd.recv(100) == b"READY=1"


def test_server_without_leader_reports_start_reloads_and_stop(tmp_path: Path) -> None:
    config = tmp_path / "agent.hcl"
    config.write_text("server = true")
    name = uuid.uuid4()
    agent = Agent(tmp_path, "unit", f"-config-file={config}")
    agent.prefix = ["env", f"NOTIFY_SOCKET=@{name}"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        systemd.settimeout(TIMEOUT_SECONDS)
        try:
            agent.start()
            assert systemd.recv(100) == b"READY=1"
            agent.http("PUT", "/v1/agent/reload")
            expect_reload(systemd)
            config.write_text("invalid {")
            agent.signal(signal.SIGHUP)
            expect_reload(systemd)
            agent.signal(signal.SIGTERM)
            assert systemd.recv(100) == b"STOPPING=1"
            assert agent.wait() == 0
        finally:
            agent.kill()


def test_reload_during_start_or_stop_is_not_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("notify")
        systemd.setblocking(False)
        notifier = SystemdNotifier()
        with notifier.report_reload():
            notifier.report_ready()
            notifier.report_stopping()
        assert [systemd.recv(100), systemd.recv(100)] == [b"READY=1", b"STOPPING=1"]
        with pytest.raises(BlockingIOError):
            systemd.recv(100)


def test_missing_socket_is_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "/missing/notify")
    SystemdNotifier().report_ready()
    assert "cannot notify systemd" in caplog.text
