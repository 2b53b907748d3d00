"""Machines on which the tests run the commands of the guides."""

import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.framework.network import Network
from tests.framework.paths import ROOT

SLOW_MACHINES = """
for host in $servers; do ssh root@$host 'echo "performance { raft_multiplier = 5 }" >/etc/discovery/slow.hcl'; done
"""
SERVERS = """
discovery() { ./program "$@"; }
install_agent() {
  ssh "root@$1" 'useradd --system --user-group discovery && install -d -m 750 -g discovery /etc/discovery'
  scp --remove-destination program "root@$1:/usr/bin/discovery"
  scp discovery.service "root@$1:/usr/lib/systemd/system/"
}
servers="10.77.0.1 10.77.0.2 10.77.0.3"
for host in $servers; do install_agent "$host"; done
"""


def provide_program(work: Path) -> None:
    """Create the files that `SERVERS` installs."""
    work.mkdir()
    shutil.copy(ROOT / "packaging/discovery.service", work)
    program = shlex.join(["env", f"PYTHONPATH={ROOT / 'src'}", sys.executable, "-m", "discovery"])
    (work / "program").write_text(f'#!/bin/sh\nexec {program} "$@"\n')
    (work / "program").chmod(0o755)


def prepare_machines(folder: Path, hosts: Network) -> str:
    """Return the commands that start machines with Python and libraries, but without `discovery`."""
    (folder / "bin").mkdir(parents=True)
    (folder / "bin/python3.11").symlink_to(Path(sys.executable).resolve())
    (folder / "libraries").mkdir()
    for library in Path(pytest.__file__).parents[1].iterdir():
        if "discovery" not in library.name:
            (folder / "libraries" / library.name).symlink_to(library)
    commands = [f"export MACHINES={shlex.quote(str(folder))} PATH={shlex.quote(str(Path(__file__).parent))}/machine:$PATH"]
    for host, address in enumerate(hosts.addresses):
        commands.append(shlex.join([*hosts.prefix(host), "unshare", "--mount", "--uts", "boot", f"host{host + 1}", address]))
    return "\n".join([*commands, ""])
