"""Start of the program when Linux's interfaces are hidden, as on macOS and Windows."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.network import can_create_namespaces
from tests.framework.waiting import until

RUN_PROGRAM = "import runpy; runpy.run_module('discovery', run_name='__main__')"
AS_MACOS = """
import os, select, socket, sys, sysconfig, time, urllib.request, uvloop
# These modules would look for files of macOS if they were loaded later.
import ctypes; sysconfig.get_config_vars()
sys.platform = "darwin"
for module, names in {
    socket: "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK TCP_CORK TCP_DEFER_ACCEPT TCP_INFO SO_PEERCRED SO_BINDTODEVICE "
            "IPV6_RECVPKTINFO SOCK_NONBLOCK SOCK_CLOEXEC MSG_MORE AF_NETLINK",
    os: "memfd_create fdatasync posix_fallocate posix_fadvise sched_getaffinity pidfd_open pipe2 eventfd O_TMPFILE O_DIRECT",
    select: "epoll",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count
"""
AS_WINDOWS = """
import signal, sys
sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "uvloop"]))
del signal.SIGHUP, signal.SIGUSR1, signal.SIGPIPE, signal.SIGKILL, signal.pthread_sigmask
"""


@pytest.mark.parametrize("mode", ["-dev", "-server -bootstrap"])
def test_agent_runs_without_proc_and_linux_socket_options(mode: str, tmp_path: Path) -> None:
    if not can_create_namespaces():
        pytest.skip("namespaces are not available")
    agent = Agent(tmp_path, "mac", *mode.split(), "-enable-script-checks", '-hcl=telemetry { prometheus_retention_time = "1m" }')
    agent.prefix = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh"]
    agent.program = [sys.executable, "-c", AS_MACOS + RUN_PROGRAM]
    try:
        assert agent.start().ready().put("greeting", b"hello")
        check = {"Args": ["test", "!", "-e", "/proc/self"], "Interval": "1s"}
        agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": check})
        until(lambda: agent.dns("web.service.consul").rr, "a healthy instance")
        gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
        assert any(gauge["Name"].endswith("runtime.sys_bytes") and gauge["Value"] > 0 for gauge in gauges)
        for path in ("agent/metrics?format=prometheus", "agent/self", "agent/host", "snapshot"):
            assert agent.http("GET", f"/v1/{path}")
        agent.signal(signal.SIGTERM)
        agent.wait()
        assert "Traceback" not in agent.log()
    finally:
        agent.kill()


def test_interfaces_are_found_on_linux_without_proc() -> None:
    if not can_create_namespaces():
        pytest.skip("namespaces are not available")
    program = "from discovery.config.address_templates.interfaces import *; "
    program += "print([str(one.address) for one in list_interfaces() if one.loopback])"
    command = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh", sys.executable, "-c", program]
    assert "127.0.0.1" in subprocess.run(command, capture_output=True, text=True, check=True).stdout


def test_start_on_windows_ends_with_one_sentence() -> None:
    command = [sys.executable, "-c", AS_WINDOWS + RUN_PROGRAM, "agent", "-dev"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "discovery does not run on Windows; use WSL 2 or a Linux container instead.\n"
