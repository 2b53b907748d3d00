"""Namespaces in which container runtimes can run without changing the machine. Their end removes all processes and mounts."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from tests.framework.installed_programs import find
from tests.framework.namespaces import moved_into

SCRIPTS = Path(__file__).parent
ADDRESS = "10.49.0.1"
"""Address of the enclosure itself, which nodes and pods can reach."""
_NAMESPACES = ("--net", "--mount", "--pid", "--cgroup", "--uts", "--ipc")


def require(*programs: str) -> None:
    """Skip the test unless it can create an enclosure, and has these programs."""
    if missing := [program for program in ("unshare", "nsenter", "ip", "catatonit", *programs) if not find(program)]:
        pytest.skip(f"these programs are missing: {', '.join(missing)}. `.ci/run --long` shows where to get them")
    if os.getuid() != 0 or subprocess.run(["unshare", *_NAMESPACES, "--fork", "true"], check=False).returncode:
        pytest.skip("container runtimes need root, and the permission to create namespaces")


class Enclosure:
    """Running enclosure. Its programs can write only to temporary directories, and have no network beyond it."""

    def __init__(self, directory: Path, process_id: int) -> None:
        self.directory, self.process_id = directory, process_id
        # CI installs a fixed version of kubectl next to Helm, and the machine may have another one.
        first = [Path(path).parent for path in (sys.executable, find("helm")) if path]
        last = [Path(path).parent for path in (find("etcd"),) if path]
        self.environment = {"PATH": os.pathsep.join(map(str, [*first, os.environ["PATH"], *last])), "HOME": str(directory)}

    def prefix(self, directory: Path | None = None) -> list[str]:
        """Return the first words of a command that runs in the enclosure, in `directory`."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [
            "nsenter",
            f"--target={self.process_id}",
            *_NAMESPACES,
            "env",
            f"--chdir={directory or self.directory}",
            *variables,
        ]

    def run(self, *command: str | Path, directory: Path | None = None, text: str = "", check: bool = True) -> str:
        """Run a command with the input `text`, and return its output. Without `check`, it may fail, and errors are included."""
        errors = subprocess.PIPE if check else subprocess.STDOUT
        words = [*self.prefix(directory), *command]
        done = subprocess.run(words, input=text, stdout=subprocess.PIPE, stderr=errors, text=True, check=False)
        assert not (check and done.returncode), f"{command} failed:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
        return done.stdout

    @contextmanager
    def running(self, *command: str | Path, log: Path) -> Iterator[None]:
        """Run a command in the background during the block, and kill it afterwards."""
        with log.open("ab") as output:
            words = [*self.prefix(), *command]
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            yield
        finally:
            if process.poll() is None:
                # nsenter passes no signals on. It must outlive its child, or the end of the enclosure could wait for a zombie.
                for child in _list_children(process.pid):
                    os.kill(child, signal.SIGKILL)
            process.wait()

    def network(self) -> AbstractContextManager[None]:
        """Return a context in which the new sockets and programs of the calling thread are in the enclosure's network."""
        return moved_into(f"/proc/{self.process_id}/ns/net")


def _list_children(process_id: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{process_id}/task/{process_id}/children").read_text().split()]


@contextmanager
def run_enclosure(directory: Path) -> Iterator[Enclosure]:
    command = ["unshare", *_NAMESPACES, "--fork", "--kill-child", "--mount-proc", "sh", str(SCRIPTS / "enclosure.sh")]
    # The end of this block closes the input, and so does the death of this process.
    with subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n", "the enclosure has not started"
        yield Enclosure(directory, _list_children(process.pid)[0])
