"""Commands of documentation pages, and the shell that runs them."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.cluster.network import can_create_namespaces

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
CLUSTER_PAGE = DOCS / "running-a-cluster.md"

needs_namespaces = pytest.mark.skipif(not can_create_namespaces(), reason="this user cannot create namespaces")

_SHELL_BLOCK = re.compile(r"^ *```sh\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_PROLOGUE = "set -euo pipefail; PS4='+ ${SECONDS}s: '; exec {BASH_XTRACEFD}>&2; set -x\n"
# When the first process of a PID namespace ends, the kernel ends all others, so no agent outlives its page.
_UNSHARE = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
_SHOWN_LOG_LINES = 25


def read_commands(markdown: str) -> str:
    """Return the content of all blocks with the language `sh`."""
    return "".join(textwrap.dedent(block) for block in _SHELL_BLOCK.findall(markdown))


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
