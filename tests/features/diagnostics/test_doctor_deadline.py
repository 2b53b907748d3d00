"""`doctor` reports and exits although a file, the resolver, the agent or a check hangs."""

import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from tests.framework.agents import Agent, fresh_address
from tests.framework.command_line import environment

pytestmark = pytest.mark.processes("real clock")

PROGRAM = """
import socket, sys, threading
from discovery.__main__ import main
from discovery.features.diagnostics import connections
from discovery.features.diagnostics.doctor import resources, target
hang = lambda *_: threading.Event().wait()
{setup}
sys.exit(main())
"""


def read_report(setup: str, *flags: str) -> list[str]:
    """Run the command as a process, because a hung thread must not delay the exit either."""
    command = [sys.executable, "-c", PROGRAM.format(setup=setup), "doctor", "-format=json", "-timeout=1s", *flags]
    result = subprocess.run(command, env=environment(), capture_output=True, timeout=90, check=False)
    assert result.returncode == 2, result.stderr
    return ["{Level} {Topic}: {Text}".format(**each) for each in json.loads(result.stdout)]


def list_flags(agent: Agent) -> list[str]:
    return agent.command()[len(agent.program) + 1 :]


def test_hung_configuration_file_is_the_first_finding(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "agent.hcl")
    report = read_report("target.DISK_SECONDS = 1", f"-config-file={tmp_path}/agent.hcl", f"-http-addr={fresh_address()}:8500")
    assert report[0].startswith("error configuration: Timed out reading the configuration files")


def test_silent_resolver_is_named_for_all_join_addresses(tmp_path: Path) -> None:
    setup = (
        "connections._TIMEOUT_SECONDS = 1; resolve = socket.getaddrinfo; "
        "socket.getaddrinfo = lambda host, *rest: hang() if host.endswith('.test') else resolve(host, *rest)"
    )
    report = read_report(setup, *list_flags(Agent(tmp_path, "new", *(f"-retry-join=s{number}.test" for number in range(50)))))
    assert any("and 40 more: the system DNS resolver is not responding" in each for each in report)


def test_endless_response_of_the_agent_is_abandoned() -> None:
    def drip() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            while not threading.Event().wait(0.05):
                connection.sendall(b" ")

    with socket.create_server((fresh_address(), 8500)) as listener:
        threading.Thread(target=drip, daemon=True).start()
        report = read_report("target.DISK_SECONDS = 1", f"-http-addr={listener.getsockname()[0]}:8500")
    assert report[0].startswith("error agent: Cannot query the agent")


def test_hung_check_is_reported_as_unfinished() -> None:
    setup = "target.DISK_SECONDS = target._CHECK_SECONDS = 1; target.Target.read_gauges = hang"
    assert "skipped memory: The check did not finish in time." in read_report(setup, f"-http-addr={fresh_address()}:8500")
