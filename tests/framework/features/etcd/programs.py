"""Installs and runs programs that use etcd's API."""

import contextlib
import hashlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT

GO_MODULE = ROOT / "tests/features/etcd/clients/go_client"
PYTHON_CLIENTS = ROOT / "tests/features/etcd/clients/python"
CACHE = Path.home() / ".cache/discovery-etcd-clients"


def run(*command: str | Path, directory: Path | None = None, **variables: str) -> str:
    """Run a command with additional environment variables, and return its standard output. It must succeed."""
    done = subprocess.run(command, cwd=directory, env=os.environ | variables, capture_output=True, text=True, errors="replace")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def install_python_client(name: str, locks: Path = PYTHON_CLIENTS, base_python: str = sys.executable) -> Path:
    """Install the packages of `LOCKS/NAME.lock` in a cached environment of their own, and return its interpreter."""
    lock = locks / f"{name}.lock"
    digest = hashlib.sha256(lock.read_bytes() + run(base_python, "-VV").encode()).hexdigest()[:12]
    directory = CACHE / f"{name}-{digest}"
    python, complete = directory / "bin/python", directory / "complete"
    if not (complete.exists() and python.exists()):
        run(base_python, "-m", "venv", "--clear", "--without-pip", directory)
        with package_registries():
            run(sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", "--no-compile", "--requirement", lock)
        complete.touch()
    return python


@contextlib.contextmanager
def run_in_background(log_file: Path, *command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start a program, and kill its process group afterwards. Add the end of its log to an exception of the block."""
    with log_file.open("ab") as log:
        process = subprocess.Popen(command, cwd=log_file.parent, stdout=log, stderr=log, start_new_session=True)
    try:
        yield process
    except Exception as error:
        error.add_note(f"{log_file}:\n{log_file.read_text(errors='replace')[-3000:]}")
        raise
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
