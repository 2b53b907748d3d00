"""Comparison of the files that Consul and our agent leave for their operator: the log, the PID and the node ID."""

import re
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.framework.agents import fresh_address
from tests.framework.consul import CONSUL, IS_OLD
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

pytestmark = needs("consul")


def list_files(directory: Path, *, has_fixed_name: bool) -> dict[str, int]:
    """Return the permissions of the files by the form of their names, or nothing if the log is not between two rotations."""
    found = {
        re.sub(r"\d{19}", "TIME", path.name): stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir() if path.is_file()
    }
    return found if len(found) >= 2 + has_fixed_name else {}


def describe_files(program: list[str], directory: Path, log_file: str, *, has_fixed_name: bool = True) -> dict[str, object]:
    """Run a client agent until it has rotated its log. Return the permissions of its files, and the form of their content."""
    directory.mkdir()
    address = fresh_address()
    flags = [f"-data-dir={directory}/data", f"-bind={address}", f"-client={address}", f"-pid-file={directory}/pid", "-node=a"]
    flags += [f"-log-file={directory}/{log_file}", "-log-rotate-bytes=1", "-log-rotate-max-files=1"]
    command = [*program, "agent", *flags, "-hcl=disable_update_check = true"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, umask=0o022) as process:
        try:
            pid = until((directory / "pid").read_text, "the PID file")
            node_id = until((directory / "data/node-id").read_text, "the node ID")
            files = until(lambda: list_files(directory, has_fixed_name=has_fixed_name), "a rotated log file")
        finally:
            # Consul can miss a SIGTERM during its start.
            process.kill()
    return {**files, "PID": pid.replace(str(process.pid), "PID"), "node ID": re.sub("[0-9a-f]", "x", node_id)}


@pytest.mark.long
@pytest.mark.parametrize(("log_file", "current"), [("agent.txt", "agent.txt"), ("plain", "plain"), ("", "consul.log")])
def test_agent_leaves_the_same_files_as_consul(tmp_path: Path, log_file: str, current: str) -> None:
    expected = describe_files([str(CONSUL)], tmp_path / "consul", log_file, has_fixed_name=not IS_OLD)
    if IS_OLD:
        # Before 1.16.2, the newest file also had the time in its name.
        expected[current] = 0o640
    assert describe_files([sys.executable, "-m", "discovery"], tmp_path / "ours", log_file) == expected
