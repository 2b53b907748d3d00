"""Commands of documentation pages, and the shell that runs them."""

import os
import re
import shlex
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.framework.installed_programs import find
from tests.framework.network import can_create_namespaces
from tests.framework.paths import ROOT

DOCS = ROOT / "docs"
CLUSTER_PAGE = DOCS / "operations/deploy.md"
CREDENTIALS_PAGE = DOCS / "operations/rotate-credentials.md"
DATACENTERS_PAGE = DOCS / "operations/federation.md"
PEERING_PAGE = DOCS / "operations/peering.md"
RECOVERY_PAGE = DOCS / "operations/disaster-recovery.md"
RECOVERY_SECTION = "Recover from expired certificates"
"""Section of `CREDENTIALS_PAGE` that needs expired certificates, so only `test_twelve_years.py` runs it."""
CONTINUATIONS = {
    "Open the web interface": [("ui.md", "Open it over HTTPS")],
    "Collect metrics": [("monitoring.md", "Prometheus and Grafana")],
    "Save a backup": [("backups.md", "Fetch a scheduled backup")],
    "Renew the certificates": [
        ("credentials.md", each) for each in ("Before you start", "Renew certificates", "Change the authority")
    ],
    "Restore a backup": [
        ("recovery.md", each) for each in ("Prepare your shell", "Restore after a total loss", "Recover from lost quorum")
    ],
}
"""Sections of other pages that run on the cluster of `CLUSTER_PAGE`, by the heading there that links to them."""

_POWER_OFF = 'for host in {}; do timeout 10 ssh "root@$host" systemctl poweroff --force --force || true; done'
_DELETE_DATA = 'for host in $servers; do ssh "root@$host" "systemctl stop discovery && rm -r /var/lib/discovery/{}"; done'
FAULTS = {
    ("backups.md", "Restore everything"): "discovery kv put app/port 1",
    ("backups.md", "Restore one key"): "discovery kv delete app/port",
    ("backups.md", "Restore some keys"): "discovery kv put app/port 1; discovery kv put other/key new",
    ("datacenters.md", "Restore the primary datacenter"): _DELETE_DATA.format("*"),
    ("datacenters.md", "Promote a secondary datacenter"): _POWER_OFF.format("$servers"),
    ("history.md", "Undo the change of a key"): """
        discovery kv put config/pool 8
        until discovery kv history config/pool | grep created; do sleep 1; done
        discovery kv put config/pool 800
    """,
    ("recovery.md", "Restore after a total loss"): _DELETE_DATA.format("raft"),
    ("recovery.md", "Recover from lost quorum"): _POWER_OFF.format("10.77.0.3 10.77.0.4"),
    ("running-a-cluster.md", "Find a failed server"): f"""
        {_POWER_OFF.format("10.77.0.1")}
        until discovery kv put app/color green; do sleep 1; done
    """,
}
"""Commands that cause the damage which a section repairs. Pages must not show them, because readers paste during an outage."""

needs_namespaces = pytest.mark.skipif(not can_create_namespaces(), reason="this user cannot create namespaces")

_SHELL_BLOCK = re.compile(r"^ *```sh\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_OUTSIDE_PROGRAMS = re.compile(r"(?<![\w./=-])(certutil|consul|curl|dig|envoy|etcdutl|jq|prometheus|promtool|psql) ")
_PROLOGUE = "set -euo pipefail; PS4='+ ${SECONDS}s: '; exec {BASH_XTRACEFD}>&2; set -x\n"
# When the first process of a PID namespace ends, the kernel ends all others, so no agent outlives its page.
_UNSHARE = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
_SHOWN_LOG_LINES = 25


def read_commands(markdown: str) -> str:
    """Return the content of all blocks with the language `sh`."""
    return "".join(textwrap.dedent(block) for block in _SHELL_BLOCK.findall(markdown))


def read_sections(page: Path) -> dict[str, str]:
    """Return the commands of a page by the heading of their section, each preceded by its entry in `FAULTS`."""
    sections = {text.partition("\n")[0]: read_commands(text) for text in re.split(r"(?m)^## ", page.read_text())}
    for (name, heading), fault in FAULTS.items():
        if page == DOCS / name:
            sections[heading] = f"{fault}\n{sections[heading]}"
    return sections


def read_own_commands(page: Path) -> str:
    """Return the commands of a page that do not need the cluster of `CLUSTER_PAGE`."""
    on_cluster = {heading for links in CONTINUATIONS.values() for name, heading in links if DOCS / name == page}
    return "".join(commands for heading, commands in read_sections(page).items() if heading not in on_cluster)


def add_programs_to_path(commands: str) -> str:
    """Return `commands` with a PATH that has the programs which they call. Skip the test if one is missing."""
    for program in sorted(set(_OUTSIDE_PROGRAMS.findall(commands))):
        path = find(program) or pytest.skip(f"{program} is neither in PATH nor in the folder that PEERS names")
        commands = f"PATH+=:{shlex.quote(str(Path(path).parent))}\n{commands}"
    return commands


def run_commands(commands: str, folder: Path, timeout_seconds: float = 240) -> None:
    """Run commands in one bash in `folder/work`, and fail with the output and the logs if one of them fails."""
    script, transcript, work = folder / "commands.sh", folder / "transcript.txt", folder / "work"
    script.write_text(_PROLOGUE + commands)
    work.mkdir(exist_ok=True)
    programs = [str(Path(sys.executable).parent), os.environ["PATH"]]
    environment = {"PATH": os.pathsep.join(programs), "HOME": str(work), "LANG": "C.UTF-8"}
    try:
        with transcript.open("w") as output:
            subprocess.run(
                [*_UNSHARE, "bash", script],
                cwd=work,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                timeout=timeout_seconds,
                check=True,
            )
    except subprocess.SubprocessError as error:
        files = [*sorted(work.glob("*.log")), transcript]
        raise AssertionError("\n".join([str(error), *map(_format_last_lines, files)])) from None


def _format_last_lines(path: Path) -> str:
    return "\n".join([f"--- {path}", *path.read_text(errors="replace").splitlines()[-_SHOWN_LOG_LINES:]])
