"""Other programs that the tests run against ours, such as Consul. Tests are skipped if a program is not installed."""

import os
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest


def find(program: str) -> str | None:
    """Return the path of a program, or None. Search PATH, the directory in PEERS, and the one that `get-peers` installs to.

    The variable CONSUL_PROGRAM selects a release of Consul by its path.
    """
    if program == "consul" and (selected := os.environ.get("CONSUL_PROGRAM")):
        return str(Path(selected).resolve(strict=True))
    for directory in (os.environ.get("PATH"), os.environ.get("PEERS"), Path.home() / ".cache/discovery-peers/usr/bin"):
        path = shutil.which(program, path=str(directory)) if directory else None
        if path:
            return path
    return None


@cache
def read_consul_release() -> tuple[int, ...]:
    """Return the release of the Consul that the tests run, such as `(1, 16, 4)`. Without a Consul, return that of CI."""
    program = find("consul")
    if program is None:
        return (1, 8, 7)
    output = subprocess.run([program, "version"], capture_output=True, text=True, check=True).stdout
    return tuple(map(int, re.findall(r"(\d+)\.(\d+)\.(\d+)", output)[0]))


def needs(program: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test if the program is not installed."""
    reason = f"{program} is neither in PATH nor in the directory that PEERS names"
    return pytest.mark.skipif(find(program) is None, reason=reason)
