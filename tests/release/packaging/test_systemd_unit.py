"""The limits of the systemd unit. These tests compare the limits with the system calls of a server, without running the unit."""

import json
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.framework.certificates import Ca
from tests.framework.features.ranges import RangeCluster
from tests.framework.features.sql.agents import SQL_PORT, SqlAgent
from tests.framework.installed_programs import needs
from tests.framework.paths import ROOT
from tests.framework.waiting import until

from .debian_root import run

UNIT_FILE = ROOT / "packaging/discovery.service"
UNIT = dict(re.findall(r"(?m)^(\w+)=(.*)$", UNIT_FILE.read_text()))
PROGRAM = [sys.executable, "-B", "-m", "discovery"]
LOOPBACK_TEMPLATE = '{{ GetAllInterfaces | include "network" "127.0.0.0/8" | limit 1 | attr "address" }}'
WRITE = re.compile(r'(?m)^\d+ +(?:openat(?=.*O_(?:WRONLY|RDWR))|mkdir|mkdirat)\((?:\w+, )?"([^"]*)"')
KNOWN_TO_SYSTEMD_239 = """
    After CapabilityBoundingSet Description Documentation EnvironmentFile ExecReload ExecStart Group KillMode LimitCORE
    LimitNOFILE LockPersonality LogsDirectory LogsDirectoryMode NoNewPrivileges PrivateDevices PrivateTmp ProtectControlGroups
    ProtectHome ProtectKernelModules ProtectKernelTunables ProtectSystem Restart RestartSec RestrictAddressFamilies
    RestrictNamespaces RestrictRealtime RuntimeDirectory RuntimeDirectoryPreserve StartLimitIntervalSec StateDirectory
    StateDirectoryMode SystemCallArchitectures SystemCallErrorNumber SystemCallFilter TasksMax TimeoutStartSec TimeoutStopSec
    Type UMask User WantedBy Wants
"""
IGNORED_BY_SYSTEMD_239 = "OOMPolicy ProtectClock ProtectHostname ProtectKernelLogs RestartKillSignal RestrictSUIDSGID"
"""Directives that the agent can run without. `steps.sh` replaces RestartKillSignal in an upgrade."""

pytestmark = needs("systemd-analyze")


def test_unit_needs_no_directive_newer_than_rhel_8() -> None:
    assert UNIT.keys() - KNOWN_TO_SYSTEMD_239.split() == set(IGNORED_BY_SYSTEMD_239.split())


@pytest.mark.parametrize(
    ("shown", "is_debian", "changes"),
    [("", False, ["kill", "restart"]), ("RestartKillSignal=12", False, ["restart"]), ("", True, ["restart"])],
    ids=["RHEL 8", "RHEL 9", "Debian 10"],
)
def test_upgrade_signals_the_agent_only_on_rhel_8(tmp_path: Path, shown: str, is_debian: bool, changes: list[str]) -> None:
    for name in ("systemctl", "deb-systemd-invoke") if is_debian else ("systemctl",):
        # A failed signal must not prevent the restart.
        script = f'#!/bin/sh\ncase $1 in show) echo {shown} ;; kill) echo "$1"; exit 1 ;; restart) echo "$1" ;; esac'
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    upgrade = '. "$0"; PATH=$1; has_systemd() { true; }; restart_running_agent'
    assert run("sh", "-c", upgrade, ROOT / "packaging/linux/steps.sh", tmp_path).split() == changes


def test_systemd_rates_the_exposure_below_three() -> None:
    run("systemd-analyze", "security", "--offline=true", "--threshold=29", UNIT_FILE)


def expand_system_calls(names: list[str]) -> Iterator[str]:
    """Yield the system calls in a list of calls and groups."""
    for name in names:
        if name.startswith("@"):
            yield from expand_system_calls(re.findall(r"(?m)^ +([@\w-]+)$", run("systemd-analyze", "syscall-filter", name)))
        else:
            yield name


def trace_server(directory: Path) -> str:
    """Return the output of strace for a server that starts each kind of child process, saves a backup, reloads and stops."""
    ca = Ca(directory)
    certificate = ca.issue("agent", "server.dc1.consul")
    settings = f"""
        tls {{ https {{ ca_file = "{ca.file}" cert_file = "{certificate[0]}" key_file = "{certificate[1]}" }} }}
        ports {{ https = 8501 grpc = 8502 }}
        advertise_addr_wan = {json.dumps(LOOPBACK_TEMPLATE)}
        enable_script_checks = true
        history {{ retention = "1d" }}
        backup {{ directory = "{directory}/backups" args = ["touch", "{directory}/copied"] }}
        watches = [{{ type = "key" key = "a" args = ["touch", "{directory}/watched"] }}]
        check {{ name = "script" args = ["df", "/"] interval = "1s" }}
    """
    cluster = RangeCluster(directory)
    first = cluster.servers[0]
    first.flags += (f"-sql-port={SQL_PORT}", f"-hcl={settings}")
    agent = SqlAgent(directory, first.name)
    agent.address = first.address
    first.program = ["strace", "-f", "-qq", "-o", str(directory / "trace"), *PROGRAM]
    for server in cluster.servers:
        server.start()
    assert first.process is not None
    tracer = psutil.Process(first.process.pid)
    try:
        first.ready()
        cluster.create("ranged/")
        assert agent.put("ranged/key", b"1")
        until(lambda: agent.query("SELECT 1 FROM check_history WHERE status = 'passing'"), "the check in the history")
        until(lambda: (directory / "copied").exists() and (directory / "watched").exists(), "the backup and the watch")
        assert agent.http("GET", "/v1/agent/connect/ca/leaf/web")
        assert agent.http("GET", "/v1/agent/host")
        agent.http("PUT", "/v1/agent/reload")
        tracer.children()[0].send_signal(signal.SIGTERM)
        first.wait()
    finally:
        # The processes would continue without strace.
        if tracer.is_running():
            for child in tracer.children():
                child.kill()
        for server in cluster.servers:
            server.kill()
    return (directory / "trace").read_text(errors="replace")


@pytest.mark.long
@pytest.mark.processes("other programs")
@needs("strace")
def test_unit_allows_all_that_a_server_does(tmp_path: Path) -> None:
    trace = trace_server(tmp_path)
    calls = set(re.findall(r"(?m)^\d+ +(\w+)\(", trace))
    assert {"execve", "setpriority", "fsync"} <= calls
    assert calls - set(expand_system_calls(UNIT["SystemCallFilter"].split())) == set()
    families = set(re.findall(r"socket(?:pair)?\((AF_\w+)", trace))
    assert {"AF_NETLINK"} <= families <= set(UNIT["RestrictAddressFamilies"].split())
    assert not re.findall(r"CLONE_NEW\w+|SCHED_FIFO|SCHED_RR", trace)
    writable = (str(tmp_path), "/tmp/", "/proc/self/", "/dev/null", "/dev/tty")
    written = set(WRITE.findall(trace))
    assert written
    assert {path for path in written if not path.startswith(writable)} == set()
