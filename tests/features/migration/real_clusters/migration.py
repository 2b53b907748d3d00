"""Runs of `migrate`, and client programs that use a cluster meanwhile."""

import contextlib
import itertools
import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from tests.framework.agents import Agent
from tests.framework.waiting import until

TOKEN = "00000000-0000-4000-8000-0000000000aa"
ENCRYPT = "-encrypt=pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ default = "{TOKEN}" }} }}'


class MigrationRun(Agent):
    """`migrate consul` with the flags of an agent. The requests of `Agent` go to the server that it starts."""

    def command(self) -> list[str]:
        return [*self.program, "migrate", "consul", *super().command()[len(self.program) + 1 :]]

    def finish(self, status: int = 0) -> None:
        assert self.wait(240) == status, self.log()

    def stop(self) -> None:
        """End the command and its server."""
        pids = re.findall(r"as process (\d+)", self.log())
        if self.process is not None and self.process.poll() is None:
            pids += Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        self.kill()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


def start_runs(stack: contextlib.ExitStack, runs: Sequence[MigrationRun]) -> None:
    for run in runs:
        run.start()
        stack.callback(run.stop)


def wait_for_output(runs: Sequence[MigrationRun], pattern: str) -> tuple[MigrationRun, str]:
    """Return the run that prints a text, and the first group of `pattern`."""

    def find() -> list[tuple[MigrationRun, str]]:
        logs = {run: run.log() for run in runs}
        found = [(run, text) for run, log in logs.items() for text in re.findall(pattern, log)]
        assert found or not re.search("Error migrating|Traceback", "".join(logs.values())), "".join(logs.values())
        return found

    return until(find, pattern, 80)[0]


class Job(threading.Thread):
    """Repeats a request, which gets its number and returns whether the response was correct."""

    def __init__(self, name: str, request: Callable[[int], bool]) -> None:
        super().__init__(name=name)
        self._request = request
        self.stopping = threading.Event()
        self.succeeded: dict[int, float] = {}
        """Time of the response, by the number of the request."""
        self.failed = self.wrong = 0

    def run(self) -> None:
        for number in itertools.count():
            try:
                if self._request(number):
                    self.succeeded[number] = time.monotonic()
                else:
                    self.wrong += 1
            except OSError:
                self.failed += 1
            if self.stopping.wait(0.02):
                return

    def wait_for_progress(self) -> None:
        target = len(self.succeeded) + 5
        until(lambda: len(self.succeeded) >= target, f"successful {self.name}", 60)

    def describe(self) -> str:
        pause = max(later - earlier for earlier, later in itertools.pairwise(self.succeeded.values()))
        return f"{self.name}: {self.failed} of {self.failed + len(self.succeeded)} failed, interrupted for {pause:.2f} s"


@contextlib.contextmanager
def running_jobs(*jobs: Job) -> Iterator[None]:
    """Run jobs from before the block until after it. They may fail meanwhile, but must never get a wrong response."""
    for job in jobs:
        job.start()
    try:
        for job in jobs:
            job.wait_for_progress()
        yield
        for job in jobs:
            job.wait_for_progress()
    finally:
        for job in jobs:
            job.stopping.set()
            job.join()
    print("", *(job.describe() for job in jobs), sep="\n")
    assert {job.name: job.wrong for job in jobs if job.wrong} == {}
