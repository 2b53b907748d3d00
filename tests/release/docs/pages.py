"""Commands of documentation pages, and the shell that runs them."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.framework.installed_programs import find
from tests.framework.network import can_create_namespaces
from tests.framework.paths import ROOT

from .steps import build_sections

_RELEASE = os.environ.get("PAGES_RELEASE")
"""Directory with the files of an earlier release, whose pages then run instead. `scripts/support/test-previous-pages` sets it."""
DOCS = Path(_RELEASE or ROOT, "docs")
SCENARIOS = Path(_RELEASE or ROOT, "tests/release/docs/scenarios")
CLUSTER_PAGE = DOCS / "operations/deploy.md"
CREDENTIALS_PAGE = DOCS / "operations/rotate-credentials.md"
DATACENTERS_PAGE = DOCS / "operations/federation.md"
PEERING_PAGE = DOCS / "operations/peering.md"
RECOVERY_PAGE = DOCS / "operations/disaster-recovery.md"
PROLOGUE = f". {shlex.quote(str(Path(__file__).with_name('shell.sh')))}\n"

needs_namespaces = pytest.mark.skipif(not can_create_namespaces(), reason="this user cannot create namespaces")

_OUTSIDE_PROGRAMS = re.compile(
    r"(?<![\w./=-])(certutil|consul|curl|dig|envoy|etcdutl|haproxy|jq|nginx|prometheus|promtool|psql|vault) "
)
# When the first process of a PID namespace ends, the kernel ends all others, so no agent outlives its page.
_UNSHARE = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
_SHOWN_LOG_LINES = 40


def read_commands(markdown: str) -> str:
    """Return the script for the examples in a text. `steps.py` explains which blocks count."""
    return "".join(build_sections(markdown).values())


def read_scenario(page: Path) -> str:
    """Return the scenario of a page, or an empty text if it has none."""
    path = SCENARIOS / page.relative_to(DOCS).with_suffix(".sh")
    return path.read_text() if path.exists() else ""


def read_sections(page: Path) -> dict[str, str]:
    """Return the script of each section by its heading, with the additions of the page's scenario."""
    return build_sections(page.read_text(), read_scenario(page))


def add_programs_to_path(commands: str) -> str:
    """Return `commands` with a PATH that has the programs which they call. Skip the test if one is missing."""
    for program in sorted(set(_OUTSIDE_PROGRAMS.findall(commands))):
        path = find(program) or pytest.skip(f"{program} is neither in PATH nor in the directory that PEERS names")
        commands = f"PATH+=:{shlex.quote(str(Path(path).parent))}\n{commands}"
    return commands


def run_commands(commands: str, directory: Path, timeout_seconds: float = 240) -> None:
    """Run commands in one bash in `directory/work`, and fail with the output and the logs if one of them fails."""
    script, transcript, work = directory / "commands.sh", directory / "transcript.txt", directory / "work"
    script.write_text(PROLOGUE + commands)
    work.mkdir(exist_ok=True)
    programs = [*([f"{_RELEASE}/bin"] if _RELEASE else []), str(Path(sys.executable).parent), os.environ["PATH"]]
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
