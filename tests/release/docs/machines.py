"""Machines on which the tests run the examples of the documentation.

Each machine has its own network, host name and system directories. `machine/` has replacements for ssh, scp, sudo and systemctl.
"""

import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.framework.network import network
from tests.framework.paths import ROOT

from .pages import PROLOGUE, add_programs_to_path, run_commands

HOST_NAMES = ("server1", "server2", "server3", "server4", "app1", "app2", "server5", "server6")
"""Names of the machines with the addresses 10.0.0.1, 10.0.0.2 and so on."""
_HERE = Path(__file__).parent


def run_on_machines(commands: str, directory: Path, *, host: str | None = "10.0.0.5", timeout_seconds: float = 240) -> None:
    """Start the machines, and run commands that may use the functions of `cluster.sh`.

    The commands run on the machine with the address `host`. With `None`, they run on a workstation without an agent.
    """
    machines, script = directory / "machines", directory / "page.sh"
    _provide_files(machines)
    script.write_text(f"{PROLOGUE}. {shlex.quote(str(_HERE / 'cluster.sh'))}\n{add_programs_to_path(commands)}")
    lines = [f"export MACHINES={shlex.quote(str(machines))} PATH={shlex.quote(str(_HERE / 'machine'))}:$PATH"]
    with network(len(HOST_NAMES), "10.0.0.1") as hosts:
        for number, (name, address) in enumerate(zip(HOST_NAMES, hosts.addresses, strict=True)):
            lines.append(shlex.join([*hosts.prefix(number), "unshare", "--mount", "--uts", "boot", name, address]))
        enter = f'JOURNAL=$HOME/{host}.log nsenter --target "$(<"$MACHINES/root@{host}")" --net --mount --uts --wdns="$PWD"'
        lines.append(f"PATH+=:$MACHINES/bin {enter if host else ''} bash {shlex.quote(str(script))}")
        run_commands("\n".join(lines), directory, timeout_seconds)


def _provide_files(machines: Path) -> None:
    """Provide Python, the libraries of the tests, and the files that `install_agent` copies."""
    (machines / "bin").mkdir(parents=True)
    (machines / "bin/python3.15").symlink_to(Path(sys.executable).resolve())
    (machines / "libraries").mkdir()
    for library in Path(pytest.__file__).parents[1].iterdir():
        if "discovery" not in library.name:
            (machines / "libraries" / library.name).symlink_to(library)
    shutil.copy(ROOT / "packaging/discovery.service", machines)
    program = shlex.join(["env", f"PYTHONPATH={ROOT / 'src'}", sys.executable, "-m", "discovery"])
    (machines / "program").write_text(f'#!/bin/sh\nexec {program} "$@"\n')
    (machines / "program").chmod(0o755)
